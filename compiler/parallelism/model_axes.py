"""The groups of devices that share one copy, for the layers of a model."""

from collections.abc import Sequence
from typing import NamedTuple

from diamond.compiler.parallelism.expert import EXPERT_DIM, ExpertGroup
from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.sequence import SequenceGroup
from diamond.compiler.parallelism.tensor import count_shards
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.scopes import SCOPE, strategy_scope
from diamond.dsl import vocabulary


class ModelAxes(NamedTuple):
    """The groups that share a model; None where there is no such axis.

    Attributes:
        tensor: Devices that hold parts of layers.
        sequence: Devices that hold parts of each row of tokens; only attention and
            positions use it.
        expert: Devices that hold some experts of each mixture.
        features: Devices that hold some columns of the data each, and the rows of the
            first layer for them.

    Example:
        >>> axes = ModelAxes(tensor=DeviceGroup("chip", 2, "chip.tensor"))
        >>> (
        ...     axes.local_size("mlp", 8),
        ...     axes.local_size("embed", 8),
        ...     UNSHARDED.local_size("mlp", 8),
        ... )
        (4, 8, 8)
    """

    tensor: DeviceGroup | None = None
    sequence: SequenceGroup | None = None
    expert: ExpertGroup | None = None
    features: DeviceGroup | None = None

    def local_size(self, name: str, size: int) -> int:
        """Returns the size of one device's shard of a layer's dim."""
        if name == EXPERT_DIM:
            return size // (self.expert.size if self.expert else 1)
        if name == FEATURES_DIM and self.features is not None:
            return size // self.features.size
        return size // count_shards(name, size, self.tensor.size if self.tensor else 1)

    def row_group(self, names: Sequence[str]) -> DeviceGroup | None:
        """Returns the group that shards the rows of a layer, if any."""
        return self.features if FEATURES_DIM in names else self.tensor


UNSHARDED = ModelAxes()


def find_model_axes(axes: Sequence[MeshAxis]) -> ModelAxes:
    """Returns the groups of devices for the strategies of a mesh.

    Example:
        >>> chip = MeshAxis("chip", 2, strategy=vocabulary.Tensor())
        >>> find_model_axes([MeshAxis("site", 4), chip]).tensor
        DeviceGroup(axis='chip', size=2, scope='diamond:chip.tensor')
    """
    groups = UNSHARDED
    for axis in axes:
        if axis.size == 1 or axis.strategy is None:
            continue
        name, size, scope = axis.name, axis.size, SCOPE + strategy_scope(axis)
        match axis.strategy:
            case vocabulary.Tensor():
                groups = groups._replace(tensor=DeviceGroup(name, size, scope))
            case vocabulary.Sequence(method=method):
                group = SequenceGroup(name, size, method, scope)
                groups = groups._replace(sequence=group)
            case vocabulary.Expert():
                groups = groups._replace(expert=ExpertGroup(name, size, scope))
            case vocabulary.Features():
                groups = groups._replace(features=DeviceGroup(name, size, scope))
    return groups
