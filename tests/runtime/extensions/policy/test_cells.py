"""A policy holds for each cell that the sums of a site would show."""

import contextlib
import itertools

import pyarrow as pa
import pyarrow.csv
import pytest

from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.failures import DataError
from tests.helpers.cohorts import Tables
from tests.helpers.islands import fp64 as fp64

pytestmark = pytest.mark.usefixtures("fp64")
LEVELS = {"arm": "ab", "sex": (1, 2), "died": (0, 1), "stage": "xy"}
DATA = "target = died; inputs = [age, sex]; categories = [arm]"
TIMES = "target = days; event = died; inputs = [age, sex]; categories = [arm, stage]"
CURVES = "kaplan_meier { by = arm; every = 30; until = 120 }"


def open_study(folder, model, data=DATA, *, count, policy="", **cell):
    """Opens two sites with 8 rows in all cells, but `count` in `cell` of site 1."""
    crossed = 8 * list(itertools.product(*LEVELS.values()))
    rows = [
        dict(zip(LEVELS, values, strict=True), age=20 + index / 2, days=1 + index)
        for index, values in enumerate(crossed)
    ]
    inside = [row for row in rows if cell.items() <= row.items()]
    kept = [row for row in rows if row not in inside[count:]]
    for site, own in enumerate((rows, kept)):
        pyarrow.csv.write_csv(pa.Table.from_pylist(own), folder / f"site{site}.csv")
    text = f"""
        model {model}
        data table {{ files = "site{{site}}.csv"; partition = files
                      held_out = 0; {data} }}
        mesh {{ site = 2 }}; replicas over site {{ }}; policy {{ {policy} }}
    """
    return open_session(load_text(text)[0], folder, engine=None)


@pytest.mark.parametrize(
    ("model", "data", "cell", "message"),
    [
        ("logistic { }", DATA, {"arm": "a", "died": 0}, "`arm=a` with `died=0`"),
        ("logistic { }", DATA, {"arm": "b", "sex": 1}, "`arm=b` with `sex=1`"),
        ("linear { }", DATA, {"sex": 2, "died": 1}, "`died=1` with `sex=2`"),
        ("poisson { }", DATA, {"arm": "b", "died": 1}, "`arm=b` with `died=1`"),
        ("cox { }", TIMES, {"stage": "x", "died": 1}, "`stage=x` with the event"),
        (CURVES, TIMES, {"arm": "a", "died": 0}, "`arm=a` with no event"),
        ("describe { by = arm }", TIMES, {"arm": "a", "sex": 1}, "`sex=1`"),
        ("describe { by = died }", DATA, {"died": 1, "sex": 1}, "`sex=1`"),
        ("linear { }", DATA, {"died": 1}, "of `died=1`:"),
        ("components { }", "inputs = [sex, died]", {"sex": 1, "died": 0}, "`sex=1`"),
        (  # No sum is sent for this cell of references, but the others give it away.
            "logistic { terms = [interaction(columns = [arm, stage])] }",
            "target = died; inputs = [age]; categories = [arm, stage]",
            {"arm": "a", "stage": "x", "died": 1},
            "`arm=a` with `died=1` with `stage=x`",
        ),
        (
            "logistic { terms = [interaction(columns = [arm, sex])] }",
            DATA,
            {"arm": "a", "sex": 1, "died": 1},
            "`arm=a` with `died=1` with `sex=1`",
        ),
    ],
)
def test_a_small_cell_is_refused(tmp_path, model, data, cell, message):
    with pytest.raises(DataError, match=f"site 1: .*{message}"):
        open_study(tmp_path, model, data, count=4, **cell)
    assert open_study(
        tmp_path, model, data, count=4, policy="rows = 2", **cell
    ).method.passes


@pytest.mark.parametrize("model", [CURVES, "describe { by = arm }", "describe { }"])
def test_a_cell_that_is_not_sent_may_be_small(tmp_path, model):
    assert open_study(tmp_path, model, TIMES, count=1, sex=1, stage="x").method.passes


