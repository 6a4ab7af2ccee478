"""Shows the results of `diamondc compare --to` as tables, as JSON and as a chart.

That command trains several *schemes*, or training configurations, to one held-out
quality. `runtime/comparison/measures.py` defines the figures that are shown.
"""

import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click

from diamond.dsl.diagnostics.wording import (
    format_bytes,
    format_count,
    format_money,
    format_seconds,
    format_table,
)
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary.hardware import as_tuple
from diamond.runtime.checkpoints.identity import read_versions
from diamond.runtime.cli.compare_training import Comparison, Row
from diamond.runtime.cli.compare_variants import (
    describe_exchange,
    describe_links,
    find_compared_axis,
    label_axis,
)
from diamond.runtime.cli.output import print_json, print_note
from diamond.runtime.comparison.curves import Target
from diamond.runtime.comparison.intervals import CONFIDENCE, Interval
from diamond.runtime.comparison.journal import open_result
from diamond.runtime.comparison.measures import TUNING_SEED
from diamond.runtime.console.tables import fit_table, wrap_lines


def print_report(
    comparison: Comparison, output_format: str, plot_path: Path | None
) -> None:
    """Prints a comparison, keeps it for `report`, and perhaps saves its chart."""
    result = _summarize(comparison)
    if output_format == "json":
        print_json(_to_json(comparison))
    else:
        tables = (fit_table(result[name]) for name in ("totals", "ratios"))
        paragraphs = [[result["title"]], *tables, wrap_lines(result["notes"])]
        click.echo("\n\n".join(map("\n".join, paragraphs)))
    if comparison.journal:
        open_result(comparison.journal, print_note).put(("result",), result)
    if plot_path:
        from diamond.runtime.monitoring.speedups import plot_speedups

        plot_speedups(result["picture"], plot_path)


def _to_json(comparison: Comparison) -> dict[str, Any]:
    def convert(value: Any) -> Any:
        if isinstance(value, Interval | Target):
            return value._asdict()
        if isinstance(value, dict):
            return {key: convert(item) for key, item in value.items()}
        return value

    target, schemes = comparison.target, []
    for row in comparison.rows:
        trials = [
            {
                "seed": trial.seed,
                "steps": trial.steps,
                "has_diverged": trial.has_diverged,
                "closest": trial.find_closest(target),
                "curve": trial.points,
            }
            for trial in row.measures.trials
        ]
        scheme = row.candidate.scheme
        schemes.append(
            {
                **row.variant._asdict(),
                "axis": find_compared_axis(scheme),
                "device": _name_devices(scheme.device),
                **convert(row.measures._asdict()),
                "trials": trials,
            }
        )
    return {
        "target": convert(target),
        "confidence": CONFIDENCE,
        "tuning": [setting for setting in comparison.settings if setting],
        "journal": comparison.journal and str(comparison.journal),
        "schemes": schemes,
    }


def _summarize(comparison: Comparison) -> dict[str, Any]:
    """Returns the tables, notes and chart as JSON values, which a report can reuse."""
    rows = comparison.rows
    num_seeds = len(rows[0].measures.trials)
    title = f"to {_format_target(comparison.target)}, {format_count(num_seeds, 'seed')}"
    lines: list[str] = []
    if comparison.is_halfway:
        lines.append(f"the target is what {rows[0].label} has after half of its steps")
    for row in rows:
        lines += _describe_misses(row, comparison.target)
    if not any(trial.is_reached for row in rows for trial in row.measures.trials):
        lines.append("no scheme reaches the target: ease it, or raise train.steps")
    lines.append("hardware: the share of a step that is spent computing")
    lines += _describe_tuning(comparison)
    lines.append(
        f"in brackets: {CONFIDENCE * 100:.0f} % intervals over seeds"
        if num_seeds > 1
        else "one seed gives no intervals and no verdict: raise --seeds"
    )
    schemes = (f"# {row.label}\n{emit_scheme(row.candidate.scheme)}" for row in rows)
    return {
        "title": title,
        "totals": _format_totals(rows),
        "ratios": _format_ratios(rows),
        "notes": [*lines, *_describe_estimates(rows)],
        "picture": _describe_picture(comparison, title),
        "scheme": "\n".join(schemes),
        "versions": read_versions(),
    }


def _format_totals(rows: list[Row]) -> list[list[str]]:
    axes = [find_compared_axis(row.candidate.scheme) for row in rows]
    table = [["", "steps", f"sent over {label_axis(axes)}", "time", "cost"]]
    for row, axis in zip(rows, axes, strict=True):
        measures = row.measures
        sent = measures.sent_bytes[axis] if axis else Interval(0)
        cells = [
            _format_interval(measures.steps, _format_number),
            format_bytes(sent.value) if sent else "?",
            _format_interval(measures.seconds, format_seconds),
            format_money(measures.money.value, measures.currency)
            if measures.money and measures.currency
            else "",
        ]
        if measures.outcome == "diverged":
            cells = ["diverged", "", "", ""]
        elif measures.outcome == "not reached":
            cells = [x if x in ("", "?") else f"> {x}" for x in cells]
        table.append([row.label, *cells])
    has_money = any(row.measures.money for row in rows)
    return [line if has_money else line[:-1] for line in table]


