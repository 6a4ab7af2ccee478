"""Plan nodes for mesh axes and parameter tensors.

*Axis* always refers to the device mesh and *dim* to a tensor. A mesh axis either holds
replicas of the model or has a *strategy* (ZeRO, tensor, pipeline, ...) that splits one
replica across its devices. ZeRO may have several axes, and may share those of
`sequence` and `expert`. A *member* is one index along an axis, together with all the
devices of the inner axes at that index.
"""

import math
import string
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from diamond.compiler.plan.roles import LAYERS, ArrayRole
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.parallelism import DataParallel


@dataclass(frozen=True, slots=True)
class MeshAxis:
    """An axis of the device mesh and its role in training.

    Attributes:
        name: Axis name, as declared by the user and passed to JAX collectives.
        size: Number of members along the axis.
        is_loose: Whether replicas may hold different parameters between steps, as in
            local SGD or gossip.
        bandwidth: Link speed per member in bits per second, or None if undeclared. Of
            unequal members or directions, it is that of the slowest.
        latency: Link latency per message in seconds, or None if undeclared.
        strategy: Parallelism strategy over the axis, or None for plain replicas.
        examples: Dataset size of each member if the data is partitioned over this axis,
            otherwise empty.
        repeats: Number of consecutive members that receive the same examples. Greater
            than 1 only with gradient coding (`coded`).
        has_quorum: Whether a round may proceed without late members, which then
            contribute to a later round.
        relay: The slowest member's rates up and down, and its latency, on the way
            through a coordinator. Empty if `bandwidth` and `latency` say the same.
        shared_zero: ZeRO's settings, if it shards the state along an axis on which
            another `strategy` divides the work.
        is_unpadded: Whether a parameter stays whole if the devices divide no dim of it.
        clients: The number of clients that the members train for in turn, or 0 if the
            batches name none (`cohort.py`). `examples` then has the size of each.
        epochs: The passes over its examples after which a client waits, if any.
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
    relay: tuple[float, ...] = ()
    shared_zero: vocabulary.Zero | None = None
    is_unpadded: bool = False
    clients: int = 0
    epochs: float | None = None

    @property
    def zero(self) -> vocabulary.Zero | None:
        """ZeRO's settings, if it shards the state along the axis."""
        if isinstance(self.strategy, vocabulary.Zero):
            return self.strategy
        return self.shared_zero

    @property
    def holds_replicas(self) -> bool:
        """Whether each member holds a full model, as a replica or of its own."""
        return isinstance(self.strategy, vocabulary.SeparateModels | None)

    @property
    def splits_batch(self) -> bool:
        """Whether the members along the axis get different examples."""
        return isinstance(self.strategy, DataParallel | None)

    @property
    def splits_tokens(self) -> bool:
        """Whether the members along the axis get different tokens of each example."""
        return isinstance(self.strategy, vocabulary.Sequence)


def iter_strategy_axes[StrategyT: vocabulary.Strategy](
    axes: Sequence[MeshAxis], strategy: type[StrategyT]
) -> Iterator[tuple[MeshAxis, StrategyT]]:
    """Yields the mesh axis of a strategy with its settings, unless it has size 1."""
    for axis in axes:
        if isinstance(axis.strategy, strategy) and axis.size > 1:
            yield axis, axis.strategy


def find_strategy_axis(
    axes: Sequence[MeshAxis], strategy: type[vocabulary.Strategy]
) -> MeshAxis | None:
    """Returns the mesh axis of a strategy, or None if it is absent or has size 1.

    Example:
        >>> host = MeshAxis("host", 2, strategy=vocabulary.Zero())
        >>> find_strategy_axis([MeshAxis("site", 4), host], vocabulary.Zero).name
        'host'
    """
    return next((axis for axis, _ in iter_strategy_axes(axes, strategy)), None)


def find_zero_codec_axis(axes: Sequence[MeshAxis]) -> MeshAxis | None:
    """Returns the axis over which ZeRO compresses gradients, if it has a codec.

    That is the outermost one that it does not share, whose link is the slowest.
    """
    for axis, zero in iter_strategy_axes(axes, vocabulary.Zero):
        if zero.compression != vocabulary.NoCompression():
            return axis
    return None


