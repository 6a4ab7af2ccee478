"""Turns the results of a comparison into tables, JSON and the contents of a chart.

`equal_steps.py` and `measures.py` define the figures that are shown.
"""

import functools
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from diamond.dsl.diagnostics.wording import (
    format_bytes,
    format_count,
    format_money,
    format_seconds,
    format_table,
    join_words,
)
from diamond.dsl.emit import emit_scheme
from diamond.dsl.vocabulary.hardware import as_tuple
from diamond.dsl.vocabulary.phases import Rounds
from diamond.runtime.base.console.tables import fit_table, wrap_lines
from diamond.runtime.core.checkpoints.identity import read_versions
from diamond.runtime.tools.comparison.costs import count_sent_bytes, find_round_end
from diamond.runtime.tools.comparison.curves import Target, describe_metric
from diamond.runtime.tools.comparison.equal_steps import FinalMeasures
from diamond.runtime.tools.comparison.grid import Results, Row
from diamond.runtime.tools.comparison.intervals import CONFIDENCE, Interval
from diamond.runtime.tools.comparison.measures import TUNING_SEED, Measures, Price
from diamond.runtime.tools.comparison.trials import Trial
from diamond.runtime.tools.comparison.tuning import list_ends
from diamond.runtime.tools.comparison.variants import (
    describe_exchange,
    describe_links,
    describe_stand_ins,
    find_compared_axis,
    format_length,
    label_axis,
)


def to_json(results: Results) -> dict[str, Any]:
    """Returns what `--format json` prints, which has a row for every valid variant."""

    def convert(value: Any) -> Any:
        if isinstance(value, Interval | Target):
            return value._asdict()
        if isinstance(value, dict):
            return {key: convert(item) for key, item in value.items()}
        return value

    def describe_trial(trial: Trial) -> dict[str, Any]:
        described = {
            "seed": trial.seed,
            "has_diverged": trial.has_diverged,
            "curve": trial.points,
        }
        if results.steps is None:
            described["steps"] = trial.steps
            described["closest"] = trial.find_closest(results.target)
        return described

    unit = "rounds" if isinstance(results.steps, Rounds) else "steps"
    goal: dict[str, Any] = {unit: results.steps, "metric": results.target.metric}
    if results.steps is None:
        goal = {"target": convert(results.target), "confidence": CONFIDENCE}
    settings = (setting for row in results.rows for setting in row.entry.candidates)
    return goal | {
        "tuning": [*filter(None, dict.fromkeys(settings))],
        "schemes": [
            {
                "label": row.label,
                **row.variant._asdict(),
                "axis": find_compared_axis(row.candidate.scheme),
                "device": _name_devices(row.candidate.scheme.device),
                **convert(row.measures._asdict()),
                "trials": [describe_trial(trial) for trial in row.measures.trials],
                "search": [
                    {"setting": setting, **describe_trial(trial)}
                    for setting, trial in row.search.items()
                ],
            }
            for row in results.rows
        ],
        "refused": [
            {"label": each.label, **each.variant._asdict(), "reason": each.reason}
            for each in results.refusals
        ],
    }


def summarize(results: Results, *, has_own_data: bool = False) -> dict[str, Any]:
    """Returns the tables, notes and chart as JSON values, which a report can reuse.

    `has_own_data` says that the caller has replaced the data of all schemes.
    """
    results = results._replace(rows=results.list_distinct_rows())
    rows = results.rows
    seeds = format_count(len(rows[0].measures.trials), "seed")
    if results.steps is None:
        title = f"to {_format_target(results.target)}, {seeds}"
        totals = _format_totals(rows)
        ratios = _format_ratios(rows)
        notes = list(_explain_target(results))
    else:
        title = f"after {format_length(results.steps)}, {seeds}"
        totals = _format_final(rows, results.target.metric)
        ratios = []
        notes = list(_explain_final(results))
    notes += _describe_estimates(rows)
    notes += list_trained_stand_ins(results, has_own_data=has_own_data)
    notes += [f"refused: {each.label}: {each.reason}" for each in results.refusals]
    schemes = (f"# {row.label}\n{emit_scheme(row.candidate.scheme)}" for row in rows)
    return {
        "title": title,
        "totals": totals,
        "ratios": ratios,
        "notes": notes,
        "picture": _describe_picture(results, title),
        "scheme": "\n".join(schemes),
        "versions": read_versions(),
    }


