"""Holds the settings that control the training loop, as opposed to a single step.

`make_schedule` extracts them from the user's `train` block, so that `loop.train` does
not need the full configuration and can be driven directly by tests and benchmarks.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from diamond.compiler.cost.goodput import DEFAULT_SAVE_SECONDS
from diamond.dsl.vocabulary import Train
from diamond.dsl.vocabulary.evaluation import Best, Patience


class Quota(Protocol):
    """A limit on the bytes that this process may send, such as a site's daily one."""

    def reserve_bytes(self, step: int) -> str | None:
        """Reserves the bytes to continue after `step`, or returns why it cannot."""


@dataclass(frozen=True, slots=True)
class TrainingSchedule:
    """How a run starts and stops, and the intervals of periodic work.

    The final step is always evaluated and saved, regardless of the intervals.

    Attributes:
        total_steps: Number of steps, including any taken before resuming.
        evaluate_every: Steps between evaluations, or None for only the final one.
        checkpoint_every: Steps between checkpoints, or None.
        save_seconds: Least seconds between checkpoints by the clock, or None for none.
        log_every: Steps between fetching and logging the training loss.
        non_finite: Response to a NaN or infinity. `"stop"` raises an error. `"skip"`
            restores the latest checkpoint and omits the last two batches, and
            `"roll_back"` omits every batch since that checkpoint.
        keep: Criterion for a best checkpoint to retain besides the latest, or None.
        stop: Early-stopping criterion, or None.
        limits: Daily traffic quotas. The run stops when any of them is exhausted.
        seed: Seed for the initial state.
        may_resize: Whether to resume from a checkpoint with a different replica count.
        may_change: Whether to resume from a checkpoint with different settings.
        counts_epochs: Whether `total_steps` was computed from epochs or tokens.
        epoch_examples: The examples of an epoch, if it was computed from epochs.
        profiles: Whether to write JAX's trace of a few steps to the run directory.
        min_loss_steps: Fewest steps whose mean loss a policy lets leave this process.
        pauses: A function that is asked after each step whether all processes should
            save and stop, as when a sweep turns to another trial.
        shows_start: Whether to show the held-out metrics before the first step.
        logs_norm: Whether this process may report the norm of its gradients.
        rate_at: Maps a zero-based step to its learning rate, if that is known.
        archive_every: Steps between checkpoints that are kept for good, or None.
        branch_from: A checkpoint of another run, from which a new run starts, or None.
        may_save: Says after which steps the clock may order a save. None allows all.
    """

    total_steps: int
    evaluate_every: int | None = None
    checkpoint_every: int | None = None
    save_seconds: float | None = None
    log_every: int = 10
    non_finite: str = "stop"
    keep: Best | None = None
    stop: Patience | None = None
    limits: Sequence[Quota] = ()
    seed: int = 0
    may_resize: bool = False
    may_change: bool = False
    counts_epochs: bool = False
    epoch_examples: int | None = None
    profiles: bool = False
    min_loss_steps: int = 1
    pauses: Callable[[int], bool] | None = None
    shows_start: bool = False
    logs_norm: bool = False
    rate_at: Callable[[int], float] | None = None
    archive_every: int | None = None
    branch_from: Path | None = None
    may_save: Callable[[int], bool] | None = None

    def reserve_bytes(self, step: int) -> str | None:
        """Reserves quota to continue after `step`, or returns why the run must stop."""
        # Do not short-circuit: each limit has to record the traffic in its own ledger.
        errors = [limit.reserve_bytes(step) for limit in self.limits]
        return next(filter(None, errors), None)


def make_schedule(options: Train) -> TrainingSchedule:
    """Builds the schedule for a `train` block whose epochs are converted to steps."""
    return TrainingSchedule(
        total_steps=options.steps,
        evaluate_every=options.evaluate,
        checkpoint_every=options.checkpoint,
        save_seconds=None if options.checkpoint else DEFAULT_SAVE_SECONDS,
        archive_every=options.archive,
        non_finite=options.non_finite,
        keep=options.keep,
        stop=options.stop,
        seed=options.seed,
    )


def crosses_multiple(before: int, after: int, every: int | None) -> bool:
    """Returns whether `(before, after]` contains a multiple of `every`, if given.

    Example:
        >>> crosses_multiple(8, 16, every=10), crosses_multiple(10, 18, every=10)
        (True, False)
        >>> crosses_multiple(0, 9, every=None)
        False
    """
    return every is not None and after // every > before // every


def is_archive_due(saved_steps: Iterable[int], step: int, every: int | None) -> bool:
    """Returns whether a new checkpoint is the first at or past a multiple of `every`.

    A round may end past a multiple of `train.archive`, or the member that should save
    there may be lost. The next checkpoint is then kept for good in its place.

    Example:
        >>> is_archive_due([4, 8], 12, every=10), is_archive_due([8, 12], 16, every=10)
        (True, False)
    """
    previous = max((saved for saved in saved_steps if saved < step), default=0)
    return crosses_multiple(previous, step, every)
