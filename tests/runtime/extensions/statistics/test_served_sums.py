"""Learning by sums through `serve` and `join`."""

from unittest import mock

import numpy as np
import pyarrow as pa
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.core.data.dataset import gather_locally
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.federation.coordinator.gateway import SiteGateway
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.invitation import read_invitation
from diamond.runtime.federation.site import join
from diamond.runtime.federation.site.replicas.setup import SiteSetup
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers.islands import fp64 as fp64
from tests.helpers.passes import (
    fit_pooled,
    make_rows,
    read_coefficients,
    train,
    write_scheme,
    write_sites,
)
from tests.helpers.studies import Consortium, KilledError, kill

pytestmark = pytest.mark.usefixtures("fp64")
ROWS = make_rows()


def make_study(folder, monkeypatch, sites, **settings):
    study = Consortium(folder, write_scheme(sites, **settings), monkeypatch)
    write_sites(folder / "all", ROWS, sites)
    for site in range(sites):
        name = f"site{site}.parquet"
        (folder / f"site{site}" / name).write_bytes(
            (folder / "all" / name).read_bytes()
        )
    return study


def assert_all_have(study, coefficients):
    for folder in (study.run_dir, *map(study.site_dir, range(study.num_sites))):
        assert read_coefficients(folder) == pytest.approx(coefficients, 0, 1e-9)
        assert read_status(folder).state == "finished"


@pytest.mark.parametrize(
    "sites", [3, *(pytest.param(n, marks=pytest.mark.slow) for n in (2, 4, 8))]
)
def test_sites_get_the_pooled_model_and_send_only_sums(tmp_path, monkeypatch, sites):
    study, sent = make_study(tmp_path, monkeypatch, sites), []
    send = join.MeteredLink.send
    monkeypatch.setattr(
        join.MeteredLink, "send", lambda link, m: sent.append(m) or send(link, m)
    )
    result = study.train(Policy(rows=3 if sites < 8 else 1))  # Eight have tiny cells.
    assert_all_have(study, fit_pooled(ROWS))
    with_arrays = [m for m in sent if m.arrays and m.kind != "model"]
    assert len(with_arrays) == sites * result.steps < sites * 10
    assert all("in each pass until the model is done" in x for x in study.shown)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", ["linear { }", "kmeans { clusters = 3 }", "components { rank = 2 }"]
)
def test_other_models_end_as_on_the_pooled_rows(tmp_path, monkeypatch, model):
    study = make_study(tmp_path, monkeypatch, 2)
    study.text = study.text.replace("logistic { l2 = 2.0 }", model)
    if "linear" not in model:
        study.text = study.text.replace("target = sick; ", "")
    study.train(Policy(rows=1))
    write_sites(tmp_path, ROWS, 1)
    train(tmp_path, study.text.replace("site = 2", "site = 1"), "pooled")
    pooled = diamond.tabulate(tmp_path / "pooled")
    assert len(pooled) > 2
    for ours, theirs in zip(diamond.tabulate(study.run_dir), pooled, strict=True):
        assert ours == pytest.approx(theirs, abs=1e-9)


@pytest.mark.slow
def test_a_lost_site_is_waited_for_and_a_finished_run_stays(tmp_path, monkeypatch):
    study = make_study(tmp_path, monkeypatch, 3, train="checkpoint = 1", held_out=0.2)
    study.sites[1].at[2] = kill
    result = study.train()
    assert study.coordinator.count("training needs 3 sites")
    simulated = study.assert_equal_to_simulation(result)
    assert result.metrics.keys() == simulated.metrics.keys() == {"loss", "accuracy"}
    study.text = study.text.replace("checkpoint = 1", "checkpoint = 2")
    assert study.train_again().steps == result.steps
    assert_all_have(study, read_coefficients(tmp_path / "all" / "run"))


def test_the_coordinator_names_the_port_that_it_was_given(tmp_path, monkeypatch):
    study = make_study(tmp_path, monkeypatch, 2)
    study.address = "127.0.0.1:0"
    monkeypatch.setattr(SiteGateway, "receive", lambda *_: kill())
    with pytest.raises(KilledError):
        study.serve()
    address = read_invitation(Authority.open(study.run_dir).invite(0)).address
    assert study.coordinator.count(f"listening on {address} for 2 sites")


def test_no_site_may_be_left_out(tmp_path, monkeypatch):
    with pytest.raises(SetupError, match="needs the rows of all"):
        make_study(tmp_path, monkeypatch, 3).serve(min_sites=2)


def test_a_site_with_a_small_cell_sends_nothing_of_its_rows(tmp_path):
    write_sites(tmp_path, ROWS[400:500], 2)
    scheme, _ = load_text(write_scheme())
    setup, link = SiteSetup(scheme, 0, tmp_path, {}, False, print), mock.Mock()
    with pytest.raises(DataError, match="in the cell of"):
        setup.open_spec(link, print, "")
    link.send.assert_not_called()


KMEANS = """
    model kmeans { clusters = 3 }
    data table { files = "site{site}.parquet"; partition = files; held_out = 0 }
    mesh { site = 2; chip = 2 }
    replicas over site { }
    replicas over chip { }
"""


@pytest.mark.parametrize(
    ("sizes", "policy", "expected"),
    [
        ((20, 5, 5), None, [20, 5, 5]),
        ((20, 9, 1), None, [20, 10, 0]),
        ((26, 0, 4), None, [30, 0, 0]),  # The rows do not move to an empty cluster.
        ((2, 4, 3), None, [0, 9, 0]),
        ((20, 9, 1), Policy(rows=1), [20, 9, 1]),
    ],
)
def test_a_site_sends_no_sum_of_a_small_cluster(tmp_path, sizes, policy, expected):
    x = np.repeat([0.0, 10.0, 20.0], sizes) + np.linspace(0, 1, sum(sizes))
    # The second site gets the rest of the rows, and is not opened.
    write_sites(tmp_path, pa.table({"x": np.r_[x, np.zeros(len(x) * 3 // 2 + 1)]}), 2)
    text = KMEANS.replace("held_out = 0", "held_out = 0; scale = none")
    policies, notes = {tmp_path / "sent": policy} if policy else {}, []
    setup = SiteSetup(
        load_text(text)[0], 0, tmp_path, policies, bool(policy), notes.append
    )
    passes = setup.open_alone(gather_locally)[1].session.method.passes
    centers = np.array([[0.0], [10.0], [20.0]])
    params = passes.sums.init(0) | {"centers": centers, "has_started": np.ones(())}
    sent = dict(passes._split(sum(passes._sum_shard(params, i) for i in range(2))))
    assert sent["sizes"].tolist() == expected
    # No row is left out, or else the first pass's total would give it away.
    assert sent["offsets"].sum() + sent["sizes"] @ centers == pytest.approx(x.sum())
    assert sum("nearest larger" in x for x in notes) == (expected != list(sizes))


@pytest.mark.slow
def test_kmeans_is_served_to_sites_without_a_policy(tmp_path, monkeypatch):
    study = make_study(tmp_path, monkeypatch, 3)
    study.text = study.text.replace("logistic { l2 = 2.0 }", "kmeans { clusters = 8 }")
    study.text = study.text.replace("target = sick; ", "")
    result = study.train()
    assert any(site.count("nearest larger") for site in study.sites)
    assert not study.coordinator.count("converge")
    exact = train(tmp_path / "all", study.text)
    assert result.loss == pytest.approx(exact.loss, rel=0.05)
