"""Lays out the results of a statistical model as a medical journal prints them.

The models of `runtime/extensions/statistics/`, such as regressions and survival curves,
return their results as named tables of plain numbers. This module rounds the numbers,
joins each estimate with its confidence interval, and turns each table into a section of
a report. A model's *main table* holds its chief result, such as a regression's
coefficients.
"""

import math
from collections.abc import Callable, Iterator
from decimal import ROUND_CEILING, ROUND_FLOOR, Decimal
from functools import partial
from typing import Any

from diamond.dsl.diagnostics.wording import join_words
from diamond.runtime.core.tasks.sums_contract import Records
from diamond.runtime.extensions.statistics.regressions.regression_tables import (
    INTERCEPT,
)
from diamond.runtime.inference.sums import MAIN_TABLE, Findings
from diamond.runtime.tools.reports.pictures import Estimate, plot_forest, plot_survival
from diamond.runtime.tools.reports.sections import (
    UNKNOWN,
    Section,
    format_cell,
    format_records,
)

# The table of a survival curve, and the numbers at risk below its plot, show at most
# this many points in time.
MAX_TIMES = 11
# A main table is laid out as a regression's coefficients if it has the fields `column`
# and `coefficient`, and no fields other than these. Any other main table is shown as it
# is.
REGRESSION_KEYS = {
    *("class", "column", "coefficient", "standard_error", "lower", "upper", "p_value"),
    *("odds_ratio", "rate_ratio", "hazard_ratio", "ratio_lower", "ratio_upper"),
}
# These are the statistics of tests, of which a reader needs only a few digits.
TEST_STATISTICS = "chi_squared", "F", "likelihood_ratio"
# This heads the bounds of an inexact median. Readers would take the word "range" for
# the minimum and the maximum of the times.
BOUNDS = "exact median lies in"
SPELLINGS = {"aic": "AIC", "auroc": "AUROC", "r": "R"}
TITLES = {
    "medians": "Median survival",
    "follow_up": "Median follow-up",
    "log_rank": "Log-rank test",
    "terms": "Wald tests of whole terms",
    "proportionality": "Tests of proportional hazards",
}


def describe_findings(
    findings: Findings, label: Callable[[int], str] = str
) -> Iterator[Section]:
    """Yields the sections in the order of a paper.

    The counts of included and excluded rows come first, then the descriptive statistics
    of the *cohort* (the subjects whose rows were used), the main result, and any
    further tables. The covariance matrix is left out, since it is meant for programs.
    `label` formats a site's index, and may add the site's name.
    """
    tables = {name: [*map(_name_group, x)] for name, x in findings.tables.items()}
    main, notes = tables.pop(MAIN_TABLE, []), tables.pop("notes", [])
    is_repeated = main in tables.values()
    if flow := tables.pop("flow", []):
        yield describe_flow(flow, tables.pop("gaps", []), label)
    if description := tables.pop("description", []):
        yield _describe_cohort(description, quartiles := tables.pop("quartiles", []))
        if not all(map(_is_exact, quartiles)):
            yield _describe_quartile_ranges(quartiles)
    if main and {"column", "coefficient"} <= main[0].keys() <= REGRESSION_KEYS:
        for name, rows in _group(main, "class").items():
            yield _describe_coefficients(rows, name, findings)
    elif main and not is_repeated:
        yield Section("Result", format_records(main))
    for name, records in tables.items():
        if name == "survival":
            yield _describe_survival(records, findings.columns.target)
        elif name in ("medians", "follow_up"):
            yield _describe_medians(TITLES[name], records)
        elif name not in ("covariance", "crude", "references", "warnings"):
            title = TITLES.get(name, name.capitalize())
            yield Section(title, format_records(list(map(_spell_statistic, records))))
    if notes:
        yield Section("Notes", notes=[format_cell(row["note"]) for row in notes])


def _spell_statistic(record: dict[str, Any]) -> dict[str, Any]:
    """Formats a row of fit statistics for print, such as `aic` as `AIC`.

    The test of a term gets a rounded statistic and p-value. Any other row is returned
    unchanged.
    """
    if {"term", "p_value"} <= record.keys():
        cells = {k: _round_statistic(k, x) for k, x in record.items() if k != "p_value"}
        return cells | {"p": _format_p_value(record["p_value"])}
    if record.keys() != {"statistic", "value"}:
        return record
    name = record["statistic"]
    value = _round_statistic(name, record["value"])
    return {
        "statistic": " ".join(SPELLINGS.get(word, word) for word in name.split("_")),
        "value": _format_p_value(value) if name.endswith("p_value") else value,
    }


