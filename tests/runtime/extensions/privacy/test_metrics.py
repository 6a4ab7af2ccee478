"""Held-out metrics leave a site with enough noise, and only as often as was booked."""

import json
import math
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.stats import norm

import diamond
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy, Private
from diamond.runtime.assembly.methods import open_batches
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.persons import group_by_person
from diamond.runtime.core.training.evaluation.site_metrics import average_sums
from diamond.runtime.extensions.privacy import metrics
from diamond.runtime.extensions.privacy.ledger import read_ledger
from diamond.runtime.extensions.privacy.metrics import add_noise, measure_units
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.private import open_private, write_private
from tests.helpers.studies import PRIVATE_TABLE, Consortium, write_scheme, write_table

NOISY = "privacy = private(epsilon = 3, metrics = noisy)"
PRIVACY, POLICY = Private(3, metrics="noisy"), Policy(epsilon=5, delta=1e-4)
TASK = SimpleNamespace(report=dict)
UNITS = [{"loss": 2.0, "accuracy": 0.5}] * 200


def test_the_noise_keeps_the_promise_over_all_evaluations():
    sums = [add_noise(UNITS, PRIVACY, 3) for _ in range(600)]
    reported = average_sums(TASK, sums[:1]).overall
    for name, mean in UNITS[0].items():
        values = [x.totals[name] / 200 for x in sums]
        assert np.mean(values) == pytest.approx(mean, rel=0.02)
        assert np.std(values) == pytest.approx(reported[f"{name}/noise"], rel=0.2)
    # One unit moves the means of three evaluations by `mu` standard deviations. The
    # exact delta of that is from Balle and Wang, arXiv 1805.06530, theorem 8.
    moves = 4 / 200 / reported["loss/noise"], 1 / 200 / reported["accuracy/noise"]
    mu = math.sqrt(3) * math.hypot(*moves)
    delta = norm.cdf(mu / 2 - 3 / mu) - math.exp(3) * norm.cdf(-mu / 2 - 3 / mu)
    assert 0.7e-5 < delta <= 1e-5
    pooled = average_sums(TASK, sums[:4]).overall
    assert pooled["loss/noise"] == pytest.approx(reported["loss/noise"] / 2)


@pytest.mark.parametrize("wild", [1e30, math.inf, math.nan, -1e30])
def test_one_unit_adds_at_most_its_limit(monkeypatch, wild):
    monkeypatch.setattr(metrics, "calibrate_sigma", lambda *_: 0.0)
    totals = add_noise([*UNITS, {"loss": wild, "accuracy": wild}], PRIVACY, 3).totals
    assert 400 <= totals["loss"] <= 404 and 100 <= totals["accuracy"] <= 101


def test_a_person_is_one_unit_with_all_rows():
    rows = diamond.open_data(load_text(write_private())[0])
    ids = np.arange(len(rows.arrays["x"]), dtype=float)
    ids[rows.held_out_rows[2:]] = -1
    losses = np.where(ids[rows.held_out_rows] < 0, 3.0, 1.0)
    chunks = [{"loss": x} for x in np.array_split(losses, 2)]
    units = measure_units(TASK, chunks, group_by_person(rows, ids))
    assert sorted(unit["loss"] for unit in units) == [1, 1, 3]
    assert len(measure_units(TASK, chunks, rows)) == len(losses)


def test_the_evaluations_are_counted_over_restarts_and_copies(tmp_path):
    def start(name, train=NOISY, **options):
        (tmp_path / name).mkdir(exist_ok=True)
        session = open_private(write_private(train=train, **options))
        policies = {tmp_path / "policy.sent": POLICY}
        return open_batches(session, RunDirectory(tmp_path / name), policies, print)

    assert start("run").charge_evaluation() == 3
    (tmp_path / "copy").mkdir()
    (tmp_path / "copy/privacy.json").write_text(
        (tmp_path / "run/privacy.json").read_text()
    )
    assert start("run", f"{NOISY}; evaluate = 1").charge_evaluation() == 3
    batches = start("copy")
    assert [batches.charge_evaluation() for _ in range(2)] == [3, 0]
    assert read_ledger(tmp_path / "policy.budget").count_spent("epsilon", "") == 3
    with pytest.raises(SetupError, match="calibrated for data = "):
        start("run", data="digits { batch = 16; held_out = 0.20001 }")


