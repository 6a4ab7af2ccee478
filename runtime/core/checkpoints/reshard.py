"""Converts per-shard checkpoint arrays when a run resumes with different sharding.

Parameters and optimizer state are global arrays, which Orbax reshards by itself. The
state of consistency rules (`rules/`) and compression codecs (`mixers/`) is instead
stored per device, as `[*replica_axes, *shard_axes, ...]`. For such arrays:

- Values shaped like a parameter shard are reassembled and split again.
- Values that are equal on all shards, such as counters, are copied.
- Error-feedback residuals are reset to zero, because their blocks are tied to the old
  shards. The rounding error of one exchange is therefore never compensated.
- The sums of losses of `by_loss` are replaced by their mean.
- Anything else raises `ReshardError`.

A `Plan` is the compiler's description of the mesh and of each parameter's sharding.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.exchange.payloads.compressed_mean import FeedbackState
from diamond.compiler.parallelism.padding import find_padded_shape, resize_array
from diamond.compiler.parallelism.zero_compressed import ZeroCodecState
from diamond.compiler.plan import Plan, TensorSpec, to_local_tensor
from diamond.compiler.step.bound_exchanges import bind_exchanges
from diamond.compiler.step.state import PERIOD_KEY, find_replica_dims
from diamond.runtime.core.checkpoints.leaves import name_leaves
from diamond.runtime.failures import SetupError

Array = np.ndarray[Any, Any]
# The mesh position of a shard, and the NumPy index that selects it from the tensor.
_ShardSlice = tuple[tuple[int, ...], tuple[Any, ...]]
_LOSS_SUMS = f"rules/{PERIOD_KEY}/sums"


class ReshardError(SetupError):
    """The checkpoint array at path `name` is tied to the mesh it was saved from."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"`{name}` in the checkpoint cannot be resharded: resume with the same "
            "mesh and parallelism, or choose another output directory"
        )


class _ShardLayout(NamedTuple):
    """The meaning of the leading dims in the state of one rule or codec.

    Attributes:
        axis_sizes: Size of every mesh axis.
        num_replica_dims: Number of leading dims that index replicas.
        shard_axes: Mesh axes of the following dims, which index a replica's shards.
        tensors: Parameters that the rule or codec operates on, in order.
    """

    axis_sizes: Mapping[str, int]
    num_replica_dims: int
    shard_axes: tuple[str, ...]
    tensors: tuple[TensorSpec, ...]


class Resharding:
    """Converts rule and codec state from one mesh to another.

    Args:
        old_plan: Plan of the run that saved the checkpoint.
        new_plan: Plan of the resuming run.
    """

    def __init__(self, old_plan: Plan, new_plan: Plan) -> None:
        self._old_layouts = _find_layouts(old_plan)
        self._new_layouts = _find_layouts(new_plan)

    def is_per_shard(self, name: str) -> bool:
        """Returns whether the array at path `name` has shard dims under either plan."""
        if name == _LOSS_SUMS:
            return True
        prefix = get_state_prefix(name)
        layouts = (self._old_layouts.get(prefix), self._new_layouts.get(prefix))
        return any(layout is not None and layout.shard_axes for layout in layouts)

    def convert(self, name: str, saved: Array, target: jax.ShapeDtypeStruct) -> Array:
        """Rearranges a saved array for the new mesh, on the host.

        Args:
            name: Path of the array in the state.
            saved: The full saved array on the host.
            target: `ShapeDtypeStruct` with the result's shape and dtype.

        Raises:
            ReshardError: If the array's shape does not fit the old or new sharding.
        """
        if name == _LOSS_SUMS:
            return np.full(target.shape, saved.reshape(-1, 2).mean(0), target.dtype)
        prefix = get_state_prefix(name)
        if prefix not in self._old_layouts:
            raise ReshardError(name)
        old, new = self._old_layouts[prefix], self._new_layouts[prefix]

        # Reassemble the full tensor of every replica.
        old_shards, tensor = _view_shards(name, saved, old)
        first_tensor_dim = old_shards.ndim - len(tensor.shape)
        replica_shape = old_shards.shape[len(old.shard_axes) : first_tensor_dim]
        padded_shape = find_padded_shape(tensor, old.axis_sizes)
        unsharded = np.empty((*replica_shape, *padded_shape), saved.dtype)
        for position, index in _iter_shard_slices(tensor, old):
            unsharded[index] = old_shards[position]
        unsharded = resize_array(unsharded, tensor.shape)

        # Split it again. `new_shards` is a view, so the assignments fill `array`.
        array = np.zeros(target.shape, target.dtype)
        new_shards, tensor = _view_shards(name, array, new)
        unsharded = resize_array(unsharded, find_padded_shape(tensor, new.axis_sizes))
        for position, index in _iter_shard_slices(tensor, new):
            if new_shards[position].shape != unsharded[index].shape:
                raise ReshardError(name)
            new_shards[position] = unsharded[index]
        return array


