"""Copies training state between members, and from one member into a checkpoint.

A member is a process that trains one model replica along the mesh axis `axis`. Late and
new members catch up by adopting the state of another member, which has two parts:

- *Private* state describes one member's history and is never transferred: the drift
  correction of SCAFFOLD, and the error feedback residuals of compression.
- *Shared* state is everything else, including parameters and optimizer state.

The *replica* is the part that is averaged across members before an evaluation or a
checkpoint: the floating-point parameters, model variables and parameter average.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.exchange.compression.dgc import DgcState
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.runtime.checkpoints import leaves, resize
from diamond.runtime.islands.messages import Array

# Names of the private fields in the states of consistency rules and codecs.
_DRIFT_FIELDS, _RESIDUAL_FIELDS = {"correction"}, {"residual", "worker", "server"}


def export_shared_state(state: State, axis: str) -> list[Array]:
    """Returns host copies of all arrays that are not private, in a fixed order."""
    private = _find_private_names(state, axis, with_residuals=True)
    arrays = leaves.to_arrays(state)
    # Copy, because the next step may overwrite the buffers while they are being sent.
    return [np.array(array) for name, array in arrays.items() if name not in private]


def import_shared_state(state: State, axis: str, shared: Sequence[Array]) -> State:
    """Overwrites the shared part of `state` with arrays from `export_shared_state`."""
    private = _find_private_names(state, axis, with_residuals=True)
    names = [name for name in leaves.to_arrays(state) if name not in private]
    return _replace_arrays(state, dict(zip(names, shared, strict=True)))


def reset_private_state(state: State, axis: str, *, with_residuals: bool) -> State:
    """Zeroes the drift correction and, if `with_residuals`, the residuals.

    Drift corrections must sum to zero across members. When one member is replaced, all
    members therefore reset theirs and re-estimate them during the next round.
    """
    private = _find_private_names(state, axis, with_residuals)
    arrays = leaves.to_arrays(state)
    zeros = {n: np.zeros(a.shape, a.dtype) for n, a in arrays.items() if n in private}
    return _replace_arrays(state, zeros)


def _find_private_names(state: State, axis: str, with_residuals: bool) -> set[str]:
    """Returns the checkpoint names of the arrays that are private along `axis`."""
    fields = _DRIFT_FIELDS | _RESIDUAL_FIELDS if with_residuals else _DRIFT_FIELDS

    def mark_private(path: jax.tree_util.KeyPath[Any], node: Any) -> Any:
        # DGC's momentum also holds unsent gradients, so all its state is a residual.
        if isinstance(node, DgcState):
            return jax.tree.map(lambda _: with_residuals, node)
        return any(getattr(key, "name", "") in fields for key in path)

    mask = jax.tree.map_with_path(
        mark_private, state, is_leaf=lambda node: isinstance(node, DgcState)
    )
    return {
        name
        for name, is_private in leaves.name_leaves(mask).items()
        if is_private and name.startswith((f"rules/{axis}.", f"mixers/{axis}."))
    }


def _replace_arrays(state: State, replacements: Mapping[str, Array]) -> State:
    """Replaces arrays by checkpoint name, preserving their shardings."""
    arrays = leaves.to_arrays(state)
    for name, array in replacements.items():
        sharding = getattr(arrays[name], "sharding", None)  # the step is on the host
        arrays[name] = array if sharding is None else jax.device_put(array, sharding)
    replaced: State = leaves.from_arrays(state, arrays)
    return replaced


def broadcast_to_members(state: State, program: Program) -> State:
    """Builds the global state, on the host, in which every member equals this one.

    Per-replica arrays grow from `[1, ...]` to `[num_members, ...]`, the layout in which
    the mesh engine saves and restores checkpoints.
    """
    # Take the size from the scheme. In the member's plan, the axis has size 1.
    axis = program.scheme.mesh[0]
    per_replica = resize.find_per_replica_names(program.abstract_state, axis.name)
    arrays: dict[str, Any] = jax.device_get(leaves.to_arrays(state))
    for name in arrays.keys() & per_replica:
        shape = axis.size, *arrays[name].shape[1:]
        arrays[name] = np.broadcast_to(arrays[name], shape)
    global_state: State = leaves.from_arrays(jax.tree.map(np.asarray, state), arrays)
    return global_state


def export_replica(state: State) -> list[Array]:
    """Returns host copies of the replica's floating-point arrays."""
    replica = state.params, state.variables, state.average
    return [np.array(leaf) for leaf in jax.tree.leaves(replica) if _is_float(leaf)]


def import_replica(state: State, arrays: Sequence[Array]) -> State:
    """Overwrites the replica with `arrays`, ordered as by `export_replica`."""
    remaining = iter(arrays)
    params, variables, average = jax.tree.map(
        lambda x: jax.device_put(next(remaining), x.sharding) if _is_float(x) else x,
        (state.params, state.variables, state.average),
    )
    return state._replace(params=params, variables=variables, average=average)


def _is_float(leaf: jax.Array) -> bool:
    return bool(jax.numpy.issubdtype(leaf.dtype, jax.numpy.floating))