@pytest.mark.parametrize("group", ["", "group = name;"])
def test_a_site_cannot_return_with_another_split(group, tmp_path):
    def start(lines):
        path.write_text("\n".join([header, *lines]))
        session = open_private(write_private(sites, data=data, train=NOISY), tmp_path)
        return open_batches(session, RunDirectory(tmp_path), {}, print, is_served=True)

    columns = f"inputs = [dose]; {group} target = sick"
    data = f'table {{ files = "a.csv"; {columns}; batch = 8 }}'
    sites = "mesh { site = 2 }\nreplicas over site { }"
    write_table(path := tmp_path / "a.csv", 0)
    header, *rows = path.read_text().splitlines()
    # Persons are held out by their IDs, and rows by their places.
    changed = [f"new-{row}" for row in rows] if group else rows[::-1]
    start(changed)  # Nothing has been used yet, so the data may still change.
    start(rows).charge_evaluation()
    with pytest.raises(SetupError, match="held out now may have been trained on"):
        start(changed)
    assert start(rows).charge_evaluation()


def test_a_held_out_file_may_have_the_training_rows():
    data = 'arrays { file = "a.npz"; held_out = "b.npz" }'
    with pytest.raises(SchemeError, match="may be trained on too"):
        load_text(write_private(data=data, train=NOISY))


@pytest.mark.slow
@pytest.mark.parametrize(("masked", "policy"), [("false", None), ("true", POLICY)])
def test_only_noisy_metrics_leave_a_site(tmp_path, monkeypatch, masked, policy):
    from diamond.runtime.tools.reports.run import report_run  # It needs matplotlib.

    sent, send = [], MeteredLink.send
    monkeypatch.setattr(MeteredLink, "send", lambda *x: sent.append(x[1]) or send(*x))
    # A fixed noise of a tenth of its deviation tells the noisy metrics from the exact.
    fixed = SimpleNamespace(normalvariate=lambda mean, deviation: -deviation / 10)
    monkeypatch.setattr(metrics.random, "SystemRandom", lambda: fixed)
    data = PRIVATE_TABLE.replace("batch", "held_out = 0.25; group = name; batch")
    train = f"{NOISY.replace(')', ', max_loss = 1e3)')}; metrics = [auroc]"
    clauses = f"centralization = allreduce(masked = {masked})"
    study = Consortium(
        tmp_path, write_scheme(clauses, data=data, train=train), monkeypatch
    )
    found = study.train(policy).metrics
    assert found.keys() == {"loss", "accuracy", "loss/noise", "accuracy/noise"}
    exact = [read_status(study.site_dir(site)).evaluation for site in (0, 1)]
    accuracy = np.average([x["accuracy"] for x in exact], weights=[30, 40])
    shift = found["accuracy/noise"] * math.sqrt(2) / 10
    assert found["accuracy"] == pytest.approx(accuracy - shift) and "auroc" in exact[0]
    for message in (x for x in sent if x.kind == "sums" and masked == "false"):
        assert not any(counts.any() for counts in message.arrays)
    assert "noisy sums of loss and accuracy" in study.shown[0]
    assert "has added noise" in str(report_run(study.run_dir).sections)
    ledger = json.loads((study.site_dir(0) / "privacy.json").read_text())
    assert [x["evaluated"] for x in ledger["runs"].values()] == [1]
    assert ledger["budgets"] == ["../policy.budget"] * bool(policy)
