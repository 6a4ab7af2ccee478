"""The best step of a served run outlives any one disk, or its loss is reported."""

import contextlib
import shutil
import threading
from unittest import mock

import pytest

from diamond.dsl.vocabulary.evaluation import Best
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.federation.coordinator.best_step import BestStepWatch
from diamond.runtime.federation.copies import transfers
from diamond.runtime.federation.copies.site_link import CopyLink
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.state.record import Record
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.islands import fp64 as fp64
from tests.helpers.studies import PATIENCE, Consortium, kill, write_scheme
from tests.runtime.federation.stages.test_lost_disks import LORA, Group

pytestmark = pytest.mark.usefixtures("fp64")
# The worst loss counts as the best, so that the result is the first evaluated step.
KEEP = "evaluate = 2; keep = best(better = higher)"
TRAIN = f"{LORA}; {KEEP}"


def open_watch(folder, recorded_steps):
    """Returns the watch of two teams whose best step is 2, and its notes."""
    notes = []
    record = Record(saved=[CheckpointId(step, "a") for step in recorded_steps])
    gateway = mock.Mock(record=record, run_dir=folder, note=notes.append)
    gateway.server.list_sites.return_value = {0, 1, 2, 3}
    controller = RunController(
        TrainingSchedule(10, keep=Best()),
        evaluations={step: {"loss": float(step)} for step in (0, 2, 4, 6)},
        saved_steps=recorded_steps,
    )
    return BestStepWatch(
        mock.Mock(num_stages=2, grid=SiteGrid(num_replicas=2, num_stages=2)),
        gateway,
        controller,
    ), notes


@pytest.mark.parametrize(
    ("emptied", "supplied", "is_lost"),
    [([0, 3], [], False), ([1, 3], [], True), ([1, 3], [3], False)],
)
def test_a_step_is_lost_once_all_sites_of_a_stage_lack_it(
    emptied, supplied, is_lost, tmp_path
):
    watch, notes = open_watch(tmp_path, [2, 6])
    for site in emptied:
        watch.note_ready(SiteConnection(site, site, saved=[CheckpointId(6, "a")]))
    for site in supplied:
        watch.note_saved(site, 2)
    watch.check()
    watch.check()
    assert len(notes) == is_lost
    assert watch.list_remaining_steps() == ([6] if is_lost else [2, 6])
    assert watch.find_checkpoint() == CheckpointId(
        2, "a"
    )  # The other stage is not given up.


@pytest.mark.parametrize("copied_step", [2, 4])
def test_a_record_without_the_best_step_falls_back_on_a_copy(copied_step, tmp_path):
    watch, notes = open_watch(tmp_path, [6])
    watch.recall_copies([CheckpointId(copied_step, "a"), CheckpointId(6, "a")])
    watch.check()
    assert watch.find_checkpoint() == CheckpointId(copied_step, "a")
    assert bool(notes) == (copied_step != 2)


class StoppedError(Exception):
    """Ends a site, which keeps its disk."""


def list_saved(group, site):
    return RunDirectory(group.site_dir(site)).list_saved_steps()


def lose_disk_at_step_6(group, site):
    group.after_copy(0, 2)
    group.after_copy(0, 4)
    group.after_copy(site, 6, kill)


def test_an_interrupted_replacement_gets_the_best_step(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, train=TRAIN, steps=10)
    add = CopyLink._add
    unbroken_steps = {2, 6}

    def add_and_break(link, piece):
        step = link._offer.step
        add(link, piece)
        if step in unbroken_steps:
            unbroken_steps.remove(step)
            raise StoppedError

    def join_again(site):
        while True:
            with contextlib.suppress(StoppedError):
                return Group.join(group, site)

    monkeypatch.setattr(CopyLink, "_add", add_and_break)
    monkeypatch.setattr(group, "join", join_again)
    monkeypatch.setattr(transfers, "_PIECE_BYTES", 1001)
    lose_disk_at_step_6(group, 1)
    assert group.train().best_step == 2
    assert list_saved(group, 0) == list_saved(group, 1) == (2, 8, 10)
    assert group.sites[1].count("are here already") == 2
    assert not group.sites[1].count("damaged")
    assert not group.coordinator.count("is lost")
    # The final model has come from the sites, and has taken the place of the copy.
    group.assert_equal_to_launch(group.text)


