"""Every site sees how the run is going, and learns nothing that it must not."""

from unittest import mock

import pytest

import diamond
from diamond.dsl.emit import emit_scheme
from diamond.runtime.actors.rounds.protocol import Train
from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.federation.coordinator.metrics_feed import MetricsFeed
from diamond.runtime.federation.messages.protocol import PolicyError
from diamond.runtime.federation.site import join, progress
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.tools.monitoring.status import read_status
from diamond.runtime.tools.reports.run import report_run
from tests.helpers.model_folders import write_chat_project
from tests.helpers.studies import Consortium
from tests.runtime.federation.test_guards import FIRST, MockCoordinator


def test_a_replica_learns_no_loss_and_no_other_sites_metrics():
    feed = MetricsFeed(shares_loss=False)
    feed.note_event("met", {"step": 4, "losses": [[1.0], [3.0]]})
    sites = [{"loss": 0.25}, {"loss": 0.75}]
    feed.note_event("measured", {"step": 4, "metrics": {"loss": 0.5}, "sites": sites})
    plain = Train(FIRST)
    added = {"evaluation": {"loss": 0.5}, "evaluated_step": 4}
    assert feed.annotate(plain, connection=7).header == plain.header | added
    assert feed.annotate(plain, connection=7).header == plain.header
    feed.note_event("begun", {"step": 0})
    assert feed.annotate(plain, connection=8).header == plain.header


@pytest.mark.parametrize("evaluation", [{"\x1b[2J": 1.0}, {"loss": "low"}])
def test_a_site_shows_no_malformed_metrics(evaluation):
    with pytest.raises(PolicyError, match="malformed"):
        MockCoordinator().tell(Train(FIRST, evaluation=evaluation, evaluated_step=0))


def test_a_finished_site_waits_a_while_for_a_longer_run(tmp_path, monkeypatch):
    monkeypatch.setattr(join, "REDIAL_SECONDS", 0)
    state = mock.Mock(**{"file.result": "old", "run.path": tmp_path})
    site = join._Site(state, spool=None)
    site._attend_once = mock.Mock(side_effect=[ConnectionError] * 3 + ["new"])
    assert site.attend_until_finished() == "new"
    site._attend_once = mock.Mock(side_effect=ConnectionError)
    assert site.attend_until_finished() == "old"


def test_all_ends_of_a_pipeline_know_its_first_steps(tmp_path, monkeypatch):
    layout = "mesh { site = 2 }; parallelism { pipeline(microbatches = 2) over site }"
    write_chat_project(tmp_path, layout)
    text = (tmp_path / "chat.diamond").read_text()
    (tmp_path / "chat.diamond").write_text(
        text.replace("steps = 2", "steps = 9; evaluate = 9")
    )
    text = emit_scheme(diamond.load(tmp_path / "chat.diamond"))
    study = Consortium(tmp_path, text, monkeypatch)
    for site in range(2):
        write_chat_project(study.site_dir(site).parent)
    monkeypatch.setattr(progress, "PUBLISH_SECONDS", 0)
    seen = {}
    study.sites[0].at[6] = lambda: seen.update(
        site=read_status(study.site_dir(0)), coordinator=read_status(study.run_dir)
    )
    study.train()

    losses = [event["losses"][0][0] for event in iter_events(study.run_dir, ["met"])]
    start = next(iter_events(study.run_dir, ["measured"]))["metrics"]
    assert seen["site"].step == 6 and seen["site"].seconds_left is not None
    for status in seen.values():
        assert pytest.approx(status.loss, rel=1e-3) in losses[3:6]
        assert (status.evaluated_step, status.evaluation) == (0, start)
    assert [site.count("step 0: held-out") for site in study.sites] == [1, 1]
    [consent] = summarize_audit(study.site_dir(1))["agreed"]
    assert "what leaves this site" in consent["text"]
    assert "every site can read" in consent["summary"]
    [reader] = summarize_audit(study.site_dir(0))["agreed"]
    assert "c.jsonl" in reader["summary"] and "c.jsonl" not in consent["summary"]
    assert "Training started from base." in str(report_run(study.run_dir))