@pytest.mark.parametrize("count", [0, 5])
def test_an_empty_cell_and_a_full_one_pass(tmp_path, count):
    assert open_study(
        tmp_path, "logistic { }", count=count, arm="a", died=0
    ).method.passes


@pytest.mark.parametrize(
    "term",
    [
        "bands(column = age, edges = [83])",
        "spline(column = age, knots = [83, 90, 99])",
        "spline(column = age, knots = [0, 10, 20.25])",
        "spline(column = age, knots = [40, 40.2, 40.4, 40.6, 40.8])",
    ],
)
def test_a_term_cannot_single_out_the_oldest_or_the_youngest(tmp_path, term):
    with pytest.raises(DataError, match=r"single out.*`age"):
        open_study(tmp_path, f"logistic {{ terms = [{term}] }}", count=128)


def test_a_model_needs_three_rows_for_each_coefficient(tmp_path):
    model = "linear { terms = [powers(column = age, degree = 6)] }"
    with pytest.raises(DataError, match="site 1 has 20 rows for 7 coefficients"):
        open_study(tmp_path, model, "target = days; inputs = [age]", count=20)
    assert open_study(
        tmp_path, model, "target = days; inputs = [age]", count=21
    ).method.passes


def test_too_few_clusters_are_refused_before_the_first_pass(tmp_path):
    study = tmp_path, "logistic { errors = clustered }", f"{DATA}; group = stage"
    with pytest.raises(DataError, match="site 0 has fewer than the 5 groups"):
        open_study(*study, count=128)
    assert open_study(*study, count=128, policy="rows = 2").method.passes


@pytest.mark.parametrize(
    ("model", "copies", "cell"),
    [
        ("linear { }", 0, "`dose=3`"),
        ("describe { by = arm }", 9, "`arm=a` with `dose=3`"),
        ("linear { terms = [powers(column = dose, degree = 2)] }", 9, "`arm=a` with"),
    ],
)
def test_sums_of_squares_count_the_rows_of_three_values(tmp_path, model, copies, cell):
    tables, doses = Tables(tmp_path), [1, 1, 2, 2] * 9 + [3] * (1 + copies)
    arms = "ab" * 18 + "a" + "b" * copies
    for name in ("t0.csv", "t1.csv"):
        tables.write(name, dose=doses, arm=arms, y=range(1, 1 + len(arms)))
    text = tables.write_scheme("categories = [arm]; partition = files", model)
    with pytest.raises(DataError, match=f"in the cell of {cell}"):
        open_session(load_text(text + "\npolicy { }")[0], tmp_path, engine=None)


def open_columns(folder, model, settings, **columns):
    """Opens two sites, each with these columns and two arms of 20 rows."""
    tables = Tables(folder)
    columns = {"y": range(2, 42), "arm": "ab" * 20, "age": range(40), **columns}
    for name in ("t0.csv", "t1.csv"):
        tables.write(name, **columns)
    text = tables.write_scheme(f"{settings}; partition = files", model)
    return open_session(load_text(text + "\npolicy { }")[0], folder, engine=None)


@pytest.mark.parametrize(
    ("values", "cell"),
    [
        (
            [None, 1, None, 2] * 5 + [None, 3, 4, 5] + [None] * 16,
            "`arm=a` with `z` not missing",
        ),
        ([None, 3] * 4 + [None] * 10 + [*range(22)], None),
        ([None, 3] * 5 + [None] * 2 + [*range(28)], "`arm=b` with `z` missing"),
    ],
)
def test_the_gaps_of_an_unfitted_column_are_cells(tmp_path, values, cell):
    model = "linear { also = [describe(by = arm, unfitted = [z])] }"
    refusal = pytest.raises(DataError, match=f"cell of.* {cell}")
    with refusal if cell else contextlib.nullcontext():
        # Under this scale, a site cannot hide a count by withholding values.
        open_columns(tmp_path, model, "categories = [arm]; scale = standard", z=values)