def list_trained_stand_ins(
    results: Results, *, has_own_data: bool = False
) -> list[str]:
    """Says what the trainings simulated, on a mesh even if actors are priced."""
    schemes = {row.label: row.candidate.scheme for row in results.rows}
    if has_own_data:
        schemes = {label: replace(x, data=None) for label, x in schemes.items()}
    return describe_stand_ins(schemes, "mesh")


def format_summary(summary: dict[str, Any]) -> str:
    """Returns the result of `summarize` as text for a terminal."""
    tables = [fit_table(summary[key]) for key in ("totals", "ratios") if summary[key]]
    paragraphs = [[summary["title"]], *tables, wrap_lines(summary["notes"])]
    return "\n\n".join(map("\n".join, paragraphs))


def _format_final(rows: list[Row[FinalMeasures]], metric: str) -> list[list[str]]:
    axes = [find_compared_axis(row.candidate.scheme) for row in rows]
    sent_header = f"sent over {label_axis(axes)}"
    table = [["", describe_metric(metric), sent_header, "estimated time"]]
    # All rows have the same decimals, enough for three digits of the smallest mean.
    means = [abs(row.measures.mean) for row in rows if row.measures.mean]
    decimals = max(3, 2 - math.floor(math.log10(min(means, default=1))))
    for row, axis in zip(rows, axes, strict=True):
        measures = row.measures
        if measures.mean is None:
            count = sum(trial.has_diverged for trial in measures.trials)
            quality = f"diverged with {format_count(count, 'seed')}"
        else:
            style = f".{decimals}f" if abs(measures.mean) < 1e6 else ".3g"
            quality = f"{measures.mean:{style}}"
            if measures.std is not None:
                quality += f" ± {measures.std:{style}}"
        sent = measures.sent_bytes[axis] if axis else 0
        sent_text = "?" if sent is None else format_bytes(sent)
        table.append([row.label, quality, sent_text, format_seconds(measures.seconds)])
    return table


def _explain_final(results: Results) -> Iterator[str]:
    if len(results.rows[0].measures.trials) > 1:
        yield "mean ± standard deviation over seeds; bytes are of the busiest device"
    else:
        yield "one seed gives no spread; bytes are of the busiest device"
    may_differ = any(row.candidate.plan.loose_axes for row in results.rows)
    if may_differ and results.target.judges_average:
        yield "replicas that differ are evaluated by their average, at no charge"
    yield from _describe_tuning(results)


def _explain_target(results: Results) -> Iterator[str]:
    rows = results.rows
    if results.is_halfway:
        yield f"the target is what {rows[0].label} has after half of its steps"
    for row in rows:
        yield from _describe_misses(row, results.target)
    if averaged := [row.label for row in rows if _pays_average(row, results.target)]:
        yield (
            f"the replicas of {join_words(averaged, 'and')} end apart, so "
            "bytes and time include an uncompressed all-reduce for their average"
        )
    if not any(trial.is_reached for row in rows for trial in row.measures.trials):
        yield "no scheme reaches the target: ease it, or raise train.steps"
    yield "hardware: the share of a step that is spent computing"
    yield from _describe_tuning(results)
    if len(rows[0].measures.trials) > 1:
        yield f"in brackets: {CONFIDENCE * 100:.0f} % intervals over seeds"
    else:
        yield "one seed gives no intervals and no verdict: raise --seeds"


def _pays_average(row: Row[Measures], target: Target) -> bool:
    return row.measures.outcome != "diverged" and any(
        row.entry.price_average(row.measures.tuned, x, x.least_steps, target).sent_bytes
        for x in row.measures.trials
    )


def _format_totals(rows: list[Row[Measures]]) -> list[list[str]]:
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


def _format_ratios(rows: list[Row[Measures]]) -> list[list[str]]:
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


def _describe_misses(row: Row[Measures], target: Target) -> Iterator[str]:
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


