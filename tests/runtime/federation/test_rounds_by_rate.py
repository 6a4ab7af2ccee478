"""The periods of `by_rate` are known ahead, so a coordinator's rounds follow them."""

import pytest

from diamond.dsl.vocabulary import Int8, Policy
from diamond.runtime.federation.site import join
from tests.helpers import islands, studies
from tests.helpers.islands import fp64 as fp64

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fp64")]

RULE = "consistency = local(every = %d, adaptive = by_rate(longer = [4], growth = 1))"
RATE = "lr = cosine(peak = 0.03)"


def test_actors_equal_the_mesh_and_are_replayed_after_a_loss(tmp_path):
    text = islands.write_scheme(RULE % 1, train=f"optimizer = adam({RATE})")
    run = islands.simulate(text, tmp_path / "whole")
    assert {1, 4} <= {len(event["lots"][0]) for event in run.select("dealt")}
    run.job.session.certify()
    run.assert_equal_to_mesh()
    run = islands.simulate(text, tmp_path / "lossy", kill_at={0: 0.7})
    assert 3 in [len(event["places"]) for event in run.select("met")]
    run.assert_replayed()


def make_study(folder, monkeypatch, train, **settings):
    clauses, train = f"{RULE % 2}; compression = int8", f"precision = fp64; {train}"
    text = studies.write_scheme(clauses, train=train, **settings)
    return studies.Consortium(folder, text.replace("lr = 0.03", RATE), monkeypatch)


def test_served_sites_equal_the_mesh_and_send_no_replica(tmp_path, monkeypatch):
    study = make_study(tmp_path, monkeypatch, "evaluate = 2; checkpoint = 2")
    sent, send = [], join.MeteredLink.send
    monkeypatch.setattr(
        join.MeteredLink, "send", lambda s, m: sent.append(m) or send(s, m)
    )
    study.assert_equal_to_simulation(study.train())
    study.assert_all_have_the_model_of(tmp_path / "all/run", 1e-10)
    # Four rounds of 2 steps and two of 4, after each of which the sites agree.
    assert [len(m.arrays) for m in sent if m.kind == "done"] == [0] * 12


def test_sites_resume_under_a_policy(tmp_path, monkeypatch):
    study = make_study(tmp_path, monkeypatch, "checkpoint = 4")
    study.coordinator.at[12] = studies.kill
    study.assert_equal_to_simulation(
        study.train(Policy(every=2, compression=(Int8(),)))
    )
