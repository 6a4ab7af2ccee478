"""Cohorts through whole runs: stored flows, predictions, sites and older runs."""

import json
import shutil

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Components, Policy
from diamond.runtime.assembly import loading
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.data.sites.flow import read_flow
from diamond.runtime.federation.coordinator import serve
from diamond.runtime.federation.site import join
from diamond.runtime.inference import prediction_files
from diamond.runtime.tools.explanation.sections import explain_session
from diamond.runtime.upgrade.runs import Origin
from tests.helpers.cohorts import Tables, make_factor
from tests.helpers.islands import fp64 as fp64
from tests.helpers.passes import train
from tests.helpers.sent import read_json
from tests.helpers.studies import Consortium
from tests.helpers.sums import fit

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fp64")]
LOGISTIC, N = "logistic { }", np.arange(120)
Y, DOSE = 1 + (N % 4 > 0), np.where(N % 3, 10, 5)


@pytest.fixture
def tables(tmp_path):
    return Tables(tmp_path)


def list_terms(run):
    return [row["column"] for row in diamond.tabulate(run)]


def make_study(tables, monkeypatch, settings):
    text = tables.write_scheme(f"partition = files; {settings}", LOGISTIC)
    study = Consortium(tables.folder, text, monkeypatch)
    for path in tables.folder.glob("t?.*"):
        shutil.copy(path, tables.folder / f"site{path.stem[1]}")
    return study


@pytest.mark.parametrize(
    ("model", "missing"),
    [
        (LOGISTIC, "drop"),
        (LOGISTIC, "mean"),
        ("mlp { }\ntrain { steps = 1 }", "drop; batch = 8"),
    ],
)
def test_every_new_row_has_an_output_row(tables, tmp_path, model, missing):
    tables.write(
        y=Y, x=np.where(N == 20, None, N), c=np.where(N == 30, None, DOSE), n=N
    )
    settings = f"inputs = [x]; categories = [c]; missing = {missing}"
    settings += "; where = [within(column = n, minimum = 10)]"
    train(tmp_path, tables.write_scheme(settings, model))
    gaps = [30] if missing == "mean" else [20, 30]
    assert read_flow(tmp_path / "run")[0]["incomplete"] == len(gaps)
    outputs = diamond.predict(tmp_path / "run", tmp_path / "t0.csv")
    for array in (outputs["classes"], outputs["probabilities"][:, 0]):
        assert N[np.isnan(array)].tolist() == gaps
    prediction_files.write_predictions(tmp_path / "p.csv", outputs)
    prediction_files.check_destination(tmp_path / "p.csv", tmp_path / "t0.csv")


def test_an_intercept_alone_gives_the_odds(tables, tmp_path):
    tables.write(y=Y, x=N)
    text = tables.write_scheme(
        "inputs = []; event_class = 1; partition = even", LOGISTIC
    )
    train(tmp_path, text + "\npolicy { rows = 5 }")
    [row] = diamond.tabulate(tmp_path / "run")
    assert (row["class"], row["coefficient"]) == ("1", pytest.approx(-np.log(3)))
    outputs = diamond.predict(tmp_path / "run", tmp_path / "t0.csv")
    np.testing.assert_allclose(outputs["probabilities"], [[0.75, 0.25]] * 120)


def test_explain_names_the_classes(tables, tmp_path):
    tables.write(y=Y, x=N, s=N // 60)
    scheme, _ = load_text(tables.write_scheme("partition = column(name = s)", LOGISTIC))
    assert (
        explain_session(open_session(scheme, tmp_path)).count("2: 75 %, 1: 25 %") == 2
    )


def test_components_take_counts_as_rows():
    x, w = np.c_[N, N**2 % 7][:9] * 1.0, N[:9] + 1
    counted = fit(Components(1), x, weights=w * 1.0).params["variances"]
    assert counted == pytest.approx(np.linalg.eigvalsh(np.cov(x.T, fweights=w))[-1])


def test_served_sites_agree_on_a_cohort(tables, tmp_path, monkeypatch):
    arm = make_factor(
        np.where(N < 10, "secret", np.where(N % 3, "a", "b")), ["b", "secret", "a"]
    )
    tables.write("t0.parquet", y=Y, x=np.where(N == 50, np.nan, N % 7), n=N, arm=arm)
    tables.write("t1.csv", ARM=arm.to_pylist(), N=N, X=N % 11, Y=Y)
    settings = "categories = [arm]; missing = drop; scale = standard"
    settings += "; where = [among(column = arm, values = [a, b])]"
    study, sent, send = (
        make_study(tables, monkeypatch, settings),
        [],
        join.MeteredLink.send,
    )
    monkeypatch.setattr(
        join.MeteredLink,
        "send",
        lambda link, m: sent.append(read_json(m)) or send(link, m),
    )
    study.train(Policy(rows=5))
    assert "secret" not in str(sent)
    assert all("rows read, filtered out" in text for text in study.shown)
    train(tmp_path, study.text, "local")
    for run in (study.run_dir, study.site_dir(0), study.site_dir(1)):
        flows = [tuple(flow.values()) for flow in read_flow(run)]
        assert flows == [(0, None, 10, None, 0, 109, 82), (1, 120, 10, 0, 0, 110, 83)]
        assert list_terms(run) == ["(intercept)", "x", "n", "arm=b", "arm=a"]
        assert diamond.tabulate(run) == [
            *map(pytest.approx, diamond.tabulate(tmp_path / "local"))
        ]


@pytest.mark.parametrize("is_served", [False, True])
def test_an_older_run_keeps_its_columns(tables, tmp_path, monkeypatch, is_served):
    for site in range(2):
        tables.write(f"t{site}.csv", y=Y, x=N, c=DOSE)
    study = make_study(tables, monkeypatch, "inputs = []; categories = [c]")
    text, run = study.text, study.run_dir
    study.text += "\ntrain { steps = 1 }"
    if is_served:
        with monkeypatch.context() as patch:
            patch.setattr(serve, "FORMAT_VERSION", 2)
            study.train()
        record = json.loads((path := run / "sites" / "record.json").read_text())
        del record["format"]
        path.write_text(json.dumps(record))
        study.text = text
        result = study.train_again()
    else:
        with monkeypatch.context() as patch:
            patch.setattr(loading, "read_origin", lambda _: Origin(2))
            diamond.run(load_text(study.text)[0], run, tmp_path, progress=False)
        result = diamond.run(load_text(text)[0], run, tmp_path, progress=False)
    assert result.steps > 1
    assert (list_terms(run), read_flow(run)) == (
        ["(intercept)", "x", "c=10", "c=5"],
        [],
    )


def test_labels_that_turn_the_odds_are_warned_of(tables):
    y = make_factor(np.where(Y == 1, "yes", "no").tolist(), ["yes", "no"])
    tables.write("t0.parquet", y=y, dose=DOSE)
    train(tables.folder, tables.write_scheme("", LOGISTIC))
    [row] = diamond.tabulate(tables.folder / "run", "warnings")
    assert "'y' being 'no', and not 'yes'" in row["warning"]


def test_several_values_that_count_as_censored_are_warned_of(tables):
    tables.write(y=N, dose=DOSE, status=["dead", "alive", "lost"] * 40)
    tables.open("event = status; event_class = dead", "cox { }")
    assert "censored, such as `alive` and `lost`" in "".join(tables.log)
