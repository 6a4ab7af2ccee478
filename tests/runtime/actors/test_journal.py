"""The metrics that the launcher derives from events."""

import contextlib
import io
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.journal import (
    Journal,
    read_events,
)
from diamond.runtime.actors.loss_window import LOG_INTERVAL_STEPS
from diamond.runtime.base.console.progress import NoProgress, ProgressLines
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.cli.commands.status import status
from diamond.runtime.core.training.metrics import read_records
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.tools.monitoring.status import read_status
from tests.helpers import stages
from tests.helpers.islands import write_scheme


def test_throughput_needs_no_batch_setting_in_the_scheme(tmp_path, monkeypatch):
    clock = SimpleNamespace(time=lambda: 0.0, monotonic=lambda: 100.0)
    monkeypatch.setattr("diamond.runtime.actors.journal.time", clock)
    monkeypatch.setattr("diamond.runtime.actors.loss_window.time", clock)
    scheme, _ = load_text(write_scheme("consistency = synchronous"))
    run = RunDirectory(tmp_path)
    losses = [[1.0] * LOG_INTERVAL_STEPS] * 4
    with Journal(
        run, replace(scheme, data=None), 32, NoProgress(), rate_at=float
    ) as journal:
        clock.monotonic = lambda: 104.0
        journal.log_event("met", step=LOG_INTERVAL_STEPS, losses=losses)
    # Four members share each of 10 batches of 32 examples, in 4 seconds.
    assert json.loads(run.metrics.read_text())["examples_per_second"] == 80
    assert read_records(run.metrics)[0]["learning_rate"] == LOG_INTERVAL_STEPS - 1


@pytest.fixture
def scheme():
    return load_text(write_scheme("consistency = synchronous"))[0]


def test_the_start_is_an_activity_until_training_begins(scheme, tmp_path):
    shown = []

    class Progress(NoProgress):
        @contextlib.contextmanager
        def show_activity(self, activity):
            shown.append(activity)
            yield
            shown.append("over")

    with Journal(RunDirectory(tmp_path), scheme, 32, Progress()) as journal:
        journal.show_until_begun("compiling")
        journal.log_event("running", member=0, host="here", pid=1)
        assert shown == ["compiling"]
        journal.log_event("begun", step=0, steps=16, places=[0])
        assert shown == ["compiling", "over"]


def test_a_backup_by_hard_links_stays_as_it_was(scheme, tmp_path):
    log, backup = tmp_path / "events.jsonl", tmp_path / "backup"
    before = '{"time": "2026-01-01 10:00:00 +0000", "event": "hosts"}\n{"event": "to'
    log.write_text(before)
    backup.hardlink_to(log)
    run = RunDirectory(tmp_path)
    with Journal(run, scheme, 32, NoProgress()) as journal:
        journal.log_event("saved", step=4)
    assert backup.read_text() == before
    # The line that a crash has torn does not swallow the next one.
    assert [event["event"] for event in read_events(run)] == ["hosts", "saved"]


@pytest.mark.parametrize(("start", "kept"), [(8, [4, 8]), (4, [4])])
def test_metrics_resume_where_training_does(scheme, tmp_path, start, kept):
    run = RunDirectory(tmp_path)
    records = [{"step": step, "loss": 1.0} for step in (4, 8, 12)]
    run.metrics.write_text("".join(json.dumps(record) + "\n" for record in records))
    with Journal(run, scheme, 32, NoProgress(), resume_step=8) as journal:
        journal.log_event("begun", step=start, steps=16, places=[0])
    assert [record["step"] for record in read_records(run.metrics)] == kept


def test_status_shows_members_and_what_they_have_saved(scheme, tmp_path):
    folder = tmp_path / "run"

    def show(*options):
        return CliRunner().invoke(status, [str(folder), *options]).stdout

    with (
        open_run(folder, "study") as run,
        Journal(run, scheme, 32, NoProgress()) as journal,
    ):
        journal.log_event("started")
        journal.log_event("begun", step=0, steps=16, places=[0, 1, 2])
        journal.log_event("lost", step=2, place=0)
        journal.log_event("joined", step=4, place=0)
        journal.log_event("saved", step=4)
        journal.log_event("lost", step=6, place=1)
        assert show().endswith(
            "2 of 4 workers are present; 1 was lost at step 6; 3 is awaited\n"
        )
        [shown] = json.loads(show("--format", "json"))
    assert shown["checkpoint"] == 4
    assert [tuple(member.values()) for member in shown["members"]] == [
        (0, "present", 4, 1, None),
        (1, "lost", 6, 1, None),
        (2, "present", 0, 0, None),
        (3, "awaited", None, 0, None),
    ]
    with Journal(run, scheme, 32, NoProgress()) as journal:
        journal.log_event("started")
    [shown] = json.loads(show("--format", "json"))
    assert shown["checkpoint"] == 4
    assert {member["state"] for member in shown["members"]} == {"awaited"}


