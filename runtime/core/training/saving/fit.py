"""Rejects changed settings that do not match a checkpoint's arrays, before launch.

A launcher has the checkpoint's list of arrays. A coordinator has no checkpoint, and
derives that list from the former settings. Neither reads or allocates an array.
"""

from collections.abc import Collection
from typing import Any

import jax

from diamond.compiler.program.program import Program
from diamond.compiler.step.model_variables import get_variables_init
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import ParameterServer, Pipeline
from diamond.runtime.core.checkpoints import leaves, mismatches
from diamond.runtime.core.checkpoints.mismatches import Records
from diamond.runtime.core.training.saving.restore import ReplicaPlace, find_restarted
from diamond.runtime.core.training.saving.start import Start
from diamond.runtime.core.training.session import Session
from diamond.runtime.failures import wrap_value_errors
from diamond.runtime.upgrade import muon_moments


def trace_trained(task: Task) -> dict[str, Any]:
    """Returns the shapes of the parts of a replica's state that never begin anew."""
    key = jax.random.key(0)
    params = jax.eval_shape(task.init, key)
    return {
        "params": params,
        "optimizer": jax.eval_shape(task.optimizer.init, params),
        "variables": jax.eval_shape(get_variables_init(task), key),
    }


def check_saved_names(saved: Records, session: Session) -> None:
    """Raises `SetupError` if a trained array would be dropped, or was not saved.

    `saved` lists a checkpoint's arrays with separate blocks. Their shapes depend on the
    mesh, so it is left to the hosts to compare those.
    """
    scheme = session.scheme
    # A pipeline or a server inside a member gives the arrays other names. Such a member
    # reads the whole checkpoint, and so notices any difference by itself.
    inner = [x.centralization for x in scheme.replicas if x.axis != scheme.mesh[0].name]
    terms = *inner, *(clause.strategy for clause in scheme.parallelism)
    if any(isinstance(term, Pipeline | ParameterServer) for term in terms):
        return
    state = trace_trained(session.task)
    own = {leaf.name: leaf for leaf in leaves.record_leaves(state)}
    moved = muon_moments.find_moved((leaf.name for leaf in saved), own)
    trained = (leaf for leaf in saved if leaf.name.partition("/")[0] in state)
    _check_fit(tuple(own.get(leaf.name, leaf) for leaf in trained), state, moved)


def check_former_optimizer(start: Start, task: Task) -> None:
    """Raises `SetupError` if the same model had another optimizer state at `start`."""
    if start.changes and (build := task.optimizer_traits.for_settings):
        # Both are built in one way, since the task's own may have been adapted since.
        with wrap_value_errors():
            old, new = (
                trace_trained(task.with_optimizer(build(scheme.train)))
                for scheme in (start.saved_scheme, start.current_scheme)
            )
        _check_fit(leaves.record_leaves(old), new)


def check_former_state(start: Start, former: Program, program: Program) -> None:
    """Raises the `SetupError` that a site would, on restoring what `former` saved."""
    saved, state = leaves.record_leaves(former.abstract_state), program.abstract_state
    misfits = mismatches.find_mismatches(saved, state)
    ReplicaPlace(program).check_restart(start, find_restarted(misfits))
    _check_fit(saved, state, [name for name in misfits if find_restarted({name})])


def _check_fit(saved: Records, state: Any, converted: Collection[str] = ()) -> None:
    misfits = mismatches.find_mismatches(saved, state).difference(converted)
    # A counter comes or goes with an optax schedule, and `restore` provides for that.
    if any(not name.endswith("/count") for name in misfits):
        raise mismatches.make_mismatch_error(saved, state)
