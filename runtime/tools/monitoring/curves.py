"""Reads the curve of one metric from a run directory, for `diamondc plot`.

Like `status.py`, this takes no lock and does not import JAX.
"""

from dataclasses import dataclass
from pathlib import Path

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.emit import parse_term
from diamond.dsl.syntax.parser import parse
from diamond.dsl.syntax.tree import Block, Setting
from diamond.dsl.vocabulary.evaluation import Best
from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.untrusted_json import check_type
from diamond.runtime.core.training.evaluation.evaluations import find_best_step
from diamond.runtime.core.training.metrics import (
    is_number,
    iter_records,
    read_evaluations,
)
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.monitoring.status import read_run_info

# A curve keeps this many training points and as many held-out ones, which is about one
# for each pixel of a panel.
MAX_POINTS = 600


@dataclass(frozen=True, slots=True)
class Point:
    """A logged value and the cumulative cost of reaching it.

    Attributes:
        value: The metric, in training or on held-out data.
        step: Steps taken.
        seconds: Wall-clock time, summed over restarts.
        sent_bytes: Bytes sent per device, keyed by mesh axis, outermost first.
    """

    value: float
    step: int
    seconds: float
    sent_bytes: dict[str, float]


@dataclass(frozen=True, slots=True)
class Curve:
    """The finite values of one metric in a run. Those of a long run are thinned.

    Attributes:
        name: The run's directory.
        training: Values logged while training.
        held_out: Values of evaluations.
        best_step: The step whose checkpoint `keep` selects, or None.
        metrics: Names of all metrics of which the run has a finite value.
        parts: For the loss, the curve of each held-out text that has a name. Such a
            curve is named after its metric, as in `web/loss`.
    """

    name: str
    training: list[Point]
    held_out: list[Point]
    best_step: int | None
    metrics: tuple[str, ...]
    parts: tuple[Curve, ...] = ()

    @property
    def points(self) -> list[Point]:
        """The training and held-out points together, in the order of their steps."""
        return sorted(self.training + self.held_out, key=lambda point: point.step)

    def find_sending_axis(self) -> str | None:
        """Returns the outermost mesh axis with any traffic, or None."""
        sent_bytes = self.points[-1].sent_bytes
        return next((axis for axis, num_bytes in sent_bytes.items() if num_bytes), None)


def read_curve(run_dir: Path, metric: str = "loss") -> Curve:
    """Reads a metric from a run's log. The curve is empty if the run lacks it.

    Raises:
        SetupError: If the directory is not a run or has logged no value yet.
    """
    read_run_info(run_dir)  # Raises unless this is a run directory.
    run = RunDirectory(run_dir)
    best_step = _find_kept_step(run)
    training: list[Point] = []
    held_out: list[Point] = []
    by_part: dict[str, list[Point]] = {}
    names: dict[str, None] = {}
    # Evaluation records have no byte counts, and inherit the latest training record's.
    sent_bytes: dict[str, float] = {}
    for record in iter_records(run.metrics):
        if isinstance(record.get("evaluation"), dict):
            points, values = held_out, record["evaluation"]
        elif "loss" in record:
            points = training
            values = {k: v for k, v in record.items() if k not in ("step", "seconds")}
            sent_bytes = record.get("sent_bytes", sent_bytes)
        else:
            continue
        if not is_number(seconds := record.get("seconds")):
            continue
        names |= dict.fromkeys(name for name in values if is_number(values[name]))
        lists = {metric: points}
        if metric == "loss" and points is held_out:
            named = (name for name in values if name.endswith("/loss"))
            lists |= {name: by_part.setdefault(name, []) for name in named}
        for name, kept in lists.items():
            if is_number(value := values.get(name)):
                kept.append(Point(value, record["step"], seconds, sent_bytes))
            if len(kept) > 10 * MAX_POINTS:
                kept[:] = _thin(kept, best_step)
    if not names:
        raise SetupError(f"{run_dir} has no loss yet: wait for its first steps")
    training, held_out = _thin(training, best_step), _thin(held_out, best_step)
    parts = tuple(
        Curve(name, [], _thin(points, best_step), None, (name,))
        for name, points in by_part.items()
        if points
    )
    return Curve(show_urls(run_dir), training, held_out, best_step, (*names,), parts)


def _thin(points: list[Point], best_step: int | None) -> list[Point]:
    """Keeps the ends, the best step, and the extremes of each stretch of steps.

    A spike of the loss therefore stays visible, which it would not in a mean.
    """
    if len(points) <= MAX_POINTS:
        return points
    steps = [point.step for point in points]
    # With a power of two, a stretch consists of whole stretches of an earlier thinning.
    width = 2 ** ((max(steps) - min(steps)) // (MAX_POINTS // 2 - 4)).bit_length()
    stretches: dict[int, list[tuple[float, int]]] = {}
    for index, point in enumerate(points):
        stretches.setdefault(point.step // width, []).append((point.value, index))
    kept = {pick(each)[1] for each in stretches.values() for pick in (min, max)}
    kept |= {0, len(points) - 1}
    return [x for i, x in enumerate(points) if i in kept or x.step == best_step]


def _find_kept_step(run: RunDirectory) -> int | None:
    """Returns the step that `export` takes by `keep`, without verifying checkpoints."""
    steps = run.list_saved_steps()
    keep = _read_keep(run, steps[-1]) if steps else None
    if keep is None:
        return None
    return find_best_step(read_evaluations(run.metrics, steps), keep)


def _read_keep(run: RunDirectory, step: int) -> Best | None:
    """Returns the `keep` of a checkpoint's scheme, if it has one and can be read."""
    try:
        text = check_type(str, run.peek_at_meta(step)["scheme"])
        # Only this clause is checked, since the others may need the run's plugins.
        file, _ = parse(Source("scheme", text))
        spans = [
            setting.value.span
            for block in (file.items if file else ())
            if isinstance(block, Block) and block.word.text == "train"
            for setting in block.statements
            if isinstance(setting, Setting) and setting.name.text == "keep"
        ]
        keep = parse_term("keep", text[spans[0].start : spans[0].stop])
    except OSError, ValueError, LookupError, TypeError, SchemeError:
        return None
    return keep if isinstance(keep, Best) else None