def _format_ratios(rows: list[Row]) -> list[list[str]]:
    table = [["", "statistical efficiency", "hardware", "speed-up", "verdict"]]
    for row in rows:
        measures = row.measures
        table.append(
            [
                row.label,
                _format_interval(measures.statistical_efficiency, "{:.2f}".format),
                f"{measures.hardware_efficiency:.2g}",
                _format_interval(measures.speedup, _format_number),
                "" if row is rows[0] else measures.verdict or "none",
            ]
        )
    return [line if len(rows) > 1 else line[:3] for line in table]


def _describe_misses(row: Row, target: Target) -> Iterator[str]:
    """Says which seeds missed the target, and how close they came."""
    trials = row.measures.trials
    missed = [trial for trial in trials if not trial.is_reached]
    if not missed:
        if row.measures.statistical_efficiency is None:
            yield f"{row.label}: its synchronous counterpart misses the target"
        return
    num_diverged = sum(trial.has_diverged for trial in missed)
    counts = {
        "reached": len(trials) - len(missed),
        "not reached": len(missed) - num_diverged,
        "diverged": num_diverged,
    }
    parts = [
        f"{word} with {format_count(n, 'seed')}" for word, n in counts.items() if n
    ]
    text = f"{row.label}: {', '.join(parts)}"
    points = [trial.find_closest(target) for trial in missed]
    step, value = min(points, key=lambda point: target.measure_distance(point[1]))
    if math.isfinite(value):
        text += f"; the closest miss is {target.metric} {value:.4g} at step {step:,}"
    yield text


def _describe_tuning(comparison: Comparison) -> Iterator[str]:
    if comparison.settings == [()]:
        yield "tuning: none"
        return
    yield (
        f"tuning: {format_count(len(comparison.settings), 'setting')} for each scheme, "
        f"with a seed of their own (train.seed + {TUNING_SEED})"
    )
    chosen = [["", row.label, " ".join(row.measures.tuned)] for row in comparison.rows]
    yield from format_table(chosen)


def _describe_estimates(rows: list[Row]) -> Iterator[str]:
    """Says which hardware the times are for."""
    labels: dict[str, list[str]] = {}
    for row in rows:
        scheme = row.candidate.scheme
        engine = f"--engine {row.measures.engine}"
        device = _name_devices(scheme.device)
        text = "; ".join([f"device = {device}", *describe_links(scheme), engine])
        labels.setdefault(text, []).append(row.label)
    for text, names in labels.items():
        subject = "" if len(labels) == 1 else f" of {', '.join(names)}"
        yield f"times{subject} are estimated for {text}"


def _describe_picture(comparison: Comparison, title: str) -> dict[str, Any]:
    """Returns what `plot_speedups` draws."""
    rows = []
    for row in comparison.rows:
        measures, speedup = row.measures, row.measures.speedup
        words: list[str | None] = [measures.outcome]
        if measures.outcome == "reached" and measures.seconds:
            speedup = Interval(1) if row is comparison.rows[0] else speedup
            ratio = f"{_format_number(speedup.value)}x" if speedup else None
            words = [ratio, format_seconds(measures.seconds.value)]
        curves = [
            [(step * measures.step_seconds, value) for step, value in trial.points]
            for trial in measures.trials
        ]
        name = f"{row.label}\n{describe_exchange(row.candidate.scheme)}"
        text = ", ".join(filter(None, [*words, measures.verdict]))
        rows.append({"name": name, "text": text, "speedup": speedup, "curves": curves})
    return {
        "title": "\n".join([title, *_describe_estimates(comparison.rows)]),
        "metric": comparison.target.metric,
        "target": comparison.target.value,
        "rows": rows,
    }


def _format_target(target: Target) -> str:
    bound = "at least" if target.rises else "at most"
    return f"a held-out {target.metric} of {bound} {target.value:g}"


def _format_interval(
    interval: Interval | None, format_value: Callable[[float], str]
) -> str:
    if interval is None:
        return ""
    text = format_value(interval.value)
    if interval.low is None or interval.high is None:
        return text
    return f"{text} ({format_value(interval.low)} to {format_value(interval.high)})"


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if 100 <= value < 1e9 else f"{value:.3g}"


def _name_devices(device: Any) -> str | None:
    return ", ".join(map(str, as_tuple(device or ()))) or None