def _describe_tuning(results: Results) -> Iterator[str]:
    rows = results.rows
    if not any(row.measures.tuned for row in rows):
        yield "tuning: none"
        return
    counts = [format_count(len(row.entry.candidates), "setting") for row in rows]
    is_equal = len({*counts}) == 1
    budget = f"{counts[0]} for each scheme" if is_equal else "unequally many settings"
    yield f"tuning: {budget}, with a seed of their own (train.seed + {TUNING_SEED})"
    yield from format_table(
        [
            ["", row.label, *[count] * (not is_equal), " ".join(row.measures.tuned)]
            for row, count in zip(rows, counts, strict=True)
        ]
    )
    labels: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        for place in list_ends(row.measures.tuned, [*row.entry.candidates]):
            labels.setdefault(place, []).append(row.label)
    for (path, end), names in labels.items():
        subject = join_words(names, "and")
        yield f"the best {path} of {subject} is at its {end} end: try beyond"


def _describe_estimates(rows: list[Row[Any]]) -> Iterator[str]:
    """Says which hardware the times are for."""
    labels: dict[str, list[str]] = {}
    for row in rows:
        scheme = row.candidate.scheme
        engine = f"--engine {row.measures.engine}"
        device = _name_devices(scheme.device)
        text = "; ".join([f"device = {device}", *describe_links(scheme), engine])
        labels.setdefault(text, []).append(row.label)
    for text, names in labels.items():
        subject = "" if len(labels) == 1 else f" of {' and '.join(names)}"
        yield f"times{subject} are estimated for {text}"


def _describe_picture(results: Results, title: str) -> dict[str, Any]:
    """Returns what `plot_comparison` draws."""
    rows = []
    for row in results.rows:
        drawn = {"name": row.label, **_describe_curves(row, results)}
        if results.steps is None:
            drawn |= _describe_speedup(row, is_first=row is results.rows[0])
        rows.append(drawn)
    return {
        "title": "\n".join([title, *_describe_estimates(results.rows)]),
        "metric": results.target.metric,
        "target": results.target.value if results.steps is None else None,
        "rows": rows,
    }


def _describe_curves(row: Row[Any], results: Results) -> dict[str, Any]:
    """Returns each seed's curve over time, steps and bytes."""
    plan, tuned, trials = row.candidate.plan, row.measures.tuned, row.measures.trials
    axis = find_compared_axis(row.candidate.scheme)

    @functools.cache  # Seeds share most evaluated steps.
    def price_steps(steps: int) -> Price:
        seconds = row.entry.estimate_seconds(tuned, steps)
        return Price(count_sent_bytes(plan, steps), seconds)

    def price(trial: Trial, step: int) -> Price:
        if results.steps is None:
            return row.entry.price_model(tuned, trial, step, results.target)
        # An average amid a round is charged the exchange that ends the round.
        is_average = results.target.judges_average
        return price_steps(find_round_end(plan, step) if is_average else step)

    curves = [[(price(trial, step), x) for step, x in trial.points] for trial in trials]

    def convert(read: Callable[[Price], float]) -> list[list[tuple[float, float]]]:
        return [[(read(cost), value) for cost, value in curve] for curve in curves]

    over_bytes = []
    if axis not in plan.partitioned_axes:
        over_bytes = convert(lambda cost: cost.sent_bytes[axis] if axis else 0)
    return {
        "curves": convert(lambda cost: cost.seconds),
        "curves_over_steps": [trial.points for trial in trials],
        "curves_over_bytes": over_bytes,
    }


def _describe_speedup(row: Row[Measures], is_first: bool) -> dict[str, Any]:
    measures = row.measures
    speedup = measures.speedup
    words: list[str | None] = [measures.outcome]
    if measures.outcome == "reached" and measures.seconds:
        speedup = Interval(1) if is_first else speedup
        ratio = f"{_format_number(speedup.value)}x" if speedup else None
        words = [ratio, format_seconds(measures.seconds.value)]
    return {
        "name": f"{row.label}\n{describe_exchange(row.candidate.scheme)}",
        "text": ", ".join(filter(None, [*words, measures.verdict])),
        "speedup": speedup,
    }


def _format_target(target: Target) -> str:
    bound = "at least" if target.rises else "at most"
    return f"a {describe_metric(target.metric)} of {bound} {target.value:g}"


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
