"""From a table on disk to the printed result, `predict` and `export`."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from safetensors import safe_open
from sklearn.decomposition import PCA
from sklearn.linear_model import LinearRegression, LogisticRegression

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.cli.result import print_result
from diamond.runtime.failures import Failure
from tests.helpers.islands import fp64  # noqa: F401

pytestmark = pytest.mark.usefixtures("fp64")
RANDOM = np.random.default_rng(0)
# In fp32, the second column would keep three digits.
X = RANDOM.normal(size=(240, 3)) * [1, 0.1, 30] + [0, 500, 9]
WARDS = np.arange(240) % 3
COST = X @ [1, 5, 0.01] + WARDS + RANDOM.normal(size=240)
SICK = np.where(COST - COST.mean() > RANDOM.logistic(size=240), "yes", "no")
NAMES = ["007", "dose", "a\x1b[2Jb"]
DESIGN = np.c_[X, WARDS == 1, WARDS == 2]
CLOSE = {"atol": 1e-8, "rtol": 0}


def train(folder, model, data, sites=1, train="", **columns):
    columns = dict(zip(NAMES, X.T, strict=True)) | columns
    pq.write_table(pa.table(columns), folder / "rows.parquet")
    text = f"""model {model}
        data table {{
          files = "rows.parquet"; held_out = 0.0; {data}
          {"partition = even" if sites > 1 else ""}
        }}
        train {{ {train} }}
        mesh {{ site = {sites} }}
        replicas over site {{ }}"""
    return diamond.run(load_text(text)[0], folder / "run", folder, progress=False)


def export(folder):
    for _ in range(2):  # An earlier export is replaced.
        diamond.export(folder / "run", folder / "model.safetensors")
    with safe_open(folder / "model.safetensors", "numpy") as file:
        names = json.loads(file.metadata()["columns"])
        return {name: file.get_tensor(name) for name in file.keys()}, names  # noqa: SIM118


@pytest.mark.fast_cases("4")
@pytest.mark.parametrize("sites", [1, 2, 4, 8])
def test_logistic(tmp_path, capsys, sites):
    data = "target = sick; categories = [ward]; scale = standard"
    result = train(tmp_path, "logistic { }", data, sites, sick=SICK, ward=WARDS)
    shift = np.r_[X.mean(0), 0, 0]  # Without it, scikit-learn is the less accurate.
    judge = LogisticRegression(C=np.inf, solver="newton-cholesky", tol=1e-14)
    (slopes,) = judge.fit(DESIGN - shift, SICK).coef_
    expected = np.r_[judge.intercept_ - shift @ slopes, np.insert(slopes, 3, 0)]

    print_result("study", result, {}, "json")
    table = json.loads(capsys.readouterr().out)["table"]
    features = [*NAMES, "ward=0", "ward=1", "ward=2"]
    assert table == diamond.tabulate(tmp_path / "run")
    assert [row["column"] for row in table] == ["(intercept)", *features]
    assert {row["class"] for row in table} == {"yes"}
    np.testing.assert_allclose([x["coefficient"] for x in table], expected, **CLOSE)
    assert [i for i, row in enumerate(table) if row["standard_error"] is None] == [4]

    print_result("study", result, {}, "text")
    text = capsys.readouterr().out.partition("Regression of sick = yes\n")[2]
    header, _, first, _, odd, *_ = text.splitlines()
    assert header.split()[:4] == ["column", "coefficient", "standard", "error"]
    assert first.split()[:2] == ["007", f"{expected[1]:.6g}"]
    assert odd.split()[0] == r"a\x1b[2Jb"

    predicted = diamond.predict(tmp_path / "run", tmp_path / "rows.parquet")
    probabilities = judge.predict_proba(DESIGN - shift)
    np.testing.assert_allclose(predicted["probabilities"], probabilities, **CLOSE)
    assert predicted["classes"].tolist() == judge.predict(DESIGN - shift).tolist()

    arrays, names = export(tmp_path)
    assert (names["features"], names["classes"]) == (features, ["no", "yes"])
    exported = np.r_[arrays["intercept"], arrays["coefficients"][0]]
    np.testing.assert_allclose(exported, expected, **CLOSE)


def test_classes_that_are_numbers_stay_whole(tmp_path):
    train(tmp_path, "logistic { }", "target = sick", sick=1 + (SICK == "yes"))
    predicted = diamond.predict(tmp_path / "run", tmp_path / "rows.parquet")
    assert set(map(str, predicted["classes"])) == {"1", "2"}


def test_linear(tmp_path):
    train(tmp_path, "linear { }", "target = cost; weight = w", cost=COST, w=WARDS + 0.1)
    expected = LinearRegression().fit(X, COST, WARDS + 0.1).predict(X)
    for rows in (tmp_path / "rows.parquet", X):
        predicted = diamond.predict(tmp_path / "run", rows)["predictions"]
        np.testing.assert_allclose(predicted, expected, **CLOSE)
    with pytest.raises(Failure, match="has 2 values, but the model was trained on 3"):
        diamond.predict(tmp_path / "run", X[:, :2])


def test_kmeans(tmp_path):
    train(tmp_path, "kmeans { clusters = 3 }", "scale = standard", 2)
    clusters = diamond.predict(tmp_path / "run", tmp_path / "rows.parquet")[
        "predictions"
    ]
    means = [X[clusters == k].mean(0) for k in range(3)]
    np.testing.assert_allclose(export(tmp_path)[0]["centers"], means, **CLOSE)
    sizes, _, dose, _ = diamond.tabulate(tmp_path / "run")
    assert sizes["cluster_2"] == np.sum(clusters == 2)
    assert (dose["column"], dose["cluster_1"]) == ("dose", pytest.approx(means[1][1]))


def test_components(tmp_path):
    train(tmp_path, "components { rank = 2 }", "scale = standard", 2)
    judge = PCA(2, svd_solver="full")
    expected = judge.fit_transform((X - X.mean(0)) / X.std(0))
    predicted = diamond.predict(tmp_path / "run", tmp_path / "rows.parquet")
    np.testing.assert_allclose(predicted["predictions"], expected, **CLOSE)
    arrays, _ = export(tmp_path)
    by_hand = (X - arrays["mean"]) / arrays["scale"] @ arrays["components"].T
    np.testing.assert_allclose(by_hand, expected, **CLOSE)
    variances = diamond.tabulate(tmp_path / "run")[0]
    assert variances["component_1"] == pytest.approx(judge.explained_variance_[1])


def test_factors(tmp_path, capsys):
    users, items = np.divmod(np.arange(240), 12)
    ratings = (1 + users / 10) * (1 + items / 10)
    columns = {"user": [f"u{x}" for x in users], "item": items, "rating": ratings}
    data = "categories = [user, item]; target = rating"
    train(tmp_path, "factors { rank = 1; l2 = 1e-6 }", data, 2, "steps = 4", **columns)
    new = {"user": ["u11", "stranger"], "item": [10, 10]}
    pq.write_table(pa.table(new), tmp_path / "new.parquet")
    predicted = diamond.predict(tmp_path / "run", tmp_path / "new.parquet")
    np.testing.assert_allclose(predicted["predictions"], [4.2, ratings.mean()], 1e-4)
    assert "in 1 of 2 rows; they get the mean rating" in capsys.readouterr().err
    arrays, names = export(tmp_path)
    user, item = (
        names["categories"][k].index(x) for k, x in (("user", "u11"), ("item", "10"))
    )
    assert arrays["users"][user] @ arrays["items"][item] == pytest.approx(4.2, 1e-4)
