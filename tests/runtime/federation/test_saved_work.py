"""The rule by which saved steps may be given up, on records without any training."""

import copy
import json
from copy import replace
from unittest import mock

import pytest

from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.storage.sites import RECORD_FILE
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.metrics import MetricsLog
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.federation.coordinator.rebuild import Answers, catch_up
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import DAMAGED, Inventory, Offer
from diamond.runtime.federation.network import certificates
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.network.invitation import read_invitation
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.record import (
    DamagedFileError,
    FormerSettings,
    Record,
    read_record,
)
from diamond.runtime.federation.state.record_backup import BackupSource
from diamond.runtime.federation.state.saved_work import (
    BehindError,
    Loss,
    SavedWork,
    is_coordinator_behind,
)
from diamond.runtime.federation.state.timeline import MAX_STARTS

STAGES = [[0], [1]]
ANY_LOSS = mock.Mock(covers=lambda *_, **__: True)
LOST = StepRange(6, 35)


def train(record, history, *steps):
    """Returns a later version of a record. Another history means another start."""
    record = copy.deepcopy(record)
    if history != record.history:
        record.add_start(history)
    for step in steps:
        record.add_saved(step, history, best_step=None, archive_every=20)
    return record


BACKUP = train(Record("run", "text", {"summary": [{}, None]}), "a", 5)
LATEST = train(BACKUP, "a", 10, 15, 20, 25, 30, 35)


class Coordinator:
    def __init__(self, folder):
        self.run = RunDirectory(folder)
        self.authority = Authority.create(
            folder, name="a", num_sites=2, address="a.example:7"
        )

    def open(self, record, *given_up, may_change=False, **options):
        accepted = AcceptedLosses(self.run.path, given_up, may_change=may_change)
        return SavedWork(
            record, self.authority, accepted=accepted, note=print, **options
        )

    def tell(self, record, evaluations=None, **changed):
        """Returns what site 0 has, once it has been told of a record."""
        controller = RunController(TrainingSchedule(99), evaluations)
        sign = self.authority.sign_backup
        source = BackupSource(record, controller, 2, self.run.path, sign)
        backup = json.loads(json.dumps(source.tell(0, record.history, {})))
        return Inventory("run", 0, record.saved, backup | changed)

    def invite_anew(self, site, gives_up=LOST, address=None):
        invitation = self.authority.invite(site, address, gives_up=gives_up)
        self.enroll(read_invitation(invitation))

    def enroll(self, invited):
        key = certificates.generate_key()
        request = certificates.sign("new", key.public_key(), "any", key)
        self.authority.enroll(invited.secret, request)


@pytest.fixture
def coordinator(tmp_path):
    return Coordinator(tmp_path)


def is_behind(record, inventory):
    offer = Offer(
        record.scheme,
        record.run,
        revision=record.revision,
        starts=record.starts,
        saved_step=record.saved_step,
        plugins={},
    )
    return is_coordinator_behind(offer, inventory)


def test_a_site_that_was_away_is_not_ahead_of_a_run_that_has_gone_back(coordinator):
    record = train(LATEST, "b", 6)
    assert not is_behind(record, coordinator.tell(LATEST))
    for number in range(MAX_STARTS + 1):
        record.add_start(str(number))
        assert record.timeline.includes(LATEST.timeline)


def test_a_coordinator_catches_up_and_forgets_undone_evaluations(coordinator):
    run = coordinator.run
    replace(BACKUP, marks={"1": "own"}, result={}, has_model=True).write(run.path)
    with MetricsLog(run.metrics, 0) as log:
        log.write_evaluation(2, {"loss": 0.5})
        log.write_evaluation(4, {"loss": 0.125})
    evaluations = {2: {"loss": 0.5}, 4: {"loss": 0.75}, 30: {"loss": 0.25}}
    inventory = coordinator.tell(LATEST, evaluations)
    assert is_behind(BACKUP, inventory)
    with pytest.raises(BehindError) as caught:
        coordinator.open(BACKUP, LOST).review(0, inventory)
    assert catch_up(caught.value.backup, run, print)
    assert read_record(run.path) == replace(LATEST, marks={"1": "own"})
    with MetricsLog(run.metrics, 35) as log:
        assert log.evaluations == evaluations


