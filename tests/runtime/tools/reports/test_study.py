"""How the tables and pictures of a study are laid out, from records."""

import contextlib
import re
from xml.etree import ElementTree

import numpy as np
import pytest

from diamond.dsl.vocabulary import Cox, Linear
from diamond.runtime.core.tasks.sums_contract import Columns
from diamond.runtime.extensions.statistics.models.kaplan_meier import _tabulate_curve
from diamond.runtime.extensions.statistics.regressions.inference import (
    tabulate_coefficients,
)
from diamond.runtime.inference.sums import Findings
from diamond.runtime.tools.monitoring import plot
from diamond.runtime.tools.reports.page import write_page
from diamond.runtime.tools.reports.run import describe_origin, join_noise
from diamond.runtime.tools.reports.sections import Report, Section, format_section
from diamond.runtime.tools.reports.study import describe_findings
from tests.helpers.survival import TRIAL, fit_study, make_trial

ODD = r"_$\frac$"  # Matplotlib would drop it from a legend, or fail to typeset it.


def describe(**tables):
    columns = Columns((), ODD, categories={"arm": ("placebo", "drug", "unused")})
    [section] = describe_findings(Findings(tables, columns, []))
    return section


def make_records(keys, *rows):
    return [dict(zip(keys.split(), row, strict=True)) for row in rows]


def regress(name=ODD):
    names = ["(intercept)", name, "arm=placebo", "arm=drug", "arm=unused"]
    values, errors = np.array([[-1, 0.002, 0, np.log(2), 0], [1, 1e-4, 0, 0.5, 0]])
    return describe(
        table=tabulate_coefficients(names, values, errors, ratio="odds_ratio"),
        references=[{"column": "arm=placebo"}],
    )


@pytest.fixture
def draw(tmp_path, monkeypatch):
    """Returns the axes of a section's picture, and the texts in its file."""
    figures, open_figure = [], plot.open_figure

    @contextlib.contextmanager
    def keep_figure(*arguments):
        with open_figure(*arguments) as figure:
            figures.append(figure)
            yield figure

    def draw_section(section):
        section.draw(tmp_path / "a.svg")
        texts = ElementTree.parse(tmp_path / "a.svg").iterfind(".//{*}text")
        return figures[-1].axes, [each.text for each in texts]

    monkeypatch.setattr(plot, "open_figure", keep_figure)
    return draw_section


def test_ratios_have_intervals_and_only_a_first_level_is_the_reference():
    assert [row[3:] for row in regress().table] == [
        ["odds ratio (95% CI)", "p"],
        ["", "0.317"],
        ["1.00200 (1.00181 to 1.00220)", "<0.001"],
        ["reference", ""],
        ["2.00 (0.75 to 5.33)", "0.166"],
        ["not estimated", ""],
    ]


def test_a_long_name_stays_whole_within_100_columns():
    lines = list(format_section(regress("x" * 70)))
    assert max(map(len, lines)) <= 100
    assert lines[lines.index("  " + "x" * 70) + 1].split()[0] == "0.002"


def test_the_forest_plot(draw):
    [ax], texts = draw(regress())
    assert ax.get_xscale() == "log"
    assert {ODD, "reference", "2.00 (0.75 to 5.33)"} <= set(texts)
    drug = ax.collections[0].get_segments()[2]
    np.testing.assert_allclose(drug, [[0.7506, 2], [5.3288, 2]], 1e-4)
    assert ax.get_yticklabels()[2].get_text() == "arm=drug"