@pytest.mark.slow
def test_all_sites_get_the_best_step_after_a_new_cut(tmp_path, monkeypatch):
    group = Group(tmp_path, monkeypatch, 3, layers=3, train=TRAIN, steps=12)
    futures = group.start_sites(sites=[0, 1])
    group.stop_at(6)
    group.text = group.text.replace("stage = 2", "stage = 3")
    group.coordinator.notes.clear()
    futures += group.start_sites(sites=[2])
    group.serve()
    assert [x.result(PATIENCE).best_step for x in futures] == [2, 2, 2]
    assert group.coordinator.count("gets its stage of step 2 ") == 3
    assert all(2 in list_saved(group, site) for site in range(3))


def open_teams(folder, monkeypatch, rule, steps):
    group = Group(
        folder,
        monkeypatch,
        num_sites=4,
        steps=steps,
        train=TRAIN,
        mesh="site = 2; stage = 2",
        more=f"replicas over site {{ {rule} }}",
    )
    shutil.copy(folder / "words.txt", folder / "site2")
    return group


@pytest.mark.slow
def test_a_quorum_trains_on_while_the_best_step_is_fetched(tmp_path, monkeypatch):
    rule = "redundancy = quorum(members = 1, grace = 1 h)"
    group = open_teams(tmp_path, monkeypatch, rule, steps=20)
    has_trained_on = threading.Event()
    add = CopyLink._add

    def wait_and_add(link, piece):
        assert has_trained_on.wait(PATIENCE)
        add(link, piece)

    def let_it_arrive():
        has_trained_on.set()
        group.coordinator.wait_for("site 3 is ready", 2)

    monkeypatch.setattr(CopyLink, "_add", wait_and_add)
    lose_disk_at_step_6(group, 3)
    group.sites[0].at[9] = lambda: group.sites[3].wait_for("as it was at step 2")
    group.sites[0].at[14] = let_it_arrive
    assert group.train(num_hosts=4).best_step == 2
    assert group.list_starts() == [0]
    assert {2, 20} <= {*list_saved(group, 3)}


@pytest.mark.slow
def test_a_mean_with_another_replicas_stage_is_reported(tmp_path, monkeypatch):
    group = open_teams(tmp_path, monkeypatch, "consistency = local(every = 2)", steps=8)
    lose_disk_at_step_6(group, 3)
    assert group.train(num_hosts=4).best_step == 2
    assert group.coordinator.count("site 3 got its stage of step 2 from another") == 1


def assert_loss_is_reported(study, result):
    assert result.best_step == read_run(study.run_dir).step > 2
    assert study.coordinator.count("of step 2, the best so far, is lost") == 1
    assert "step 2 had the best" in study.coordinator.notes[-1]


@pytest.mark.slow
def test_a_stage_of_the_best_step_is_lost_with_its_copy(tmp_path, monkeypatch):
    def damage_and_kill():
        shutil.rmtree(group.run_dir / "checkpoints/step-00000002/state")
        kill()

    group = Group(tmp_path, monkeypatch, train=TRAIN, steps=10)
    lose_disk_at_step_6(group, 1)
    group.after_copy(1, 6, damage_and_kill)
    assert_loss_is_reported(group, group.train())
    assert 2 in list_saved(group, 0)
    assert read_run(group.run_dir).step == 4  # Only the coordinator still has this.


@pytest.mark.parametrize(
    "lost", [pytest.param([0], marks=pytest.mark.slow), [0, 1]], ids=["one", "all"]
)
def test_whole_replicas_lose_the_best_step(lost, tmp_path, monkeypatch):
    text = write_scheme("", train=f"checkpoint = 2; {KEEP}", steps=10)
    study = Consortium(tmp_path, text, monkeypatch)

    def lose_and_kill():
        for site in lost:
            shutil.rmtree(study.site_dir(site) / "checkpoints/step-00000002")
        kill()

    study.coordinator.at[8] = lose_and_kill
    result = study.train()
    if len(lost) == study.num_sites:
        assert_loss_is_reported(study, result)
    else:
        assert result.best_step == 2
        assert not study.coordinator.count("the best")
