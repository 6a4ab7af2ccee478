"""`diamond.compare`: trains several schemes from Python, for a table and a figure.

Each scheme is written out in the language, so that its variants can override that text,
as on the command line. `runtime/tools/comparison/grid.py` then checks and trains them,
and `summary.py` there makes the table that a `Comparison` shows.
"""

import functools
import html
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any

from diamond import api
from diamond.arguments import format_value
from diamond.dsl.check.include import check_preset_optimizers
from diamond.dsl.diagnostics.diagnostic import Diagnostic
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary import Best, Scheme
from diamond.runtime.assembly.estimates.calibration import assume_machine
from diamond.runtime.assembly.run_storage import read_configs_from
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.base.system.extras import explain_missing_extra
from diamond.runtime.base.system.notes import WarningNote
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.core.training.metrics import MetricsCallback
from diamond.runtime.core.training.trial import prepare_trials
from diamond.runtime.tools.comparison.curves import make_target
from diamond.runtime.tools.comparison.flat_table import list_evaluations
from diamond.runtime.tools.comparison.grid import Grid
from diamond.runtime.tools.comparison.journal import Journal, open_evaluations
from diamond.runtime.tools.comparison.measures import TUNING_SEED
from diamond.runtime.tools.comparison.summary import format_summary, summarize, to_json
from diamond.runtime.tools.comparison.tracking import ComparisonLog
from diamond.runtime.tools.comparison.trials import Trainer
from diamond.runtime.tools.comparison.variants import VariantLoader, list_variants

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, repr=False)
class Comparison:
    """The result of `compare`. Printed, or in a notebook, it shows as a table.

    Attributes:
        rows: A dict for each row of the table, which `pandas.DataFrame` accepts. It has
            the keys of `diamondc compare --format json`.
        refused: Why each of the other variants was not trained, by its label.
        evaluations: A flat table for `pandas.DataFrame`, with a dict for each
            evaluation of each row and seed. Its columns are those of
            `diamondc compare --csv`.
    """

    rows: list[dict[str, Any]]
    refused: dict[str, str]
    _summary: dict[str, Any]
    evaluations: list[dict[str, Any]] = field(default_factory=list)

    def plot(
        self, path: str | Path | None = None, *, over: str | Sequence[str] = ()
    ) -> "Figure":
        """Returns the curves as a figure of matplotlib. This needs the extra `plot`.

        Args:
            path: A file to save it in, such as `curves.pdf`.
            over: `"steps"`, `"bytes"` or `"time"`, or a list with one for each panel.
                The default is all three after equal steps, and the time with `to`.
        """
        with explain_missing_extra("plot", "plotting requires matplotlib"):
            from diamond.runtime.tools.monitoring.comparison_chart import (
                COSTS,
                plot_comparison,
            )

        costs = [over] if isinstance(over, str) else over
        if not set(costs) <= set(COSTS):
            raise ValueError(f"`over` takes {join_words(COSTS)}, not {over!r}")
        file = None if path is None else to_local_path(path)
        return plot_comparison(self._summary["picture"], file, costs)

    def __repr__(self) -> str:
        return format_summary(self._summary)

    def _repr_html_(self) -> str:
        def enclose(tag: str, texts: Sequence[str]) -> str:
            return "".join(f"<{tag}>{html.escape(text)}</{tag}>" for text in texts)

        summary = self._summary
        parts = [enclose("p", [summary["title"]])]
        for header, *rows in filter(None, [summary["totals"], summary["ratios"]]):
            head = f"<thead><tr>{enclose('th', header)}</tr></thead>"
            body = "".join(f"<tr>{enclose('td', row)}</tr>" for row in rows)
            parts.append(f"<table>{head}<tbody>{body}</tbody></table>")
        parts.append(f"<ul>{enclose('li', summary['notes'])}</ul>")
        return "\n".join(parts)