def test_survival_curves_have_their_numbers_at_risk(draw):
    survival = make_records(
        "group time at_risk events censored survival lower upper",
        (ODD, 0, 40, 0, 0, 1, 1, 1),
        (ODD, 30, 17, 20, 3, 0.5, 0.3, 0.6),
        ("b", 0, 50, 0, 0, 1, 1, 1),
        ("b", 30, None, 50, 0, 0.0, None, None),
    )
    section = describe(table=survival, survival=survival)
    assert section.table[2] == [ODD, "30", "17", "0.500 (0.300 to 0.600)"]
    (ax, below), texts = draw(section)
    assert [line.get_ydata()[-1] for line in ax.lines] == [0.5, 0]
    counts = {each.get_position(): each.get_text() for each in below.texts}
    assert counts == {(0, 0): "40", (30, 0): "17", (0, 1): "50", (30, 1): "-"}
    assert texts.count(ODD) == 3  # the legend, the axis, and the numbers at risk


@pytest.mark.parametrize(("slack", "last"), [(0, "0"), (4, "-")])
def test_a_curve_that_a_policy_ends_has_no_number_at_risk(draw, slack, last):
    events = {"short": [0, 10, 0, 5, 5, 0, 0], "long": [0, 5, 0, 5, 0, 5, 0]}
    survival = [
        {"group": group, **row}
        for group, x in events.items()
        for row in _tabulate_curve(
            [0, 1, 2, 3], np.array([[0] * 6 + [9 * (group == "long")], x]), slack
        )
    ]
    (_, below), _ = draw(describe(table=survival, survival=survival))
    counts = {each.get_position(): each.get_text() for each in below.texts}
    assert (counts[3, 0], counts[3, 1]) == (last, "9")


def test_a_median_that_is_not_reached_is_called_so():
    keys = "group by lower upper estimate at_least at_most"
    rows = ("a", "arm", 90, None, None, None, None), ("b", "arm", 0, 90, 41.26, 30, 60)
    assert describe(medians=make_records(keys, *rows)).table == [
        ["group", "median", "exact median lies in", "95% CI"],
        ["arm=a", "not reached", "-", "90 or more"],
        ["arm=b", "41.3", "30 to 60", "0 to 90"],
    ]


def test_the_statistic_of_a_test_has_four_digits():
    terms = make_records("term chi_squared p_value", ("a", 0.975657, 0.3))
    assert describe(terms=terms).table[1] == ["a", "0.9757", "0.300"]
    rows = ("likelihood_ratio", 81.5368), ("chi_squared", 12345.6), ("aic", 8161.35)
    table = describe(fit=make_records("statistic value", *rows)).table
    assert [row[1] for row in table[1:]] == ["81.54", "12,346", "8161.35"]


def test_the_flow_has_the_names_of_the_sites():
    tables = {
        "flow": make_records("site read", (0, 5), (1, 7)),
        "gaps": make_records("site column", (1, "x")),
    }
    [section] = describe_findings(Findings(tables, TRIAL, []), "{} (Oslo)".format)
    assert [row[0] for row in section.table[1:]] == ["0 (Oslo)", "1 (Oslo)", "all"]
    assert section.notes == ["At site 1 (Oslo), the incomplete rows lack `x`."]


def test_a_noisy_metric_has_its_noise_in_its_cell():
    metrics = {"accuracy": 0.897123, "accuracy/noise": 0.00912, "loss": 0.5}
    assert join_noise(metrics) == {"accuracy": "0.897 (noise SD 0.009)", "loss": 0.5}


def test_a_page_sets_quoted_names_as_code(tmp_path):
    sections = [Section("a", notes=["`<b>`"], text="`c`")]
    sections += describe_origin({"scheme": "`d`"})
    write_page(Report("e", ["`f` and `g`"], sections), tmp_path / "a.html")
    page = (tmp_path / "a.html").read_text()
    assert re.findall("<code>(.*?)</code>", page) == ["f", "g", "&lt;b&gt;", "c"]
    assert re.findall("`.*`", page) == ["`d`"]


