"""Reserves privacy budget for the steps that a DP-SGD run repeats after a crash.

The noise of a differentially private run is calibrated for a fixed number of steps, and
a step that is repeated after a crash counts again. So the run gets some *spare steps*
beyond its length. `budget.py` counts the secret samples, or *draws*, that use them up.
"""

import math

from diamond.dsl.legality.timeline import iter_stretches
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.prefetch import DEFAULT_DEPTH
from diamond.runtime.extensions.privacy.ledger import Booking

# A run has spare steps beyond its length, for those that a crash or a rollback repeats.
# They are this share of its length, and at least `MIN_SPARE`. Calibrating for 5 % more
# steps takes about 2 % more noise.
SPARE_SHARE, MIN_SPARE = 0.05, 5
# To avoid a write at every step, each write to the ledgers *reserves* this share of all
# draws, by counting them in advance. If the process is killed, the reserved draws that
# it has not made stay counted, and so use up spare steps.
STEPS_PER_WRITE = 1 / 1000


def count_allowed_steps(steps: int) -> int:
    """Returns the steps to calibrate the noise for.

    Example:
        >>> count_allowed_steps(360), count_allowed_steps(20)
        (378, 25)
    """
    return steps + max(math.ceil(SPARE_SHARE * steps), MIN_SPARE)


def choose_checkpoint(
    steps: int, booking: Booking | None = None, saved_step: int = 0
) -> int | None:
    """Returns the most steps between checkpoints with which a run survives any crash.

    The result is None for a run so short that its spare steps let it start anew. A run
    of up to 100 steps must save after each, and a longer one saves at most 60 times.
    That takes time, but a budget that is used up cannot be had again. This holds for a
    run without a coordinator.

    A run that resumes passes its `booking` and its newest checkpoint's step. It saves
    more often if earlier crashes have left it fewer spare steps.

    Example:
        >>> [choose_checkpoint(steps) for steps in (5, 100, 200, 4000)]
        [None, 1, 6, 192]
    """
    allowed, num_repeated = count_allowed_steps(steps), 0
    if booking and booking.num_drawn:
        allowed, num_repeated = booking.steps, booking.num_drawn - saved_step
    spare = allowed - steps - num_repeated
    interval = spare - DEFAULT_DEPTH - (count_reserved(allowed) - 1)
    return max(interval, 1) if steps > spare else None


def choose_served_checkpoint(scheme: Scheme) -> int | None:
    """Returns the steps after which a served private run without `checkpoint` saves.

    Its sites save at the next end of a round, which is still early enough to survive
    any crash. The result is None for other runs, for those that can start anew, and if
    a crash may cost more than the spare steps even though every round is saved.
    """
    train = scheme.train
    if train.privacy is None or train.checkpoint is not None:
        return None
    allowed = count_allowed_steps(train.steps)
    spare = allowed - train.steps
    period, ahead = _find_crash_lengths(scheme, is_served=True)
    num_rounds = (spare - ahead - (count_reserved(allowed) - 1)) // period
    if num_rounds < 1 or train.steps <= spare:
        return None
    # Rounds may differ in length, and the last one may begin just below this count.
    return (num_rounds - 1) * period + 1


def _find_crash_lengths(scheme: Scheme, is_served: bool) -> tuple[int, int]:
    """Returns the most steps between chances to save, and the draws made in advance.

    A crash wastes the most draws just before a checkpoint is complete: those of all
    steps since the previous checkpoint, and those made in advance. Without a
    coordinator, the latter are the batches that are read ahead. A site with a
    coordinator saves only between rounds, and by then has begun the next round. They
    are then a round's steps, plus the steps of any `delay` before an exchange is
    applied.
    """
    if not is_served:
        return 1, DEFAULT_DEPTH
    outer = [x for x in iter_stretches(scheme) if x.axis == scheme.mesh[0].name]
    period = max(x.period or 1 for x in outer)
    return period, period + max(getattr(x.consistency.term, "delay", 0) for x in outer)


def count_reserved(allowed_steps: int) -> int:
    """Returns the number of draws that one write to the ledgers reserves."""
    return math.ceil(allowed_steps * STEPS_PER_WRITE)


def advise_on_crashes(
    scheme: Scheme, booking: Booking, saved_step: int, is_served: bool
) -> str | None:
    """Returns advice if too few steps are spare to finish, or to survive a crash."""
    steps = scheme.train.steps
    last_step = saved_step + booking.steps - booking.num_drawn
    if (spare := last_step - steps) < 0:
        return as_warning(
            f"repeated steps have used so much of the budget that the run "
            f"stops at step {last_step:,}: to end there in order, set `steps` to it"
        )
    period, ahead = _find_crash_lengths(scheme, is_served)
    reserved = count_reserved(booking.steps) - 1
    default = choose_served_checkpoint(scheme) if is_served else None
    interval = (
        math.ceil((scheme.train.checkpoint or default or steps) / period) * period
    )
    if min(interval + ahead, steps - saved_step) + reserved <= spare:
        return None
    safe = (spare - ahead - reserved) // period * period
    advice = f"to survive one, set `checkpoint` to at most {safe}"
    return as_warning(
        f"{spare:,} steps are spare, and a crash uses up those since the last "
        f"checkpoint and up to {ahead + reserved:,} more: "
        f"{advice if safe > 0 else 'after one, the run may have to end early'}"
    )
