"""Reads how far a run is from its folder, without jax and without a lock."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import parse_term
from diamond.dsl.vocabulary.evaluation import Patience
from diamond.runtime import files
from diamond.runtime.failures import SetupError, format_reason
from diamond.runtime.lock import RESTARTS, find_owner
from diamond.runtime.training.evaluations import should_stop_early
from diamond.runtime.training.metrics import Record, is_number, read_records
from diamond.runtime.training.run_folder import MARK, RunFolder

MAX_BYTES = 2**16
NUM_INTERVALS = 10  # between records, whose median is the pace


@dataclass(frozen=True, slots=True)
class RunStatus:
    """How far a run is.

    Attributes:
        run: The run folder.
        scheme: The scheme's name.
        state: `training` if a process trains there now, `finished` if all steps are
            taken, `finished early` if `patience` has ended the run, `restarting` while
            `diamondc launch` starts lost processes again, else `stopped`.
        step: Steps taken, as the last line of `metrics.jsonl` has it.
        steps: Steps to train; None for a run of an earlier version.
        loss: The last loss; None where there is none yet, or it is not finite.
        evaluation: The metrics of the last evaluation.
        evaluated_step: The step of that evaluation.
        examples_per_second: The last rate.
        seconds_left: An estimate; None where nothing trains or too little is known.
        checkpoint: The step of the newest checkpoint.
        process: Host, process and start of what trains there now.
    """

    run: str
    scheme: str
    state: str
    step: int
    steps: int | None
    loss: float | None = None
    evaluation: dict[str, float | None] = field(default_factory=dict)
    evaluated_step: int | None = None
    examples_per_second: float | None = None
    seconds_left: float | None = None
    checkpoint: int | None = None
    process: dict[str, object] | None = None


def read_status(folder: Path) -> RunStatus:
    """Reads how far a run is.

    Args:
        folder: The run folder.

    Raises:
        SetupError: If it holds no run, or cannot be read.

    Example:
        >>> import tempfile
        >>> from diamond.runtime.training.run_folder import open_run
        >>> folder = Path(tempfile.mkdtemp())
        >>> with open_run(folder, "tiny", steps=10):
        ...     read_status(folder).state
        'training'
    """
    run, mark = RunFolder(folder), read_mark(folder)
    try:
        owner, supervisor = find_owner(folder), find_owner(folder, RESTARTS)
        records = list(read_records(run.metrics).values())
    except OSError as error:
        raise SetupError(f"{folder} cannot be read: {format_reason(error)}") from error
    losses = [r for r in records if "loss" in r and is_number(r.get("seconds"))]
    evaluations = [r for r in records if isinstance(r.get("evaluation"), dict)]
    last_loss = losses[-1] if losses else {}
    last_evaluation = evaluations[-1] if evaluations else {}
    saved = run.saved_steps()
    step, steps = max([0, *saved, *(r["step"] for r in records)]), mark.get("steps")
    state = "stopped" if steps is None or step < steps else "finished"
    if state == "stopped" and _has_ended_early(mark, evaluations):
        state = "finished early"
    if state == "stopped" and supervisor:
        state = "restarting"
    pace = _measure_pace(losses)
    return RunStatus(
        run=str(folder),
        scheme=str(mark.get("scheme")),
        state="training" if owner else state,
        step=step,
        steps=steps,
        loss=last_loss.get("loss"),
        evaluation=last_evaluation.get("evaluation", {}),
        evaluated_step=last_evaluation.get("step"),
        examples_per_second=last_loss.get("examples_per_second"),
        seconds_left=pace * (steps - step) if owner and steps and pace else None,
        checkpoint=max(saved, default=None),
        process=owner,
    )


def _has_ended_early(mark: Record, evaluations: Sequence[Record]) -> bool:
    """Whether `patience`, as `run.json` has it, was over after the last evaluation."""
    try:
        stop = parse_term("stop", mark["stop"])
    except (KeyError, TypeError, SchemeError):  # none, or of another version
        return False
    metrics = {record["step"]: record["evaluation"] for record in evaluations}
    return isinstance(stop, Patience) and should_stop_early(metrics, stop)


def read_mark(folder: Path) -> Record:
    """Returns what `run.json` says: the scheme's name, and its steps.

    Raises:
        SetupError: If the folder holds no run.
    """
    try:
        mark = files.parse_json(files.read_regular(folder, MARK, MAX_BYTES))
    except (OSError, ValueError) as error:
        raise SetupError(
            f"{folder} holds no run: give a folder that `diamondc run` has trained in, "
            "such as runs/NAME"
        ) from error
    steps = mark.get("steps") if isinstance(mark, dict) else None
    if not isinstance(mark, dict) or not isinstance(steps, int | None):
        raise SetupError(f"{folder / MARK} is not what a run has written")
    return mark


def _measure_pace(losses: Sequence[Record]) -> float | None:
    """Returns the seconds of a step: the median, which leaves out pauses."""
    intervals = [
        (later["seconds"] - earlier["seconds"]) / (later["step"] - earlier["step"])
        for earlier, later in pairwise(losses[-NUM_INTERVALS - 1 :])
        if later["step"] > earlier["step"] and later["seconds"] > earlier["seconds"]
    ]
    return statistics.median(intervals) if intervals else None