def compare(
    schemes: Scheme | Sequence[Scheme] | Mapping[str, Scheme],
    variants: Mapping[str, Sequence[Any]] | None = None,
    *,
    steps: int | None = None,
    to: float | None = None,
    metric: str | Best = "loss",
    seeds: int = 3,
    tune: Mapping[str, Sequence[Any]] | None = None,
    root: str | Path = ".",
    data: Dataset | None = None,
    progress: bool = True,
    devices: int | None = None,
    log: MetricsCallback | None = None,
    as_written: bool = True,
    journal: str | Path | None = None,
    **parts: Any,
) -> Comparison:
    """Trains schemes with several seeds, as `diamondc compare --steps` or `--to` does.

    Args:
        schemes: One scheme, a list of them, or a dict whose keys label the rows.
        variants: Lists of values by path, as for `--try`. Each scheme is trained as it
            is, and with every legal combination. A value is a number, a term, or text
            in the language. The path `replicas.AXIS` takes the names of presets.
        steps: Replaces each scheme's `train.steps`. With `diamond.Rounds(20)`, all
            take that many rounds, however long theirs are.
        to: A value of the metric at which to stop. The table then has the cost of
            reaching it, instead of the quality after equal steps.
        metric: The name of a held-out metric, or a `Best` that also has its direction.
            `"training_loss"` needs no held-out data.
        seeds: Trainings of each scheme, from its `train.seed` upwards.
        tune: Like `variants`, but each row gets its best combination, which is chosen
            with a seed of its own. A row skips the paths that it does not have, and a
            number sets the peak of a schedule.
        root: Directory or bucket that the schemes' file paths are relative to.
        data: Replaces each scheme's data. Its order is the same for all seeds.
        progress: Whether to report each training on stderr.
        devices: The most devices onto which a mesh is folded. With as many as a mesh
            has, it is computed as by `run`. By default, that of a small model is folded
            onto one, which is quicker and changes only the rounding.
        log: A callback `(metrics, step)` as for `run`, which process 0 calls at each
            evaluation. Keys begin with the row and the seed, as in `ddp/seed_0/loss`
            and `ddp/seed_0/evaluation/accuracy`. Trackers need a rising `step`, so it
            counts the steps of all trainings, and `ddp/seed_0/step` those of one.
        as_written: Whether a scheme is also trained without the values of `variants`.
        journal: A file that keeps each finished training, as for `--journal`, so that
            a later call does not repeat it. Without one, every call trains anew.
        **parts: `model`, `loss`, `optimizer`, `metrics` and `forward`, as for `run`.
            Pass the model as a function `rngs -> module`, so that the seeds change its
            initial weights.

    Raises:
        diamond.SchemeError: If a scheme is invalid, and so are all of its variants.
        diamond.runtime.failures.Failure: If the data or the devices do not match a
            scheme, or the schemes differ in their steps and there is no `to`.
    """
    if not (isinstance(seeds, Integral) and 1 <= seeds <= TUNING_SEED):
        raise ValueError(f"`seeds` must be from 1 to {TUNING_SEED}, not {seeds}")
    if not (to is None or (isinstance(to, int | float) and math.isfinite(to))):
        raise ValueError('`to` takes a number, as in `to=0.9, metric="accuracy"`')
    api._check_device_count(devices)
    user_parts = UserParts(**parts)
    replaced = {**parts, "data": data}
    by_label = _label_schemes(schemes)
    warn = functools.partial(
        _warn_of_scheme, has_own_optimizer=user_parts.optimizer is not None
    )
    # Overrides apply to a scheme's text, which no longer tells where a preset was used.
    sources = {}
    for label, scheme in by_label.items():
        warn([finding.to_diagnostic() for finding in check_preset_optimizers(scheme)])
        sources[label] = Source(label, emit_scheme(scheme))
    listed = list_variants(
        list(sources),
        _list_overrides(variants or {}, replaced),
        has_plain=False,
        as_written=as_written,
    )
    loader = VariantLoader(
        warn, steps=steps, read=sources.__getitem__, names=("variants", "tune", "steps")
    )
    tuning = _list_overrides(tune or {}, replaced)
    with read_configs_from(str(root)):
        grid = Grid(listed, loader, tuning, are_paths=False)
    target = make_target(Best(metric=metric) if isinstance(metric, str) else metric, to)
    with api._start_training(data, progress) as (peers, reporter):

        @functools.cache  # Most notes are the same for every variant.
        def note(text: str) -> None:
            if isinstance(text, WarningNote):
                warn_user(text.message)
            else:
                reporter.note(text)

        prepare_trials(grid.count_devices(), peers, devices)
        paths = [] if journal is None or peers.rank else [to_local_path(journal)]
        trainer = Trainer(
            target=target,
            journal=Journal(paths, note, way_out="pass another `journal`"),
            note=note,
            peers=peers,
            user_parts=user_parts,
            user_data=data,
            num_devices=devices,
            num_seeds=seeds,
            evaluations=open_evaluations(paths, note),
            needs_evaluations=True,
            log=ComparisonLog(log) if log and not peers.rank else None,
        )
        cells = grid.inspect(trainer, assume_machine, root=root)
        if to is None:
            results = grid.train_equal_steps(cells, trainer, seeds)
        else:
            results = grid.train_to_target(cells, trainer, seeds)
    evaluations = list_evaluations(results)
    results = results._replace(rows=results.list_distinct_rows())
    return Comparison(
        rows=to_json(results)["schemes"],
        refused={each.label: each.reason for each in results.refusals},
        _summary=summarize(results, has_own_data=data is not None),
        evaluations=evaluations,
    )