def test_crude_ratios_stand_beside_the_adjusted_ones():
    def tabulate(names, *ratios):
        errors = 0.1 * (np.array(ratios) != 1)
        return tabulate_coefficients(names, np.log(ratios), errors, ratio="odds_ratio")

    section = describe(
        table=tabulate(["age:arm=b", "arm=a", "arm=b"], 3, 1, 2),
        crude=tabulate(["arm=a", "arm=b"], 1, 1.1),
        references=[{"column": "arm=a"}],
    )
    assert section.table == [
        ["column", "crude odds ratio (95% CI)", "p", "adjusted (95% CI)", "p"],
        ["age:arm=b", "", "", "3.00 (2.47 to 3.65)", "<0.001"],
        ["arm=a", "reference", "", "reference", ""],
        ["arm=b", "1.10 (0.90 to 1.34)", "0.341", "2.00 (1.64 to 2.43)", "<0.001"],
    ]


def test_an_estimated_quartile_is_marked_and_has_its_range():
    keys = "column level group by rows share mean standard_deviation"
    lines = [(name, None, None, "", 9, None, 5.0, 1.0) for name in ("age", "crp")]
    exact = [("age", None, "", x, x, x) for x in (55, 63.5, 72)]
    rough = [("crp", None, "", *x) for x in ((2, None, 3), (4, 4, 4), (8.26, 8.011, 9))]
    tables = {
        "description": make_records(keys, *lines),
        "quartiles": make_records(
            "column group by value at_least at_most", *exact, *rough
        ),
    }
    first, ranges = describe_findings(Findings(tables, TRIAL, []))
    assert first.table[2::2] == [
        ["age, median (quartiles)", "63.5 (55 to 72)"],
        ["crp, median (quartiles)", "4.0 (2.0 to 8.3)*"],
    ]
    assert ranges.table[1:] == [["crp", "all", "3 or less", "4", "8.01 to 9"]]


@pytest.mark.parametrize(("events", "style"), [(2, "steps-post"), (1, "default")])
def test_a_curve_falls_through_a_gap_that_has_events(draw, events, style):
    counts = np.array([[0, 0, 0, 9], 5 * (np.arange(4) == events)])
    survival = [{"group": "a", **row} for row in _tabulate_curve([0, 1], counts, 0)]
    (ax, _), _ = draw(describe(table=survival, survival=survival))
    assert ax.lines[0].get_drawstyle() == style


def test_the_first_table():
    description = make_records(
        "column level group rows share mean standard_deviation",
        (None, None, None, 1200, 1.0, None, None),
        (None, None, "a", 400, 1 / 3, None, None),
        ("age", None, None, 1200, None, 61.26, 10.04),
        ("age", None, "a", 400, None, 58.04, 0.92),
        ("sex", "f", None, 300, 0.25, None, None),
        ("sex", "f", "a", None, None, None, None),
    )
    description = [row | {"by": "arm"} for row in description]
    assert describe(description=description).table == [
        ["", "all", "arm=a"],
        ["rows, n", "1,200", "400"],
        ["age, mean (SD)", "61.3 (10.0)", "58.0 (0.9)"],
        ["sex: f, n (%)", "300 (25.0)", "-"],
    ]


def test_a_withheld_count_has_no_total():
    keys = "site read filtered_out incomplete used"
    section = describe(flow=make_records(keys, (0, None, 0, None, 5), (1, 16, 0, 9, 7)))
    assert section.table[-1] == ["all", "-", "0", "-", "12"]
    assert "withheld" in section.notes[0]


@pytest.mark.parametrize("kind", [Linear, Cox])
def test_a_first_level_without_rows_is_not_called_the_reference(kind):
    x, days, event = make_trial()
    kept = x[:, 1] == 0
    fit = fit_study(kind(), x[kept], days[kept], event=event[kept], columns=TRIAL)
    tables = {"table": fit.model.tabulate(fit.params)}
    tables |= fit.model.tabulate_more(fit.params)
    section = next(describe_findings(Findings(tables, TRIAL, [])))
    assert [row[3] for row in section.table[-3:-1]] == ["not estimated", "reference"]
