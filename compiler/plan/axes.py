"""The axes of the mesh, and the tensors that are sharded over them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from diamond.dsl import vocabulary

# The logical name of a first dim that stacks layers.
LAYERS = "layers"


@dataclass(frozen=True, slots=True)
class MeshAxis:
    """An axis of the device mesh; a plan lists them from the outermost inwards.

    Attributes:
        name: The name in the scheme.
        size: Devices along the axis.
        is_loose: Whether the copies along the axis may differ between steps.
        has_quorum: Whether members may bring their work to a later meeting.
        bandwidth: Bits per second of a member's link, or None where not declared.
        latency: Seconds of a message, or None where not declared.
        strategy: How one copy of the model is sharded over the axis, or that its
            members are an ensemble; None if they are replicas.
        examples: The number of examples of each member, if members are sites with
            examples of their own; else empty.
        repeats: Members in a row that take the same examples: 1, except under `coded`.
    """

    name: str
    size: int
    is_loose: bool = False
    bandwidth: float | None = None
    latency: float | None = None
    strategy: vocabulary.Strategy | None = None
    examples: tuple[int, ...] = ()
    repeats: int = 1
    has_quorum: bool = False

    @property
    def holds_replicas(self) -> bool:
        """Whether members have models of their own: replicas, or an ensemble."""
        return self.strategy is None or isinstance(self.strategy, vocabulary.Ensemble)

    @property
    def splits_batch(self) -> bool:
        """Whether the members along the axis get different examples."""
        shared = isinstance(self.strategy, vocabulary.Zero | vocabulary.Expert)
        return self.holds_replicas or shared

    @property
    def splits_tokens(self) -> bool:
        """Whether the members along the axis get different tokens of each example."""
        return isinstance(self.strategy, vocabulary.Sequence)


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """A parameter of the model.

    Attributes:
        path: Its keys, joined by `/`.
        shape: Its shape, whole.
        dtype: Its element type.
        dims: A logical name for each dim, such as `("embed", "mlp")`, if known.
        cuts: For each dim the mesh axes that it is sharded over, the outermost first;
            empty if the tensor is whole. A device updates and exchanges one such shard.
        needs_gradient: Whether the optimizer uses its gradient.
        is_updated: Whether the optimizer may change it: its update is not always 0.
    """

    path: str
    shape: tuple[int, ...]
    dtype: str
    dims: tuple[str, ...] = ()
    cuts: tuple[tuple[str, ...], ...] = ()
    needs_gradient: bool = True
    is_updated: bool = True

    @property
    def is_frozen(self) -> bool:
        """Whether it never changes, and takes no part in what else is trained."""
        return not (self.needs_gradient or self.is_updated)

    @property
    def axes(self) -> tuple[str, ...]:
        """The mesh axes that any dim is sharded over."""
        return tuple(axis for axes in self.cuts for axis in axes)

    @property
    def is_stacked(self) -> bool:
        """Whether its first dim stacks the parameters of several layers."""
        return self.dims[:1] == (LAYERS,)

    @property
    def elements(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)


def local_tensor(tensor: TensorSpec, sizes: Mapping[str, int]) -> TensorSpec:
    """Returns the spec of one device's shard of a tensor, as a whole tensor.

    Example:
        >>> tensor = TensorSpec("w", (8, 6), "float32", cuts=((), ("chip",)))
        >>> local_tensor(tensor, {"chip": 2}).shape
        (8, 3)
    """
    if not tensor.cuts:
        return tensor
    parts = [math.prod(sizes[axis] for axis in axes) for axes in tensor.cuts]
    shape = tuple(size // num for size, num in zip(tensor.shape, parts, strict=True))
    return replace(tensor, shape=shape, cuts=())