def test_status_has_the_step_that_is_not_yet_among_the_metrics(scheme, tmp_path):
    with (
        open_run(tmp_path, "study") as run,
        Journal(run, scheme, 32, NoProgress()) as journal,
    ):
        for event, step in (("begun", 0), ("met", 3), ("begun", 2), ("met", 4)):
            begun = {"steps": 16, "places": [0, 1, 2, 3]}
            fields = begun if event == "begun" else {"losses": [[1.0]] * 4}
            journal.log_event(event, step=step, **fields)
            assert read_status(tmp_path).step == step
        journal.log_event("started")  # The steps since the checkpoint are lost.
        assert read_status(tmp_path).step == 2


def test_a_pipeline_shows_each_loss_until_there_is_a_mean(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "diamond.runtime.base.console.progress.LINE_INTERVAL_SECONDS", 0
    )
    hosted = find_hosted_pipeline(load_text(stages.write_scheme(tmp_path))[0])
    run, progress = RunDirectory(tmp_path), ProgressLines(shown := io.StringIO())
    with Journal(run, hosted.join_stages(), 8, progress, hosted=hosted) as journal:
        journal.log_event("begun", step=4, steps=200, places=[0, 1])
        for step in range(5, 16):
            journal.log_event("met", step=step, losses=[[step / 10]])
    lines = shown.getvalue().splitlines()
    assert lines[:2] == ["step 5: loss 0.5  2% done", "step 6: loss 0.6  3% done"]
    assert lines[-1].startswith("step 15: mean loss 0.95")


def test_a_short_run_of_replicas_shows_the_last_loss_of_each_round(tmp_path):
    scheme, _ = load_text("mesh { site = 2 }; replicas over site { }")
    progress = ProgressLines(shown := io.StringIO())
    with Journal(RunDirectory(tmp_path), scheme, 8, progress) as journal:
        journal.log_event("begun", step=0, steps=8, places=[0, 1])
        journal.log_event("met", step=2, losses=[[9.0, 1.0], [9.0, 2.0]])
    assert shown.getvalue().startswith("step 2: loss 1.5  25% done\n")


def test_a_pipeline_logs_its_start_apart_without_timing_it(tmp_path, monkeypatch):
    clock = SimpleNamespace(time=lambda: 0.0, monotonic=lambda: 0.0)
    monkeypatch.setattr("diamond.runtime.actors.journal.time", clock)
    monkeypatch.setattr("diamond.runtime.actors.loss_window.time", clock)
    hosted = find_hosted_pipeline(load_text(stages.write_scheme(tmp_path))[0])
    run, progress = RunDirectory(tmp_path), ProgressLines(shown := io.StringIO())
    with Journal(run, hosted.join_stages(), 8, progress, hosted=hosted) as journal:
        journal.log_event("begun", step=0, steps=1, places=[0, 1])
        clock.monotonic = lambda: 100.0
        journal.log_event("measured", step=0, metrics={"loss": 6.5})
        clock.monotonic = lambda: 102.0
        journal.log_event("met", step=1, losses=[[1.0]])
    assert shown.getvalue().startswith("step 0: held")
    start, record = read_records(run.metrics)
    assert start["initial_evaluation"] == {"loss": 6.5}
    assert not journal.metrics_log.evaluations
    assert (record["examples_per_second"], journal.steps_per_second) == (4, 0.5)


def test_the_steps_before_a_stop_are_logged(scheme, tmp_path):
    run = RunDirectory(tmp_path)
    with Journal(run, scheme, 32, NoProgress()) as journal:
        journal.log_event("met", step=1, losses=[[2.0]] * 4)
        journal.log_event("ended", member=0)
    assert [(x["step"], x["loss"]) for x in read_records(run.metrics)] == [(1, 2.0)]
