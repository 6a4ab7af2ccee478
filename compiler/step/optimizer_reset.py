"""Begins an optimizer's state anew, for `state = reset`."""

from typing import Any

import jax
import optax
from optax.schedules import InjectStatefulHyperparamsState

from diamond.compiler.step.varied_state import VariedState

# These fields outlive a reset. A schedule follows the run's steps, and the numbers of a
# sweep or a population are settings.
_KEPT_FIELDS: dict[type, tuple[str, ...]] = {
    optax.ScaleByScheduleState: ("count",),
    InjectStatefulHyperparamsState: ("hyperparams_states",),
    VariedState: ("numbers",),
}


def reset_optimizer(old: optax.OptState, fresh: optax.OptState) -> Any:
    """Returns the `fresh` state, with the schedules and numbers of the `old` one.

    Example:
        >>> optimizer = optax.adam(optax.linear_schedule(0.0, 1.0, 10))
        >>> fresh = optimizer.init(0.0)
        >>> moments, schedule = reset_optimizer(optimizer.update(1.0, fresh)[1], fresh)
        >>> int(moments.count), float(moments.mu), int(schedule.count)
        (0, 0.0, 1)
    """

    def merge(old: Any, fresh: Any) -> Any:
        if (kept := _KEPT_FIELDS.get(type(old))) is None:
            return fresh
        others = (name for name in old._fields if name not in kept)
        return old._replace(
            **{x: reset_optimizer(getattr(old, x), getattr(fresh, x)) for x in others}
        )

    return jax.tree.map(merge, old, fresh, is_leaf=lambda x: type(x) in _KEPT_FIELDS)