def _label_schemes(
    schemes: Scheme | Sequence[Scheme] | Mapping[str, Scheme],
) -> dict[str, Scheme]:
    """Returns the schemes by their keys, or else by their names."""
    if isinstance(schemes, Mapping):
        listed = list(schemes.values())
    else:
        listed = list(schemes) if isinstance(schemes, Sequence) else [schemes]
    if not listed or not all(isinstance(scheme, Scheme) for scheme in listed):
        raise TypeError(
            "expected one `Scheme` or more: read them with `diamond.load(path)` or "
            "`diamond.loads(text)`"
        )
    labels = [scheme.name for scheme in listed]
    if isinstance(schemes, Mapping):
        labels = [str(key) for key in schemes]
    if len(set(labels)) < len(labels):
        labels = [f"{label} ({number})" for number, label in enumerate(labels, 1)]
    return dict(zip(labels, listed, strict=True))


def _list_overrides(
    values_by_path: Mapping[str, Sequence[Any]], replaced: Mapping[str, Any]
) -> list[list[str]]:
    """Expands `{"a": [1, 2]}` to `[["a=1", "a=2"]]`, unless `a` would be ignored."""
    if not isinstance(values_by_path, Mapping):
        raise TypeError(
            'expected values by path, such as {"train.clip": [1, 2]}; several schemes '
            "go into one list"
        )
    overrides = []
    for path, values in values_by_path.items():
        api._check_not_hidden(path, replaced)
        if isinstance(values, str) or not hasattr(values, "__len__") or not len(values):
            raise TypeError(f"`{path}` needs a list of one value or more")
        overrides.append([f"{path}={format_value(value)}" for value in values])
    return overrides


def _warn_of_scheme(
    diagnostics: Sequence[Diagnostic],
    source: Source | None = None,
    *,
    has_own_optimizer: bool,
) -> None:
    for each in diagnostics:
        if has_own_optimizer and each.code == "D221":
            continue  # It judges the optimizer that the caller has replaced.
        text = ": ".join(filter(None, [each.code, each.message, each.help]))
        if each.severity == "warning":
            warn_user(text)
        else:
            # The result lists these too, but only once all others are trained.
            warn_user(f"a variant is refused: {text}")
