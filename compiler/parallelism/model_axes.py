"""Describes to a model's layers which mesh axes shard them.

The compiler derives a `ModelAxes` from the mesh and passes it to the constructors of
the built-in layers. A layer uses it to size its local parameter shards and to find the
device group for its collectives. Parameter dims are identified by logical names such as
`mlp` or `heads`.
"""

from collections.abc import Sequence
from typing import NamedTuple

from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.token_shares import TensorGroup
from diamond.compiler.parallelism.sequence import SequenceGroup
from diamond.compiler.parallelism.tensor import count_shards
from diamond.compiler.plan import EXPERT_DIM, MeshAxis
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.dsl import vocabulary


class ModelAxes(NamedTuple):
    """The device group of each strategy that shards layers, or None if unused.

    Attributes:
        tensor: Splits attention heads, hidden units and the vocabulary.
        sequence: Splits the tokens of each example. Only attention and position
            embeddings need this group.
        expert: Splits the experts of mixture-of-experts layers.
        features: Splits the input columns and the matching rows of the first layer.
        is_unpadded: As in the `MeshAxis` of `tensor`.

    Example:
        >>> axes = ModelAxes(tensor=DeviceGroup("chip", 2, "chip.tensor"))
        >>> axes.local_size("mlp", 8), axes.local_size("embed", 8)
        (4, 8)
        >>> UNSHARDED.local_size("mlp", 8)
        8
    """

    tensor: DeviceGroup | None = None
    sequence: SequenceGroup | None = None
    expert: DeviceGroup | None = None
    features: DeviceGroup | None = None
    is_unpadded: bool = False

    def local_size(self, name: str, size: int) -> int:
        """Returns a dim's per-device size with any padding, given its global size."""
        if name == EXPERT_DIM and self.expert is not None:
            return size // self.expert.size
        if name == FEATURES_DIM and self.features is not None:
            return size // self.features.size
        if self.tensor is not None:
            count = count_shards(name, size, self.tensor.size, self.is_unpadded)
            return -(-size // count)
        return size

    def row_group(self, input_dims: Sequence[str]) -> DeviceGroup | None:
        """Returns the group that splits a kernel with the named input dims."""
        return self.features if FEATURES_DIM in input_dims else self.tensor


UNSHARDED = ModelAxes()


def find_model_axes(axes: Sequence[MeshAxis]) -> ModelAxes:
    """Creates a device group for each mesh axis that shards layers.

    Axes of size 1 are ignored, so they add no collectives to the program.

    Example:
        >>> chip = MeshAxis("chip", 2, strategy=vocabulary.Tensor())
        >>> find_model_axes([MeshAxis("site", 4), chip]).tensor
        TensorGroup(axis='chip', size=2, scope='diamond:chip.tensor')
    """
    groups = UNSHARDED
    for axis in axes:
        if axis.size == 1 or axis.strategy is None:
            continue
        name, size = axis.name, axis.size
        scope = SCOPE + name_strategy_scope(axis)
        # ZeRO and pipelines act outside the layers and need no entry here.
        match axis.strategy:
            case vocabulary.Tensor():
                tensor = TensorGroup(name, size, scope)
                groups = groups._replace(tensor=tensor, is_unpadded=axis.is_unpadded)
            case vocabulary.Sequence(method=method):
                group = SequenceGroup(name, size, scope, method)
                groups = groups._replace(sequence=group)
            case vocabulary.Expert():
                groups = groups._replace(expert=DeviceGroup(name, size, scope))
            case vocabulary.Features():
                groups = groups._replace(features=DeviceGroup(name, size, scope))
    return groups