def find_residual_prefixes(state: Any) -> tuple[str, ...]:
    """Returns the path prefixes of all error-feedback residuals in a state.

    Example:
        >>> feedback = FeedbackState(np.zeros((2, 8)), None)
        >>> find_residual_prefixes({"mixers": {"site.gradients.0": feedback}})
        ('mixers/site.gradients.0/',)
    """

    def is_residual(node: Any) -> bool:
        return isinstance(node, (FeedbackState, ZeroCodecState))

    nodes = name_leaves(state, is_residual)
    return tuple(f"{name}/" for name, node in nodes.items() if is_residual(node))


def get_state_prefix(name: str) -> str:
    """Returns the first two components of a path, which identify its rule or codec.

    Example:
        >>> get_state_prefix("rules/site.0/anchor/3")
        'rules/site.0'
    """
    return "/".join(name.split("/")[:2])


def _find_layouts(plan: Plan) -> dict[str, _ShardLayout]:
    """Returns the layout of every rule and codec state, keyed by path prefix."""
    exchanges = bind_exchanges(plan)
    dims = find_replica_dims(plan, exchanges)
    tensor_indices = {}
    for bound in exchanges:
        tensor_indices[f"rules/{bound.rule_key}"] = bound.exchange.leaves
        tensor_indices[f"mixers/{bound.mixer_key}"] = bound.exchange.leaves
    sizes = {axis.name: axis.size for axis in plan.axes}
    layouts = {}
    for field, axes_by_key in (("rules", dims.rules), ("mixers", dims.mixers)):
        for key, axes in axes_by_key.items():
            prefix = f"{field}/{key}"
            tensors = tuple(plan.tensors[i] for i in tensor_indices.get(prefix, ()))
            num_replica_dims = len(
                [axis for axis in axes if axis not in plan.shard_axes]
            )
            layouts[prefix] = _ShardLayout(
                sizes, num_replica_dims, axes[num_replica_dims:], tensors
            )
    return layouts


def _view_shards(
    name: str, array: Array, layout: _ShardLayout
) -> tuple[Array, TensorSpec]:
    """Returns a `[*shard_axes, *replicas, *shard_shape]` view and its tensor's spec."""
    suffix = name.rpartition("/")[2]
    num_shard_dims = len(layout.shard_axes)
    # Per-parameter arrays have paths that end in the parameter's index. Any other array
    # is treated as an unsharded scalar, so all of its dims are copied unchanged.
    tensor = TensorSpec(name, (), "")
    if suffix.isdigit() and int(suffix) < len(layout.tensors):
        tensor = layout.tensors[int(suffix)]
    shape = to_local_tensor(tensor, layout.axis_sizes).shape
    if array.shape[array.ndim - len(shape) :] != shape:
        raise ReshardError(name)
    dims = range(layout.num_replica_dims, layout.num_replica_dims + num_shard_dims)
    return np.moveaxis(array, dims, range(num_shard_dims)), tensor


def _iter_shard_slices(
    tensor: TensorSpec, layout: _ShardLayout
) -> Iterator[_ShardSlice]:
    """Yields each shard's mesh position and the index of its slice of the tensor."""
    sizes = layout.axis_sizes
    shard_shape = to_local_tensor(tensor, sizes).shape
    for position in np.ndindex(*(sizes[axis] for axis in layout.shard_axes)):
        coordinates = dict(zip(layout.shard_axes, position, strict=True))
        slices = []
        for width, axes in zip(shard_shape, tensor.cuts, strict=False):
            # A dim sharded over several axes is split in row-major order.
            rank = 0
            for axis in axes:
                rank = rank * sizes[axis] + coordinates[axis]
            slices.append(slice(rank * width, (rank + 1) * width))
        yield position, (Ellipsis, *slices)
