"""The state of one member: given to others, and saved for all."""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.exchange.compression.dgc import DgcState
from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.runtime.checkpoints import leaves, resize
from diamond.runtime.islands.messages import Array

# The fields of rules and codecs that are about one member's own values.
_DRIFTS, _RESIDUALS = {"correction"}, {"lost", "worker", "server"}


def export_shared_state(state: State, axis: str) -> list[Array]:
    """Returns the arrays that a member takes over from another one, on the host."""
    own = _find_own(state, axis, with_residuals=True)
    # Copied, since the next step overwrites them while they are sent.
    return [
        np.array(a) for name, a in leaves.to_arrays(state).items() if name not in own
    ]


def import_shared_state(state: State, axis: str, agreed: Sequence[Array]) -> State:
    """Returns a member's state with the arrays of another one's `read_agreed`."""
    own = _find_own(state, axis, with_residuals=True)
    names = [name for name in leaves.to_arrays(state) if name not in own]
    return _replace_arrays(state, dict(zip(names, agreed, strict=True)))


def reset_private_state(state: State, axis: str, *, with_residuals: bool) -> State:
    """Returns a state without the member's drift, and perhaps its residuals.

    The drifts of all members must add up to 0. So when one of them is gone for good,
    all are learned anew, which takes one round.
    """
    own, arrays = _find_own(state, axis, with_residuals), leaves.to_arrays(state)
    zeros = {n: np.zeros(a.shape, a.dtype) for n, a in arrays.items() if n in own}
    return _replace_arrays(state, zeros)


def _find_own(state: State, axis: str, with_residuals: bool) -> set[str]:
    """Returns the names of the arrays that a member keeps for itself over an axis."""
    fields = _DRIFTS | _RESIDUALS if with_residuals else _DRIFTS
    are_own = jax.tree.map_with_path(
        lambda path, node: (
            jax.tree.map(lambda leaf: with_residuals, node)
            if isinstance(node, DgcState)  # its momentum, too, has not been sent yet
            else any(getattr(key, "name", "") in fields for key in path)
        ),
        state,
        is_leaf=lambda node: isinstance(node, DgcState),
    )
    return {
        name
        for name, is_own in leaves.name_leaves(are_own).items()
        if is_own and name.startswith((f"rules/{axis}.", f"mixers/{axis}."))
    }


def _replace_arrays(state: State, others: Mapping[str, Array]) -> State:
    arrays = leaves.to_arrays(state)
    for name, array in others.items():
        sharding = getattr(arrays[name], "sharding", None)  # the step is on the host
        arrays[name] = array if sharding is None else jax.device_put(array, sharding)
    replaced: State = leaves.from_arrays(state, arrays)
    return replaced


def broadcast_to_members(state: State, program: Program) -> State:
    """Returns the state of all members on the host, where each has this one's."""
    axis = program.scheme.mesh[0]
    per_copy = resize.find_per_replica_names(program.abstract_state, axis.name)
    arrays: dict[str, Any] = {}
    for name, array in leaves.to_arrays(state).items():
        host = np.asarray(array)
        if name in per_copy:
            host = np.broadcast_to(host, (axis.size, *host.shape[1:]))
        arrays[name] = host
    copied: State = leaves.from_arrays(jax.tree.map(np.asarray, state), arrays)
    return copied


def export_replica(state: State) -> list[Array]:
    """Returns the arrays of a member's copy of the model, on the host."""
    return [np.array(leaf) for leaf in _floats_of(state)]


def import_replica(state: State, arrays: Sequence[Array]) -> State:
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