def _round_statistic(name: str, value: Any) -> Any:
    """Rounds a test's statistic to four digits, or to a whole number if it has more."""
    if name not in TEST_STATISTICS or value is None:
        return value
    return round(value, 0) if value >= 1000 else float(f"{value:.4g}")


def _group(records: Records, key: str) -> dict[Any, Records]:
    groups: dict[Any, Records] = {}
    for record in records:
        groups.setdefault(record.get(key), []).append(record)
    return groups


def _name_group(record: dict[str, Any]) -> dict[str, Any]:
    """Labels a row's group with its column and value, such as `arm=placebo`.

    A row names the column that defines the groups in `by`, and its own value of that
    column in `group`. The label replaces both.
    """
    if not {"group", "by"} <= record.keys():
        return record
    name = "all" if record["group"] is None else f"{record['by']}={record['group']}"
    return {k: x for k, x in record.items() if k != "by"} | {"group": format_cell(name)}


def describe_flow(flow: Records, gaps: Records, label: Callable[[int], str]) -> Section:
    """Returns the section on how many rows each site read, excluded and used.

    A *site* is one holder of data, which may withhold a count that is small enough to
    point to individuals. A total over the sites is shown only if every site's count is
    known. `gaps` names the columns in which each site's incomplete rows lack a value,
    and `label` formats a site's index.
    """
    counts = {key: [row[key] for row in flow] for key in flow[0] if key != "site"}
    totals = {key: None if None in x else sum(x) for key, x in counts.items()}
    flow = [
        x | {"site": "none" if x["site"] is None else label(x["site"])} for x in flow
    ]
    table = format_records([*flow, {"site": "all", **totals}] if flow[1:] else flow)
    is_partial = any(UNKNOWN in row for row in table) or None in counts["read"]
    note = "Counts that are not shown were withheld, or are not known here."
    notes = [note] * is_partial
    for site, rows in _group(gaps, "site").items():
        names = join_words(format_cell(row["column"]) for row in rows)
        subject = "The" if site is None else f"At site {format_cell(label(site))}, the"
        notes.append(f"{subject} incomplete rows lack {names}.")
    return Section("Flow of rows", table, notes)


def _describe_cohort(records: Records, quartiles: Records) -> Section:
    """Returns the table of baseline characteristics, with a column for each group.

    A numeric variable gets its mean and standard deviation, and any quartiles. Each
    level (distinct value) of a categorical one gets its count and percentage.
    """
    groups = _group(records, "group")
    lines: dict[str, dict[Any, str]] = {}
    spreads: dict[str, float | None] = {}
    by_column = _group(quartiles, "column")
    for row in records:
        label, cell = "rows, n", format_cell(row["rows"])
        if row["level"] is not None:
            label = ": ".join(filter(None, [row["column"], row["level"]])) + ", n (%)"
            cell += "" if row["share"] is None else f" ({100 * row['share']:.1f})"
        elif row["column"] is not None:
            label, deviation = f"{row['column']}, mean (SD)", row["standard_deviation"]
            # All groups in this line get the same number of decimals, which follows
            # from the first group's standard deviation.
            spread = spreads.setdefault(label, deviation)
            cell = "{} ({})".format(*_round_alike([row["mean"], deviation], spread, 1))
        lines.setdefault(label, {})[row["group"]] = cell
        if row["level"] is None and (own := by_column.pop(row["column"], None)):
            label = f"{row['column']}, median (quartiles)"
            lines[label] = _format_quartiles(own)
    table = [["", *groups]]
    for label, cells in lines.items():
        table.append([format_cell(label), *(cells.get(x, UNKNOWN) for x in groups)])
    return Section("Characteristics of the cohort", table)


def _is_exact(quartile: dict[str, Any]) -> bool:
    return bool(quartile["at_least"] == quartile["value"] == quartile["at_most"])