@pytest.mark.parametrize("num_gaps", [2, 10])
def test_the_values_of_an_unfitted_column_are_cells(tmp_path, num_gaps):
    model = "linear { also = [describe(by = arm, unfitted = [z])] }"
    values = [None] * num_gaps + [0] * (32 - num_gaps) + [7] * 6 + [8, 8]
    with pytest.raises(DataError, match=r"cell of.* `z=8`"):
        open_columns(tmp_path, model, "categories = [arm]", z=values)


def test_an_unfitted_column_is_not_crossed_with_the_models(tmp_path):
    study = "linear { also = [describe(unfitted = [z])] }", "categories = [arm, z]"
    assert open_columns(tmp_path, *study, z="xy" * 19 + "yx").method.passes
    with pytest.raises(DataError, match="`arm=a` with `z=y`"):
        open_columns(tmp_path, "linear { }", study[1], z="xy" * 19 + "yx")


@pytest.mark.parametrize(("transform", "usual"), [("identity", 0), ("log", 1)])
def test_a_trend_in_time_cannot_rest_on_few_events(tmp_path, transform, usual):
    settings = "categories = [arm]; event = died"
    columns = {"y": [usual] * 17 + [*range(2, 25)], "died": [1] * 20 + [0] * 20}
    assert open_columns(tmp_path, "cox { }", settings, **columns).method.passes
    model = f"cox {{ proportionality = {transform} }}"
    with pytest.raises(DataError, match=rf"cell of `{transform}\(y\) of an event`"):
        open_columns(tmp_path, model, settings, **columns)


def open_scores(folder, model, counts, settings=""):
    """Opens two sites at which the scores 0, 1, 2 and so on have these counts."""
    scores = [score for score, count in enumerate(counts) for _ in range(count)]
    rows = range(len(scores))
    columns = {"arm": ["ab"[i // 2 % 2] for i in rows], "age": rows, "score": scores}
    columns["y"] = [i % 2 if "logistic" in model else 1 + i for i in rows]
    if "cox" in model:
        columns["died"], settings = [i % 2 for i in rows], f"event = died; {settings}"
    return open_columns(folder, model, f"categories = [arm]; {settings}", **columns)


@pytest.mark.parametrize("kind", ["poisson", "logistic", "cox"])
def test_a_crude_fit_counts_each_value_of_a_score(tmp_path, kind):
    counts = [40, 50, 30, 20, 12, 1]
    with pytest.raises(
        DataError, match=r"of `score=5`: .*`bands`.*`unfitted`.*`crude`"
    ):
        open_scores(tmp_path, f"{kind} {{ crude = true }}", counts)
    for settings in (
        "",
        "crude = true; terms = [bands(column = score, edges = [2])]",
        "crude = true; also = [describe(unfitted = [score])]",
    ):
        assert open_scores(tmp_path, f"{kind} {{ {settings} }}", counts).method.passes


def test_only_the_cells_of_a_crude_fit_must_be_large(tmp_path):
    # The five rows of the last score are spread over both arms and both outcomes.
    for model, last in (("poisson", 5), ("linear", 1)):
        study = f"{model} {{ crude = true }}", [20] * 5 + [last]
        assert open_scores(tmp_path, *study).method.passes
    with pytest.raises(DataError, match="`score=5` with `y=0`"):
        open_scores(tmp_path, "logistic { crude = true }", [20] * 5 + [5])


def test_a_crude_fit_may_have_a_column_of_many_values(tmp_path):
    model = "poisson { crude = true; terms = [log(column = score, plus = 1)] }"
    with pytest.raises(DataError, match=r"`log\(score\+1\)=2.99"):
        open_scores(tmp_path, model, [5] * 19 + [1])
    assert open_scores(tmp_path, model, [5] * 20 + [1]).method.passes
