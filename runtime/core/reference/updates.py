"""The communication-free updates of the reference engine.

After the gradient exchange, each member (model replica) runs the optimizer on its
unsharded parameters. This module applies that update together with the options of the
scheme's `train` block: low-rank adapters, gradient clipping, the skipping of spikes and
a moving average of the parameters.
"""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import optax

from diamond.compiler.step.task import SKIPPED, SQUARED_NORM, Task
from diamond.dsl.vocabulary import Train
from diamond.runtime.core.reference import jax_ops, warmup
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import Vector, flatten, unflatten


def apply_gradients(
    train: Train,
    task: Task,
    axes: Sequence[ReplicaAxis],
    state: ReferenceState,
    grads: Sequence[Vector],
) -> tuple[ReferenceState, dict[str, Any]]:
    """Takes one optimizer step on every member.

    Args:
        train: Training settings from the scheme.
        task: Has the optimizer whose states are in `state.optimizer`.
        axes: Replica axes, consulted because 1-bit Adam freezes the second moment.
        state: Engine state before the update.
        grads: One `[num_params]` gradient per member.

    Returns:
        `state` with new parameters and optimizer states. `step` is not incremented.
        The second result has each member's squared norm, and whether it has skipped.
    """
    template = state.params[0]
    # Mask before clipping, so that frozen parameters do not add to the norm.
    if mask_trained := task.optimizer_traits.mask_trained:
        mask = flatten(jax.tree.map(np.full_like, template, mask_trained(template)))
        grads = [mask * grad for grad in grads]
    metrics = {SQUARED_NORM: np.array([np.sum(grad * grad) for grad in grads])}
    if train.clip is not None:
        grads = [_clip_by_norm(grad, train.clip) for grad in grads]
    grad_trees = [unflatten(grad, template) for grad in grads]
    update = jax_ops.jit_optimizer_step(task.optimizer)
    results = map(update, grad_trees, state.optimizer, state.params)
    params, opt_states = zip(*results, strict=True)
    if any(axis.agreement_at(state.step).freezes_variance(state.step) for axis in axes):
        b2 = warmup.get_adam_beta(train.optimizer, "b2")
        assert b2 is not None, "`onebit` requires Adam"
        opt_states = warmup.restore_second_moment(b2, state.optimizer, opt_states)
    new = state._replace(params=jax_ops.as_numpy(params), optimizer=opt_states)
    if train.skip_spikes is not None:
        norms = np.sqrt(metrics[SQUARED_NORM])
        new, metrics[SKIPPED] = _skip_spikes(state, new, norms, train.skip_spikes)
    return new, metrics


def init_history(precision: str) -> Vector:
    """Returns the last 128 norms before the first step, with 0 for an unknown one."""
    return np.zeros(128, np.float64 if precision == "fp64" else np.float32)


def _skip_spikes(
    old: ReferenceState, new: ReferenceState, norms: Vector, num_deviations: float
) -> tuple[ReferenceState, Vector]:
    """Takes back the update of each member with a spike, and marks those with a 1."""
    params, opt_states, histories = list(new.params), list(new.optimizer), []
    skipped = np.zeros_like(norms)
    for member, (norm, history) in enumerate(zip(norms, old.norms, strict=True)):
        known, threshold = history[history > 0], np.inf
        if len(known) >= len(history) // 2:
            deviation = max(known.std(ddof=1), known.mean() / 100)
            threshold = known.mean() + num_deviations * deviation
        if threshold < norm < np.inf:
            skipped[member], params[member] = 1, old.params[member]
            # Counters advance, and all else is as before.
            opt_states[member] = jax.tree.map(
                lambda x, y: x if jax_ops.is_floating(y) else y,
                old.optimizer[member],
                new.optimizer[member],
            )
        recorded = min(norm, threshold) if np.isfinite(norm) else 0
        histories.append(np.array([*history[1:], recorded], history.dtype))
    new = new._replace(params=tuple(params), optimizer=tuple(opt_states))
    return new._replace(norms=tuple(histories)), skipped


def update_moving_average(state: ReferenceState, decay: float) -> ReferenceState:
    """Updates each member's moving average, a <- d a + (1 - d) x.

    Args:
        state: Engine state with the final parameters x of step n = `state.step + 1`.
        decay: Upper bound on the effective decay d = min(decay, (1 + n) / (10 + n)).
    """
    # A lower decay early on lets the average forget the initial parameters quickly.
    num_steps = state.step + 1
    decay = min(decay, (1 + num_steps) / (10 + num_steps))

    def blend(average: np.ndarray, param: np.ndarray) -> np.ndarray:
        return np.asarray(decay * average + (1 - decay) * param)

    return state._replace(averages=jax.tree.map(blend, state.averages, state.params))


def set_schedule_step(opt_states: Any, step: int) -> Any:
    """Moves every learning-rate schedule in a pytree of optax states to `step`.

    Other counters, such as the one for Adam's bias correction, are unchanged.
    """

    def is_schedule(node: Any) -> bool:
        return isinstance(node, optax.ScaleByScheduleState)

    def set_count(node: Any) -> Any:
        return type(node)(np.full_like(node.count, step)) if is_schedule(node) else node

    return jax.tree.map(set_count, opt_states, is_leaf=is_schedule)


def _clip_by_norm(grad: Vector, max_norm: float) -> Vector:
    norm = np.sqrt(np.sum(grad * grad))
    return grad if norm < max_norm else grad * (grad.dtype.type(max_norm) / norm)


def keep_settings(old: Any, fresh: Any) -> Any:
    """Returns a `fresh` optimizer state whose hyperparameters go on as in `old`.

    Those are the schedules, and the numbers of a sweep or a population.
    """

    def choose(path: Any, before: Any, after: Any) -> Any:
        if isinstance(before, optax.ScaleByScheduleState):
            return before
        names = {getattr(key, "name", None) for key in path}
        return before if names & {"numbers", "hyperparams_states"} else after

    return jax.tree.map_with_path(
        choose, old, fresh, is_leaf=lambda x: isinstance(x, optax.ScaleByScheduleState)
    )