def _format_quartiles(records: Records) -> dict[Any, str]:
    """Returns each group's median and quartiles of one column, as one cell."""
    cells = {}
    for group, rows in _group(records, "group").items():
        low, median, high = (row["value"] for row in rows)
        text = "{} ({} to {})".format(*map(format_cell, (median, low, high)))
        estimate = _format_interval(median, low, high, decimals=0) + "*"
        cells[group] = text if all(map(_is_exact, rows)) else estimate
    return cells


def _describe_quartile_ranges(records: Records) -> Section:
    """Returns the ranges that hold the quartiles which are not known exactly."""
    table = [["column", "group", "lower quartile", "median", "upper quartile"]]
    for name, own in _group(records, "column").items():
        for group, rows in _group(own, "group").items():
            if not all(map(_is_exact, rows)):
                ranges = (_format_range(x["at_least"], x["at_most"]) for x in rows)
                table.append([format_cell(name), group, *ranges])
    note = (
        "Under a policy, sites pool neighbouring values, and withhold any that pooling "
        "would not hide. The medians and quartiles marked * are therefore estimates, "
        "and the exact ones lie in these bounds."
    )
    return Section("Bounds of the exact quartiles", table, [note])


def _round_alike(values: list[Any], spread: float | None, decimals: int) -> list[str]:
    """Formats numbers with the same number of decimals, which is at least `decimals`.

    `spread` is a standard deviation or the width of an interval. More decimals are used
    if they are needed to show two significant digits of it.
    """
    if spread:
        decimals = max(decimals, 1 - math.floor(math.log10(spread)))

    def format_value(x: float) -> str:
        if abs(x) >= 1e8:
            return f"{x:.3e}"
        is_tiny = 0 < abs(x) < max(10.0**-decimals, 1e-5)
        return f"{x:.2g}" if is_tiny else f"{x:.{min(decimals, 8)}f}"

    return [UNKNOWN if x is None else format_value(x) for x in values]


def _format_interval(
    value: float | None, low: float | None, high: float | None, *, decimals: int = 2
) -> str:
    if low is None or high is None:
        return UNKNOWN if value is None else f"{value:.4g}"
    return "{} ({} to {})".format(
        *_round_alike([value, low, high], high - low, decimals)
    )


def _format_range(least: float | None, most: float | None) -> str:
    """Formats a number of which only bounds may be known, with None for no bound.

    Bounds that differ are rounded outwards, so that they still hold the number.

    Example:
        >>> [_format_range(*x) for x in [(63, 63), (1.2345, 1.4049), (None, 7.5)]]
        ['63', '1.23 to 1.41', '7.5 or less']
    """
    if least == most:
        return format_cell(least)
    size = abs(least or most or 1) if least is None or most is None else most - least
    unit = Decimal(10) ** min(math.floor(math.log10(size)) - 1, 0)
    low, high = (
        x is not None and f"{Decimal(f'{x:.15g}').quantize(unit, way).normalize():z,f}"
        for x, way in ((least, ROUND_FLOOR), (most, ROUND_CEILING))
    )
    if low and high:
        return f"{low} to {high}"
    return f"{low} or more" if low else f"{high} or less"


def _describe_medians(title: str, records: Records) -> Section:
    """Returns each group's median survival or follow-up, with bounds if inexact."""
    lines = []
    for row in records:
        bounds = row["at_least"], row["at_most"]
        line: dict[str, Any] = {
            k: x for k, x in row.items() if k in ("group", "rows", "events")
        }
        median, is_exact = row["estimate"], bounds[0] == bounds[1]
        if median is None or not is_exact:
            median = "not reached" if median is None else float(f"{median:.3g}")
        line |= {
            "median": median,
            BOUNDS: None if is_exact else _format_range(*bounds),
        }
        line["95% CI"] = _format_range(row.get("lower"), row.get("upper"))
        lines.append({key: None if x == UNKNOWN else x for key, x in line.items()})
    table = format_records(lines)
    note = "A median is an estimate where bounds for the exact one stand beside it."
    return Section(title, table, [note] * (BOUNDS in table[0]))


def _format_p_value(p: float | None) -> str:
    return UNKNOWN if p is None else "<0.001" if p < 0.001 else f"{p:.3f}"


