"""How long a run trains, and what it does meanwhile."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from diamond.dsl.vocabulary import Train
from diamond.dsl.vocabulary.evaluation import Best, Patience
from diamond.runtime.training.daily_limit import DailyLimit


@dataclass(frozen=True, slots=True)
class TrainingSchedule:
    """How long to train, and how often to evaluate, save and log.

    Attributes:
        steps: Steps to train.
        evaluate_every: Steps between evaluations; None for one at the end.
        checkpoint_every: Steps between checkpoints; None for one at the end.
        log_every: Steps between records of the loss.
        non_finite: What to do when a step is not finite, as in `Train`.
        keep: The checkpoint to keep in addition to the last ones.
        stop: When to stop before the last step.
        reserve_bytes: Steps taken -> why this site lets the run not go on, or None.
    """

    steps: int
    evaluate_every: int | None = None
    checkpoint_every: int | None = None
    log_every: int = 10
    non_finite: str = "stop"
    keep: Best | None = None
    stop: Patience | None = None
    reserve_bytes: Callable[[int], str | None] = lambda step: None


def make_schedule(
    options: Train, limits: Sequence[DailyLimit] = ()
) -> TrainingSchedule:
    """Returns the schedule of a scheme's `train` block, whose epochs are steps.

    Args:
        options: The block.
        limits: What policies of this site let leave it in a day.
    """

    def reserve_bytes(step: int) -> str | None:
        refusals = [limit.reserve_bytes(step) for limit in limits]
        return next(filter(None, refusals), None)

    return TrainingSchedule(
        options.steps,
        options.evaluate,
        options.checkpoint,
        non_finite=options.non_finite,
        keep=options.keep,
        stop=options.stop,
        reserve_bytes=reserve_bytes,
    )


def is_due(step: int, every: int | None) -> bool:
    """Whether something that is done every so many steps is due after a step."""
    return every is not None and step % every == 0
