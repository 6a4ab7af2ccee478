"""The `terms` of a regression, beside the formulas of statsmodels."""

import numpy as np
import pyarrow.csv
import pytest

import diamond
from diamond import Bands, Interaction, Linear, Log, Powers, Spline
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from diamond.runtime.core.tasks.sums_contract import Columns
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics.regressions.design import Design
from diamond.runtime.failures import DataError
from tests.helpers.islands import fp64 as fp64
from tests.helpers.passes import make_rows, train
from tests.helpers.sums import fit
from tests.helpers.survival import TRIAL, fit_study, make_trial

ROWS = make_rows(300)
WARDS = ROWS["ward"].to_numpy()[:, None] == np.array(["a", "b", "c"])
X = np.c_[ROWS["age"], ROWS["w"], WARDS]
COLUMNS = Columns(
    ("age", "w", "ward=a", "ward=b", "ward=c"), categories={"ward": ("a", "b", "c")}
)


def fit_formula(formula):
    from statsmodels.formula.api import ols

    return ols(f"dose ~ {formula}", ROWS.to_pandas()).fit()


@pytest.mark.parametrize(
    ("terms", "formula", "ours", "theirs"),
    [
        ([Log("AGE", 1)], "np.log1p(age)", "log(age+1)", "np.log1p(age)"),
        (
            [Powers("age", 2, center=50, per=10)],
            "I(age / 10 - 5) + np.square(age / 10 - 5)",
            "((age-50)/10)",
            "I(age / 10 - 5)",
        ),
        (
            [Bands("age", (45, 55), reference=45)],
            "I(age < 45) + I(age >= 55)",
            "age=55 or more",
            "I(age >= 55)[T.True]",
        ),
        (
            [Spline("age", (35, 48, 52, 65))],
            "cr(age, knots=[48, 52], lower_bound=35, upper_bound=65).iloc[:, 1:]",
            "w",
            "w",
        ),
        (
            [Interaction(("ward", "age")), Log("age")],
            "ward * np.log(age)",
            "ward=c:log(age)",
            "ward[T.c]:np.log(age)",
        ),
        (
            [Bands("age", (50,)), Interaction(("ward", "age"))],
            "ward * I(age >= 50)",
            "ward=b:age=50 or more",
            "ward[T.b]:I(age >= 50)[T.True]",
        ),
    ],
)
def test_terms_mean_what_formulas_do(terms, formula, ours, theirs):
    design, expected = Design(terms, COLUMNS), fit_formula(f"w + ward + {formula}")
    names = {key: getattr(design.columns, key) for key in ("features", "categories")}
    found = fit(Linear(), design.derive(X), ROWS["dose"].to_numpy(), **names)
    [row] = (x for x in found.model.tabulate(found.params) if x["column"] == ours)
    assert row["coefficient"] == pytest.approx(expected.params[theirs], rel=1e-8)
    assert row["standard_error"] == pytest.approx(expected.bse[theirs], rel=1e-6)


def test_a_band_includes_its_lower_edge():
    design = Design([Bands("age", (50, 65))], Columns(("age",)))
    assert design.derive(np.array([[49.9], [50], [65]])).tolist() == np.eye(3).tolist()


@pytest.mark.parametrize(
    ("terms", "message"),
    [
        (
            [Log("bmi")],
            "names `bmi`, but the model's columns are `age`, `w` and `ward`",
        ),
        ([Log("ward")], "which is a category"),
        ([Log("age"), Powers("Age")], "transforms `age` twice"),
    ],
)
def test_terms_that_do_not_suit_the_columns(terms, message):
    with pytest.raises(ValueError, match=message):
        Design(terms, COLUMNS)


def write_scheme(terms, data=""):
    return f"""
        model linear {{ terms = [{terms}] }}
        data table {{
          files = "a.csv"; target = dose; inputs = [age, w]; categories = [ward]
          held_out = "b.csv"; {data}
        }}
    """


@pytest.mark.parametrize(
    ("terms", "data", "message"),
    [
        ("bands(column = age, edges = [65, 50])", "", "`edges` that rise"),
        ("bands(column = age, edges = [50])", "missing = mean", "the mean's band"),
        ("spline(column = age, knots = [1, 2])", "", "three `knots`"),
        ("interaction(columns = [age, age])", "", "different `columns`"),
        ("log(column = age)", "scale = standard", "their own units"),
    ],
)
def test_terms_that_the_checker_refuses(terms, data, message):
    with pytest.raises(SchemeError, match=message):
        load_text(write_scheme(terms, data))


@pytest.mark.usefixtures("fp64")
def test_held_out_and_new_rows_get_the_same_terms(tmp_path):
    pyarrow.csv.write_csv(ROWS, tmp_path / "a.csv")
    pyarrow.csv.write_csv(ROWS[::9], tmp_path / "b.csv")
    terms = "log(column = w), bands(column = age, edges = [50])"
    result = train(tmp_path, write_scheme(f"{terms}, interaction(columns = [w, age])"))
    expected = fit_formula("ward + np.log(w) * I(age >= 50)")
    assert result.metrics["loss"] == pytest.approx(np.mean(expected.resid[::9] ** 2))
    found = diamond.predict(tmp_path / "run", tmp_path / "b.csv")
    np.testing.assert_allclose(
        found["predictions"], expected.fittedvalues[::9], 0, 1e-10
    )

    (tmp_path / "b.csv").write_text("age,W,ward,dose\n50,1,a,1\n50,0,a,1\n")
    message = r"b.csv, line 3: column `w` has `0`, which has no logarithm"
    with pytest.raises(DataError, match=message):
        diamond.predict(tmp_path / "run", tmp_path / "b.csv")
    with pytest.raises(DataError, match=message):
        train(tmp_path, write_scheme(terms), "again")


def test_an_interaction_with_an_empty_reference_band_is_explained():
    terms = Bands("age", (-99, 0)), Interaction(("age", "arm"))
    with pytest.raises(FitError, match="needs rows in each cell of its first levels"):
        fit_study(Linear(terms=terms), *make_trial()[:2], columns=TRIAL)