def list_zero_axes(axes: Sequence[MeshAxis]) -> tuple[MeshAxis, ...]:
    """Returns ZeRO's axes that are larger than 1, in the order in which it sums.

    Each sum leaves a device a smaller shard to send, so the innermost axis is first.
    A codec encodes the sums over all other axes, so its own is last.

    Example:
        >>> zero = vocabulary.Zero()
        >>> axes = MeshAxis("node", 3, strategy=zero), MeshAxis("gpu", 8, strategy=zero)
        >>> [axis.name for axis in list_zero_axes(axes)]
        ['gpu', 'node']
    """
    codec_axis = find_zero_codec_axis(axes)
    inner_first = [axis for axis in reversed(axes) if axis.zero and axis.size > 1]
    return tuple(sorted(inner_first, key=lambda axis: axis == codec_axis))


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Static description of a parameter or another array of the training state.

    Attributes:
        path: Pytree keys joined by `/`, e.g. `blocks/0/mlp/w`.
        shape: Global (unsharded) shape, without the padding of its shards.
        dtype: NumPy dtype name, e.g. `float32`.
        dims: Logical name of each dim, e.g. `("embed", "mlp")`. Empty if unknown.
        cuts: For each dim, the mesh axes that shard it, outermost first, like a
            `PartitionSpec`. Empty if unsharded. Each device updates and exchanges one
            shard. The field name is fixed by the plan's text format.
        needs_gradient: Whether the optimizer reads the gradient.
        is_updated: False if the optimizer's update is identically zero.
        values_per_byte: How many parameters an element stands for, if the tensor is
            the bytes of a packed kernel.
        role: What a trace or a group has found it to be. None if its names tell.
    """

    path: str
    shape: tuple[int, ...]
    dtype: str
    dims: tuple[str, ...] = ()
    cuts: tuple[tuple[str, ...], ...] = ()
    needs_gradient: bool = True
    is_updated: bool = True
    values_per_byte: float | None = None
    role: ArrayRole | None = None

    @property
    def is_exact(self) -> bool:
        """Whether the loss reads it without rounding under `precision = bf16`."""
        return self.role is not None and self.role.is_exact

    @property
    def is_frozen(self) -> bool:
        """Whether the parameter is never updated and its gradient is never read."""
        # The flags can differ: global-norm clipping reads the gradient even of a
        # parameter whose update is zero.
        return not (self.needs_gradient or self.is_updated)

    @property
    def axes(self) -> tuple[str, ...]:
        """Names of all mesh axes that shard the tensor."""
        return tuple(axis for axes in self.cuts for axis in axes)

    @property
    def is_stacked(self) -> bool:
        """Whether the leading dim indexes layers."""
        return self.dims[:1] == (LAYERS,)

    @property
    def elements(self) -> int:
        """Total number of elements across all shards."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """The size of all shards, for a tensor of bytes or of floats."""
        return self.elements * int(self.dtype.lstrip(string.ascii_letters)) // 8

    @property
    def num_values(self) -> int:
        """Like `elements`, but a packed kernel counts its values and not its bytes."""
        return round(self.elements * (self.values_per_byte or 1))


@dataclass(frozen=True, slots=True)
class TableSpec:
    """An embedding table that goes by rows, with the fixed sizes of a step.

    Attributes:
        path: The parameter's path.
        leaf: Its position among the parameters.
        rows: The length of the whole table.
        lookups: Look-ups of one device in a step, with repeats.
        capacity: Rows in a message from one device to another.
        owned: The most rows of its shard that a device serves in a step.
        updated: The most that it updates, or 0 if the gradient is that of all rows.
        synchronous: The replica axes that average rows, and omit it from exchanges.
        weighted: Those among them whose members count by their `examples`.
    """

    path: str
    leaf: int
    rows: int
    lookups: int
    capacity: int
    owned: int
    updated: int = 0
    synchronous: tuple[str, ...] = ()
    weighted: tuple[str, ...] = ()


def to_local_tensor(tensor: TensorSpec, axis_sizes: Mapping[str, int]) -> TensorSpec:
    """Returns the spec of the shard that a single device holds.

    Args:
        tensor: Global spec. A dim that its devices do not divide is padded at its end.
        axis_sizes: Size of each mesh axis, by name.

    Returns:
        A spec with the per-device shape and no sharding.

    Example:
        >>> tensor = TensorSpec("w", (8, 6), "float32", cuts=((), ("chip",)))
        >>> [to_local_tensor(tensor, {"chip": size}).shape for size in (2, 4)]
        [(8, 3), (8, 2)]
    """
    if not tensor.cuts:
        return tensor
    shard_counts = [
        math.prod(axis_sizes[axis] for axis in axes) for axes in tensor.cuts
    ]
    sizes = zip(tensor.shape, shard_counts, strict=True)
    shape = tuple(-(-size // count) for size, count in sizes)
    return replace(tensor, shape=shape, cuts=())
