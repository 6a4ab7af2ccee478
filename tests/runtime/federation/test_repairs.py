"""Served runs keep their saved steps through the repairs that people make."""

import math
import shutil
import signal
from functools import partial

import pytest

from diamond.runtime.base.storage.event_log import iter_events
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.failures import RunInterruptedError, SetupError
from diamond.runtime.federation.coordinator.save_policy import SavePolicy
from diamond.runtime.federation.network.errors import RefusedError
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.state.record import read_record
from tests.helpers.islands import fp64 as fp64
from tests.helpers.studies import PATIENCE, Consortium, KilledError, kill, write_scheme
from tests.runtime.federation.stages.test_lost_disks import LORA, Group
from tests.runtime.federation.test_rebuilding import lose_coordinator

# The worst loss counts as the best, so that the best step is an early one.
KEEP = "evaluate = 2; keep = best(better = higher)"


def back_up(folder, *left_out):
    ignore = shutil.ignore_patterns("*.lock", "presence*", *left_out)
    shutil.copytree(folder, folder.with_name("backup"), ignore=ignore)


def restore(folder):
    shutil.rmtree(folder, ignore_errors=True)
    folder.with_name("backup").rename(folder)


def find_last_start(study):
    return [x["step"] for x in iter_events(study.run_dir, ["begun"])][-1]


@pytest.mark.filterwarnings("ignore:D153")
@pytest.mark.parametrize(
    "is_masked", [False, pytest.param(True, marks=pytest.mark.slow)]
)
def test_replicas_outlive_an_old_backup(tmp_path, monkeypatch, is_masked):
    clauses = "consistency = local(every = 2)"
    clauses += "; centralization = allreduce(masked = true)" * is_masked
    train = f"checkpoint = 2; archive = 6; {KEEP}"
    text = write_scheme(clauses, train=train, sites=2 + is_masked)
    study = Consortium(tmp_path, text, monkeypatch)
    study.coordinator.at[2] = partial(back_up, study.run_dir)
    study.coordinator.at[14] = kill
    futures = study.start_sites()
    with pytest.raises(KilledError):
        study.serve()
    restore(study.run_dir)
    result = study.serve()
    assert {x.result(PATIENCE).best_step for x in futures} == {result.best_step} == {2}
    # The sites have saved step 12 after the last news of the record.
    assert find_last_start(study) == 12
    assert {6, 12} <= {*RunDirectory(study.site_dir(0)).list_saved_steps()}
    if not is_masked:
        study.assert_equal_to_simulation(result)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")
def test_two_failed_saves_leave_masked_sites_a_common_step(tmp_path, monkeypatch):
    def save_or_fail(store, state, *arguments, **options):
        if "site1" in store.checkpoints.directory.parts and int(state.step) in failing:
            failing.remove(int(state.step))
            kill()
        save(store, state, *arguments, **options)

    def is_due(timer, step, *_, **__):
        # A timed save falls on another step when it is repeated.
        num_starts = len(read_record(study.run_dir).starts)
        return step in (2, 2 + 2 * num_starts)

    clauses = (
        "consistency = local(every = 2); centralization = allreduce(masked = true)"
    )
    study = Consortium(tmp_path, write_scheme(clauses, sites=3), monkeypatch)
    failing = {4, 6}
    save = ModelStore.save
    monkeypatch.setattr(ModelStore, "save", save_or_fail)
    monkeypatch.setattr(SavePolicy, "_is_timed", is_due)
    note = study.coordinator.note
    study.coordinator.note = lambda x: pytest.fail(x) if "to bring" in x else note(x)
    study.train()
    assert [x["step"] for x in iter_events(study.run_dir, ["begun"])] == [0, 2, 2]


@pytest.mark.usefixtures("fp64")
def test_stages_outlive_an_old_backup_and_a_misplaced_folder(tmp_path, monkeypatch):
    def join_and_misplace():
        with pytest.raises(KilledError):
            group.join(1)
        (checkpoints := group.site_dir(1) / "checkpoints").rename(tmp_path / "aside")
        with pytest.raises(RefusedError, match=r"of step \d+: .*a new invitation"):
            group.join(1)
        shutil.rmtree(checkpoints)
        (tmp_path / "aside").rename(checkpoints)
        return group.join(1)

    group = Group(tmp_path, monkeypatch, train=f"{LORA}; archive = 4", steps=15)
    group.after_copy(0, 2)
    group.coordinator.at[5] = partial(back_up, group.run_dir)
    group.sites[1].at[13] = kill
    futures = [*group.start_sites(sites=[0]), group.start(join_and_misplace)]
    group.stop_at(9, copy_every=math.inf)
    stopped_at = max(RunDirectory(group.site_dir(0)).list_saved_steps())
    restore(group.run_dir)
    group.serve(copy_every=math.inf)
    assert [x.result(PATIENCE).steps for x in futures] == [15, 15]
    assert group.list_starts() == [0, stopped_at, 12]
    group.assert_equal_to_launch(group.text)


@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(
    ("lost", "left_out"),
    [([0, 1], []), pytest.param([0], ["memo.json"], marks=pytest.mark.slow)],
    ids=["all disks", "format 4"],
)
def test_a_run_goes_on_from_a_fetched_copy(tmp_path, monkeypatch, lost, left_out):
    group = Group(tmp_path, monkeypatch, train=LORA, steps=9)
    group.after_copy(0, 2)
    group.coordinator.at[5] = partial(back_up, group.run_dir, "sites", *left_out)
    group.coordinator.at[7] = kill
    lose_coordinator(group, monkeypatch, copy_every=math.inf)
    for site in lost:
        shutil.rmtree(group.site_dir(site))
    restore(group.run_dir)
    with pytest.raises(SetupError, match="add --rebuild"):
        group.serve()

    def stop_when_asked(text):
        note(text)
        if "--give-up 3-" in text:
            signal.raise_signal(signal.SIGINT)

    futures, note = group.start_sites(), group.coordinator.note
    with monkeypatch.context() as patch, pytest.raises(RunInterruptedError):
        patch.setattr(group.coordinator, "note", stop_when_asked)
        group.serve(rebuilds=True)
    group.serve(rebuilds=True, may_change=True)
    assert [x.result(PATIENCE).steps for x in futures] == [9, 9]
    assert find_last_start(group) == 2
    group.assert_equal_to_launch(group.text)