def _describe_coefficients(
    rows: Records, class_name: str | None, findings: Findings
) -> Section:
    """Returns the table and the forest plot of a regression's coefficients.

    A multinomial regression has one such section for each class, which `class_name`
    names. If the model reports odds, rate or hazard ratios, the intervals and the plot
    show those ratios instead of the coefficients.
    """
    ratio = next((key for key in rows[0] if key.endswith("_ratio")), None)
    keys = ["coefficient", "lower", "upper"]
    keys = [ratio, "ratio_lower", "ratio_upper"] if ratio else keys
    references = {row["column"] for row in findings.tables.get("references", [])}
    has_errors = any(row.get("standard_error") for row in rows)
    heading = (ratio or "estimate").replace("_", " ") + " (95% CI)" * has_errors
    table, estimates = [["column", "coefficient", "standard error", heading, "p"]], []
    for row in rows:
        name, error = row["column"], row.get("standard_error")
        values = [row.get(key) for key in keys]
        numbers = [format_cell(row["coefficient"]), format_cell(error)]
        text, p_value = _format_interval(*values), _format_p_value(row.get("p_value"))
        # A coefficient of 0 without a standard error was not fitted. Either it belongs
        # to the reference level of a categorical column, the value with which the
        # column's other values are compared, or its column was left out of the fit, for
        # example because it is constant.
        if has_errors and not row["coefficient"] and error is None:
            numbers, p_value, text = ["", ""], "", "reference"
            if name not in references:
                text, values = "not estimated", [None] * 3
        if name != INTERCEPT:
            estimates.append(Estimate(format_cell(name), text, *values))
        elif ratio:
            # The exponential of the intercept is the odds or the rate of a row whose
            # features are all 0, and is not a ratio. So the table's column of ratios
            # leaves it blank, unless the model has no other coefficient. The intercept
            # is never plotted.
            text = "" if rows[1:] else f"{ratio.removesuffix('_ratio')} {text}"
        table.append([format_cell(name), *numbers, text, p_value])
    if crude := _group(findings.tables.get("crude", []), "class").get(class_name):
        # The crude estimates take the place of the coefficients and their errors.
        by_name = {row["column"]: row for row in crude}
        table[0][1:4] = f"crude {heading}", "p", "adjusted" + " (95% CI)" * has_errors
        for row, cells in zip(rows, table[1:], strict=True):
            cells[1:3] = "reference" * (cells[3] == "reference"), ""
            if (own := by_name.get(row["column"])) and own["coefficient"]:
                cells[1] = _format_interval(*map(own.get, keys))
                cells[2] = _format_p_value(own.get("p_value"))
        table = table if has_errors else [[x[0], x[1], x[3]] for x in table]
        heading = f"adjusted {heading}"
    elif not has_errors:
        table = [row[:2] + row[3:4] if ratio else row[:2] for row in table]
    outcome = " = ".join(filter(None, [findings.columns.target, class_name]))
    draw = partial(plot_forest, estimates, heading, bool(ratio))
    title = "Cox regression" if ratio == "hazard_ratio" else "Regression"
    return Section(f"{title} of {format_cell(outcome)}", table, draw=draw)


def _describe_survival(records: Records, time_name: str) -> Section:
    """Returns the survival curves, and a table of their values at a few times."""
    curves = _group(records, "group")
    times = sorted({row["time"] for row in records})
    if (least := math.ceil(len(times) / MAX_TIMES)) > 1:
        # There are too many times, so the table shows every n-th. Of the strides n that
        # are long enough, it takes the one for which `times[n]` has the fewest digits.
        # That gives round times, such as 0, 10, 20 rather than 0, 9, 18.
        strides = range(least, 2 * least)
        times = times[:: min(strides, key=lambda i: len(f"{times[i]:f}".strip("0.")))]
    time_name = format_cell(time_name)
    table = [["group", time_name, "at risk", "survival (95% CI)"]]
    for name, rows in curves.items():
        for row in (row for row in rows if row["time"] in times):
            text = _format_interval(
                row["survival"], row["lower"], row["upper"], decimals=3
            )
            table.append([name, *map(format_cell, (row["time"], row["at_risk"])), text])
    draw = partial(plot_survival, curves, times, time_name)
    return Section("Survival", table, draw=draw)
