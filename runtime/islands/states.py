"""The state of one member: given to others, fitted to another group, saved for all."""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import optax

from diamond.compiler.exchange.compression.dgc import DgcState
from diamond.compiler.program.executables import put_global_array
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.runtime.checkpoints import leaves, resize
from diamond.runtime.islands.frames import Array

# The names of arrays with what a codec or a correction has lost or learned of one
# member's values. All others are equal on all members after a meeting.
_OWN = {"lost", "worker", "server", "drift"}


def read_agreed(state: State) -> list[Array]:
    """Returns the arrays that a member takes over from another one, on the host."""
    names, arrays = find_agreed(state), leaves.to_arrays(state)
    return [np.asarray(arrays[name]) for name in arrays if name in names]


def adopt_state(own: State, agreed: Sequence[Array], step: int) -> State:
    """Returns a member's state with what it takes over from another one.

    Args:
        own: Its state until now.
        agreed: As from `read_agreed`.
        step: The step that the others are at.
    """
    abstract, names = leaves.abstract_state(own), find_agreed(own)
    arrays, given = leaves.to_arrays(own), iter(agreed)
    for name, target in leaves.to_targets(abstract).items():
        if name in names:
            arrays[name] = put_global_array(next(given), target.shape, target.sharding)
    taken: State = leaves.from_arrays(abstract, arrays)
    return taken._replace(step=np.asarray(step, np.int32))


def find_agreed(state: State) -> set[str]:
    """Returns the names of the arrays that are equal on all members after a meeting."""
    names = {
        name
        for name in leaves.name_leaves(state)
        if name != "step" and not _OWN & set(name.split("/"))
    }
    nodes, _ = jax.tree_util.tree_flatten_with_path(
        state.mixers, is_leaf=lambda node: isinstance(node, DgcState)
    )
    for path, node in nodes:
        if isinstance(node, DgcState):  # its momentum is each member's own
            prefix = f"mixers/{jax.tree_util.keystr(path, simple=True, separator='/')}/"
            names = {name for name in names if not name.startswith(prefix)}
    return names


def fit_to_group(
    state: State, program: Program, rank: int, size: int, *, is_copied: bool = False
) -> State:
    """Returns a state for the program of another group.

    Only codecs differ: where each member averages one chunk of a vector, the residual
    of its chunk is added to that of what it sends, by which the mean stays the same.

    Args:
        state: The state in the group until now.
        program: That of the new group.
        rank: The member's rank in the group until now.
        size: The size of that.
        is_copied: Whether all members will have this state, and not this one alone.
    """
    axis = program.plan.axes[0]
    abstract = {"mixers": program.abstract_state.mixers}
    residuals = resize.find_residuals(abstract, axis.name)
    residuals |= resize.find_residuals({"mixers": state.mixers}, axis.name)
    copies = {
        name: np.asarray(array)
        for name, array in leaves.to_arrays({"mixers": state.mixers}).items()
    }
    for name in set(residuals.values()) & set(copies):
        chunk = copies[name]
        chunks = np.zeros((size, *chunk.shape[1:]), chunk.dtype)
        chunks[rank] = chunk[0] * (1 if is_copied else axis.size)
        copies[name] = chunks
    fitted = resize.resize_arrays(copies, leaves.to_targets(abstract), residuals)
    return state._replace(mixers=leaves.from_arrays(abstract, fitted)["mixers"])


def copy_to_all(state: State, program: Program) -> State:
    """Returns the state of all members on the host, where each has this one's."""
    axis = program.plan.axes[0]
    per_copy = resize.find_per_copy_names(program.abstract_state, axis.name)
    arrays: dict[str, Any] = {}
    for name, array in leaves.to_arrays(state).items():
        host = np.asarray(array)
        if name in per_copy:
            host = np.broadcast_to(host, (axis.size, *host.shape[1:]))
        arrays[name] = host
    copied: State = leaves.from_arrays(jax.tree.map(np.asarray, state), arrays)
    return copied


def set_schedule_step(state: State, step: int) -> State:
    """Returns a state whose optimizer is at another step of its schedules.

    While members are missing, the group takes more steps for the same examples.
    """

    def set_count(node: Any) -> Any:
        if not isinstance(node, optax.ScaleByScheduleState):
            return node
        count = np.full(node.count.shape, step, node.count.dtype)
        return node._replace(count=jax.device_put(count, node.count.sharding))

    optimizer = jax.tree.map(
        set_count,
        state.optimizer,
        is_leaf=lambda node: isinstance(node, optax.ScaleByScheduleState),
    )
    return state._replace(optimizer=optimizer)


def read_copy(state: State) -> list[Array]:
    """Returns the arrays of a member's copy of the model, on the host."""
    return [np.asarray(leaf) for leaf in _floats_of(state)]


def replace_copy(state: State, arrays: Sequence[Array]) -> State:
    """Returns a state with other arrays for those of `read_copy`."""
    given = iter(arrays)
    copy = jax.tree.map(
        lambda leaf: (
            jax.device_put(next(given), leaf.sharding) if _is_float(leaf) else leaf
        ),
        (state.params, state.variables, state.average),
    )
    params, variables, average = copy
    return state._replace(params=params, variables=variables, average=average)


def _floats_of(state: State) -> list[jax.Array]:
    copy = state.params, state.variables, state.average
    return [leaf for leaf in jax.tree.leaves(copy) if _is_float(leaf)]


def _is_float(leaf: jax.Array) -> bool:
    return bool(jax.numpy.issubdtype(leaf.dtype, jax.numpy.floating))