@pytest.mark.parametrize(
    ("record", "changed"),
    [
        (train(BACKUP, "b", 6), {}),
        (train(BACKUP, "b", *range(40, 60)), {}),
        (BACKUP, {"left_out": [7]}),
        (BACKUP, {"signature": "é"}),
        (BACKUP, {"revision": 0, "starts": [], "signature": ""}),
        (BACKUP, {"saved": None}),
    ],
    ids=["diverged", "overtaken", "altered", "odd", "format 4", "damaged"],
)
def test_a_site_keeps_steps_that_cannot_be_taken(coordinator, record, changed):
    inventory = coordinator.tell(LATEST, **changed)
    assert is_behind(record, inventory)
    # Even after the loss was shown, `--change` may be meant for another learning rate.
    for may_change in (False, True):
        with pytest.raises(ValueError, match=r"--rebuild.*-up \d+-35.*new invitation"):
            coordinator.open(record, may_change=may_change).review(0, inventory)
    coordinator.open(record, LOST).review(0, inventory)


def test_a_rebuild_goes_by_revisions_and_not_by_the_clock(coordinator):
    answers = Answers(2, None, str, AcceptedLosses(coordinator.run.path))
    later = train(LATEST, "b", 40)
    stale = coordinator.tell(LATEST, time=9e9)
    answers.add(0, replace(stale, saved=later.saved))
    answers.add(1, coordinator.tell(later, time=0.0))
    assert answers.write_record(coordinator.run) == 40


def test_a_rebuild_knows_the_archived_steps(coordinator):
    def rebuild(*held):
        answers = Answers(2, None, str, ANY_LOSS, archive_every=20)
        for site, steps in enumerate(held):
            saved = [CheckpointId(step, "a") for step in steps]
            answers.add(site, replace(coordinator.tell(LATEST), saved=saved))
        answers.write_record(coordinator.run)
        record = read_record(coordinator.run.path)
        return record.saved_step, [step for step, _ in record.archived]

    assert rebuild([20, 30, 35], [20, 25]) == (20, [20])
    assert rebuild([20, 35, 40], [20, 35, 40]) == (40, [20, 40])


def test_a_backup_does_not_revive_an_invitation(coordinator):
    coordinator.invite_anew(1)
    with pytest.raises(BehindError):
        coordinator.open(BACKUP).review(0, coordinator.tell(LATEST))
    held = {0: LATEST.saved, 1: []}
    assert coordinator.open(LATEST).find_unaccepted_loss(0, held, STAGES)


def test_an_invitation_accepts_one_loss_of_its_own_site(coordinator):
    saved_work = coordinator.open(LATEST)
    held = {0: LATEST.archived + LATEST.saved, 1: []}
    coordinator.invite_anew(0)
    assert saved_work.find_unaccepted_loss(5, held, STAGES) == Loss(35, [1], LOST)
    coordinator.invite_anew(1)
    assert saved_work.find_unaccepted_loss(5, held, STAGES) is None
    assert saved_work.find_unaccepted_loss(5, held, STAGES, counts_invitations=False)
    # A replica that is away may still have the step.
    assert saved_work.find_unaccepted_loss(5, {1: []}, [[0, 1]]) == Loss(35, [0], LOST)
    saved_work.note_ready(1, LATEST.saved)
    assert saved_work.find_unaccepted_loss(5, held, STAGES) == Loss(35, [1], LOST)


