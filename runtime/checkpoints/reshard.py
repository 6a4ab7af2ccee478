"""Restores a state for other devices that share it: more, fewer, or in another way.

A state is one whole, however `zero`, `tensor` and the like shard it. Parameters and the
optimizer's state are saved whole, and sharded anew. What rules and codecs keep is saved
as `[outer axes..., shards..., ...]`, and

arrays like a tensor      are joined from its old shards, and split into the new ones
arrays equal on shards    are copied, such as counts
residuals in blocks       start with zeros, since no block spans two shards: what one
                          exchange has lost to rounding is not sent later
any other                 cannot be converted, and the run does not go on
"""

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.exchange.payloads.compressed_mean import FeedbackState
from diamond.compiler.parallelism.zero_compressed import ZeroCodecState
from diamond.compiler.plan import Plan, TensorSpec, local_tensor
from diamond.compiler.program.batches import put_global_array
from diamond.compiler.step.bound_exchanges import bind_exchanges
from diamond.compiler.step.state import find_replica_dims

Array = np.ndarray[Any, Any]
Part = tuple[tuple[int, ...], tuple[Any, ...]]


class ReshardError(Exception):
    """An array belongs to the devices that it was saved from; the message names it."""


class _Layout(NamedTuple):
    """How the state of a rule or a codec lies on the mesh of a plan.

    Attributes:
        plan: The plan.
        num_outer: Leading dims for axes outside of one copy.
        shards: The axes with the next leading dims, which one copy is sharded over.
        tensors: The tensors that the state is about.
    """

    plan: Plan
    num_outer: int
    shards: tuple[str, ...]
    tensors: tuple[TensorSpec, ...]


class Resharding:
    """Converts the arrays of rules and codecs from the mesh of one plan to another's.

    Args:
        before: The plan of the checkpoint.
        after: The new plan.
    """

    def __init__(self, before: Plan, after: Plan) -> None:
        self._before, self._after = _find_layouts(before), _find_layouts(after)

    def concerns(self, name: str) -> bool:
        """Whether an array of a state is one of a shard, in either plan."""
        layouts = (self._before.get(find_key(name)), self._after.get(find_key(name)))
        return any(layout is not None and layout.shards for layout in layouts)

    def convert(self, name: str, saved: Array | None, target: Any) -> jax.Array:
        """Returns an array for the devices of the new plan.

        Args:
            name: Its name.
            saved: The saved array, or None to start with zeros.
            target: Its new shape, type and sharding.

        Raises:
            ReshardError: If it is neither equal on all shards nor made of shards.
        """
        array = np.zeros(target.shape, target.dtype)
        if saved is not None:
            old, new = self._before.get(find_key(name)), self._after[find_key(name)]
            if old is None:
                raise ReshardError(name)
            shards, tensor = _view_shards(name, saved, old)
            outer = shards.shape[len(old.shards) : shards.ndim - len(tensor.shape)]
            whole = np.empty((*outer, *tensor.shape), saved.dtype)
            for place, part in _list_parts(tensor, old):
                whole[part] = shards[place]
            shards, tensor = _view_shards(name, array, new)
            for place, part in _list_parts(tensor, new):
                if shards[place].shape != whole[part].shape:
                    raise ReshardError(name)
                shards[place] = whole[part]
        return put_global_array(array, target.shape, target.sharding)


def find_residuals(state: Any) -> tuple[str, ...]:
    """Returns the prefixes of the arrays that codecs keep for blocks of one shard.

    Example:
        >>> feedback = FeedbackState(np.zeros((2, 8)), None)
        >>> find_residuals({"mixers": {"site.gradients.0": feedback}})
        ('mixers/site.gradients.0/',)
    """
    kinds = (FeedbackState, ZeroCodecState)
    nodes, _ = jax.tree_util.tree_flatten_with_path(
        state, is_leaf=lambda node: isinstance(node, kinds)
    )
    return tuple(
        jax.tree_util.keystr(path, simple=True, separator="/") + "/"
        for path, node in nodes
        if isinstance(node, kinds)
    )


def find_key(name: str) -> str:
    """Returns the part of an array's name that tells its rule or codec.

    Example:
        >>> find_key("rules/site.0/anchor/3")
        'rules/site.0'
    """
    return "/".join(name.split("/")[:2])


def _find_layouts(plan: Plan) -> dict[str, _Layout]:
    bounds = bind_exchanges(plan)
    dims = find_replica_dims(plan, bounds)
    leaves = {f"rules/{bound.rule_key}": bound.exchange.leaves for bound in bounds}
    leaves |= {f"mixers/{bound.mixer_key}": bound.exchange.leaves for bound in bounds}
    layouts = {}
    for kind, of_kind in (("rules", dims.rules), ("mixers", dims.mixers)):
        for key, axes in of_kind.items():
            name, shards = f"{kind}/{key}", set(plan.shard_axes).intersection(axes)
            tensors = tuple(plan.tensors[index] for index in leaves.get(name, ()))
            num_outer = len(axes) - len(shards)
            layouts[name] = _Layout(plan, num_outer, axes[num_outer:], tensors)
    return layouts


def _view_shards(name: str, array: Array, layout: _Layout) -> tuple[Array, TensorSpec]:
    """Returns an array as `[shards..., outer..., *shard]`, and the tensor of it."""
    last, num_shards = name.rpartition("/")[2], len(layout.shards)
    tensor = TensorSpec(name, (), "")
    if last.isdigit() and int(last) < len(layout.tensors):
        tensor = layout.tensors[int(last)]
    sizes = {axis.name: axis.size for axis in layout.plan.axes}
    shape = local_tensor(tensor, sizes).shape
    if array.shape[array.ndim - len(shape) :] != shape:
        raise ReshardError(name)
    first = layout.num_outer
    axes = range(first, first + num_shards)
    return np.moveaxis(array, axes, range(num_shards)), tensor


def _list_parts(tensor: TensorSpec, layout: _Layout) -> Iterator[Part]:
    """Yields the place of each shard on the mesh, and its part of the tensor."""
    sizes: Mapping[str, int] = {axis.name: axis.size for axis in layout.plan.axes}
    for place in itertools.product(*(range(sizes[axis]) for axis in layout.shards)):
        at, part = dict(zip(layout.shards, place, strict=True)), []
        for size, cuts in zip(tensor.shape, tensor.cuts, strict=False):
            rank, num_parts = 0, 1
            for axis in cuts:
                rank, num_parts = rank * sizes[axis] + at[axis], num_parts * sizes[axis]
            width = size // num_parts
            part.append(slice(rank * width, (rank + 1) * width))
        yield place, (Ellipsis, *part)