@pytest.mark.parametrize(
    "invite",
    [
        lambda coordinator: coordinator.invite_anew(1, gives_up=None),
        lambda coordinator: coordinator.invite_anew(1, StepRange(6, 30)),
        lambda coordinator: coordinator.invite_anew(1, StepRange(11, 35)),
        lambda coordinator: coordinator.invite_anew(1, address="b.example:7"),
        lambda coordinator: (
            coordinator.authority.revoke(1),
            coordinator.enroll(coordinator.authority.offer(1, expires=2**40)),
        ),
    ],
    ids=["nothing shown", "saved since", "copy lost since", "moved", "made by serve"],
)
def test_an_invitation_accepts_only_what_was_shown(coordinator, invite):
    coordinator.invite_anew(1)
    invite(coordinator)
    held = {0: LATEST.archived + LATEST.saved, 1: []}
    assert coordinator.open(LATEST).find_unaccepted_loss(5, held, STAGES)


def test_change_accepts_only_a_shown_loss_and_nothing_beside_it(coordinator):
    held = {0: LATEST.archived + LATEST.saved, 1: []}

    def serve(record, may_change):
        saved_work = coordinator.open(record, may_change=may_change)
        loss = saved_work.find_unaccepted_loss(5, held, STAGES)
        return loss and saved_work.advise(loss)

    for may_change in (True, True, False):
        assert "`serve --give-up 6-35`" in serve(LATEST, may_change)
    assert serve(LATEST, may_change=True) is None
    assert "6-36" in serve(train(LATEST, "a", 36), may_change=True)
    accepted = AcceptedLosses(coordinator.run.path, may_change=True)
    accepted.note_other_change()
    assert not accepted.covers(LOST)


def test_a_step_that_was_only_ordered_is_shown_too(coordinator):
    held = {0: LATEST.archived + LATEST.saved, 1: []}
    saved_work = coordinator.open(replace(LATEST, ordered_step=40), LOST)
    assert saved_work.find_unaccepted_loss(5, held, STAGES).steps == StepRange(6, 40)


def test_a_command_accepts_no_loss_of_later_steps(coordinator):
    saved_work = coordinator.open(LATEST, LOST)
    held = {0: LATEST.saved, 1: []}
    coordinator.invite_anew(1)
    assert saved_work.find_unaccepted_loss(5, {0: [], 1: LATEST.saved}, STAGES) is None
    saved_work.note_checkpoint([0, 1])
    assert saved_work.find_unaccepted_loss(5, held, STAGES) == Loss(35, [1], LOST)


def test_damage_excuses_only_the_damaged_steps(coordinator):
    damaged = [CheckpointId(step, DAMAGED) for step, _ in LATEST.saved]
    held = {0: LATEST.archived + LATEST.saved, 1: damaged}
    saved_work = coordinator.open(LATEST)
    assert saved_work.find_unaccepted_loss(20, held, STAGES) is None
    assert saved_work.find_unaccepted_loss(5, held, STAGES) == Loss(20, [1], LOST)


def test_only_the_last_start_can_have_unrecorded_steps():
    found = [CheckpointId(35, "a"), CheckpointId(40, "a"), CheckpointId(45, "z")]
    assert LATEST.list_unrecorded(found) == [CheckpointId(40, "a")]
    assert not train(LATEST, "b").list_unrecorded(found)


def test_a_record_is_stored_as_lists_and_read_as_checkpoints(coordinator):
    run_dir = coordinator.run.path
    record = replace(
        LATEST, origin=CheckpointId(5, "a"), former=[FormerSettings(5, {})]
    )
    record.write(run_dir)
    assert read_record(run_dir) == record
    stored = json.loads((run_dir / RECORD_FILE).read_text())
    assert stored["archived"] == [[20, "a"]]
    (run_dir / RECORD_FILE).write_text(json.dumps(stored | {"saved": [["35", "a"]]}))
    with pytest.raises(DamagedFileError, match="serve with --rebuild"):
        read_record(run_dir)
