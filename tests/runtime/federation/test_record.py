"""The record and its backups, at the boundaries of each decision that they make."""

from copy import replace

import pytest

from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.core.training.metrics import MetricsLog
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.coordinator.rebuild import (
    Answers,
    IncompleteError,
    catch_up,
)
from diamond.runtime.federation.copies.fetched import FetchedCopy
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import DAMAGED, Inventory
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.record import FormerSettings, Record, read_record
from diamond.runtime.federation.state.record_backup import parse_backup
from diamond.runtime.federation.state.saved_work import Loss
from tests.helpers.checkpoint_ids import parse_ids
from tests.runtime.federation.test_saved_work import (
    ANY_LOSS,
    BACKUP,
    LATEST,
    STAGES,
    is_behind,
    train,
)
from tests.runtime.federation.test_saved_work import coordinator as coordinator


def make_record():
    return Record(saved=parse_ids("2a 8a 9a"), archived=parse_ids("4a 8a"), history="a")


@pytest.mark.parametrize(
    ("step", "best", "saved", "archived"),
    [
        (10, 2, "2a 9a 10b", "4a 8a"),
        (10, 8, "8a 9a 10b", "4a 8a"),
        (10, 9, "9a 10b", "4a 8a"),
        (13, None, "9a 13b", "4a 8a 13b"),
        (9, None, "8a 9b", "4a 8a"),
        (8, None, "2a 8b", "4a 8b"),
        (3, None, "2a 3b", ""),
    ],
)
def test_a_checkpoint_replaces_the_old_and_the_undone(step, best, saved, archived):
    record = make_record()
    record.add_saved(step, "b", best_step=best, archive_every=4)
    assert (record.saved, record.archived) == (parse_ids(saved), parse_ids(archived))


@pytest.mark.parametrize(
    ("start", "left"),
    [("9b", "2a 4a 8a 9b"), ("8a", "2a 4a 8a"), ("4a", "2a 4a"), ("", "")],
)
def test_a_rollback_forgets_all_later_steps(start, left):
    record = make_record()
    record.go_back(max(parse_ids(start), default=None))
    assert record.list_checkpoints() == parse_ids(left)
    assert [record.find_history(x.step) for x in parse_ids(left)] == [
        x.history for x in parse_ids(left)
    ]


def test_each_step_keeps_its_settings_through_several_changes():
    former = [FormerSettings(2, {"rate": 1}), FormerSettings(5, {"rate": 2})]
    record = Record(meta={"rate": 3}, former=former)
    assert record.changed_step == 5
    assert [record.find_meta(x)["rate"] for x in (2, 3, 5, 6)] == [1, 2, 2, 3]
    record.add_saved(4, "b", best_step=None)
    assert [record.find_meta(x)["rate"] for x in (2, 3, 4)] == [1, 2, 3]


def test_a_new_start_of_the_run_leaves_nothing_that_was_trained():
    record = replace(
        make_record(),
        former=[FormerSettings(2, {})],
        left_out=[1],
        sizes=[[0, 4]],
        result={},
        origin=parse_ids("2a")[0],
        marks={"0": "x"},
        gathered={"scan": [[]]},
    )
    record.restart()
    assert record == Record(run=record.run, num_restarts=1)


def test_a_version_includes_exactly_those_that_have_led_to_it():
    # Each name lists the changes: a letter is a start, and a dot a checkpoint.
    versions = {"a": train(Record(), "a")}
    for name in ["a.", "a..", "a...", "a.b", "a.b.", "a.bc", "a.d", "a.d.", "a..e"]:
        parent = versions[name[:-1]]
        is_start = name[-1] != "."
        versions[name] = (
            train(parent, name[-1])
            if is_start
            else train(parent, parent.history, len(name))
        )
    for name, version in versions.items():
        included = [
            x for x in versions if version.timeline.includes(versions[x].timeline)
        ]
        assert included == [x for x in versions if name.startswith(x)]


@pytest.mark.parametrize(
    ("run", "restarts", "saved", "is_ahead"),
    [
        ("run", 0, "5a 10a", False),  # This one may have been under way.
        ("run", 0, "10a 15a", True),
        ("run", 1, "", True),
        ("other", 0, "10a 15a", False),
    ],
)
def test_a_site_without_a_backup_is_judged_by_its_steps(run, restarts, saved, is_ahead):
    assert is_behind(BACKUP, Inventory(run, restarts, parse_ids(saved), {})) == is_ahead


def test_only_a_sites_own_and_later_backup_replaces_the_record(coordinator):
    inventory = coordinator.tell(LATEST)
    with pytest.raises(ValueError, match="does not know"):
        coordinator.open(BACKUP).review(1, inventory)
    known = replace(inventory, saved=LATEST.list_checkpoints())
    coordinator.open(LATEST).review(0, known)
    assert not is_behind(LATEST, coordinator.tell(LATEST, revision=0, starts=[]))


@pytest.mark.parametrize(
    ("start", "held", "parts", "options", "loss"),
    [
        (35, ["", ""], STAGES, {}, None),
        (30, ["35a", "35b"], STAGES, {}, (35, [1])),
        (30, [None, ""], STAGES, {}, (35, [1])),  # This site can be told.
        (30, ["35a", ""], [[0, 1]], {}, None),
        (30, ["35a", ""], [[0, 1]], {"num_needed": 2}, (35, [1])),
        (20, ["", ""], [[0, 1]], {"ordered_step": 35}, (30, [0, 1])),
        (30, ["", ""], [[0, 1]], {"absentees": {"35": [0]}}, (35, [1])),
    ],
)
def test_the_newest_unaccepted_loss_is_named(
    start, held, parts, options, loss, coordinator
):
    held = {site: parse_ids(x) for site, x in enumerate(held) if x is not None}
    fields = dict(options)
    num_needed = fields.pop("num_needed", 1)
    saved_work = coordinator.open(replace(LATEST, **fields))
    found = saved_work.find_unaccepted_loss(start, held, parts, num_needed=num_needed)
    assert found == (loss and Loss(*loss, StepRange(start + 1, 35)))


# Site 0 holds another stage, or is a replica that was away when the step was saved.
@pytest.mark.parametrize(("parts", "other"), [(STAGES, ""), ([[0, 1]], "30a")])
def test_one_replaced_site_accepts_the_loss_of_a_whole_step(parts, other, coordinator):
    coordinator.invite_anew(1)
    saved_work = coordinator.open(replace(LATEST, absentees={"35": [0]}))
    saved_work.note_ready(1, LATEST.saved[:1])  # An older step shows no intact disk.
    saved_work.note_checkpoint([0])
    held = {0: parse_ids(other), 1: []}
    assert saved_work.find_unaccepted_loss(30, held, parts) is None


def test_a_replica_that_has_saved_a_step_is_awaited_with_older_ones(coordinator):
    coordinator.invite_anew(1)
    held = {0: parse_ids("30a"), 1: []}
    loss = coordinator.open(LATEST).find_unaccepted_loss(30, held, [[0, 1]])
    assert loss == Loss(35, [0], StepRange(31, 35))


@pytest.mark.parametrize(
    ("second", "num_needed", "loss"),
    [
        ([], 1, Loss(35, [0], StepRange(31, 35))),
        ([CheckpointId(35, DAMAGED)], 1, Loss(35, [0], StepRange(31, 35))),
        ([], 2, None),  # The right directory alone would be too little.
    ],
)
def test_a_replica_in_the_wrong_directory_may_have_what_another_lost(
    second, num_needed, loss, coordinator
):
    if not second:
        coordinator.invite_anew(1)
    saved_work = coordinator.open(LATEST)
    held = {0: [], 1: second}
    found = saved_work.find_unaccepted_loss(30, held, [[0, 1]], num_needed=num_needed)
    assert found == loss
    coordinator.invite_anew(0)
    assert saved_work.find_unaccepted_loss(30, held, [[0, 1]]) is None


@pytest.mark.parametrize("num_restarts", [0, 1])
def test_catching_up_keeps_only_what_is_still_true(num_restarts, coordinator):
    def make_change(site, step):
        return {"site": site, "what": "is new", "step": step, "mark": None}

    run = coordinator.run
    replace(
        BACKUP,
        marks={"0": "old", "1": "old"},
        scans={"0": ["old"], "1": ["old"]},
        changes=[make_change(0, None), make_change(1, 2)],
    ).write(run.path)
    with MetricsLog(run.metrics, 0) as log:
        for step in (1, 2, 3, 4):
            log.write_evaluation(step, {"loss": 1.0})
    later = replace(
        LATEST,
        scheme="changed",
        num_restarts=num_restarts,
        marks={"0": "new"},
        scans={"0": ["new"]},
        changes=[make_change(0, 7)],
    )
    evaluations = {1: {"loss": 1.0}, 3: {"loss": 2.0}, 4: {"loss": 3.0}}
    inventory = coordinator.tell(later, evaluations, converged_step=35)
    assert not catch_up(parse_backup(inventory.memo), run, print)
    if not num_restarts:
        later.marks["1"] = "old"
        later.scans["1"] = ["old"]
        later.changes.insert(0, make_change(1, 2))
    assert read_record(run.path) == later
    with MetricsLog(run.metrics, 35) as log:
        assert (log.evaluations, log.converged_step) == (evaluations, 35)


@pytest.mark.parametrize(
    ("held", "copies", "saved"),
    [
        (["20a 40a 45a 50a"] * 2, "10a", "45a 50a"),
        (["45a 50a 55a", "45a 50a"], "", "45a 50a"),
        (["45a 50a", "50a"], "45a", "45a 50a"),
        (["20a 40a 50a", "20a 40a"], "", "40a"),
        (["20a 40a", "20a"], "10a 30a", "10a 20a 30a"),
        (["45a", "45a"], "10a 47a", "10a 45a 47a"),
        (["", ""], "50a 55a", "50a 55a"),
    ],
)
def test_a_rebuild_goes_on_from_the_newest_whole_step(held, copies, saved, coordinator):
    inventory = coordinator.tell(train(LATEST, "a", 40, 45, 50))
    fetched = FetchedCopy(
        copies=parse_ids(copies), meta={}, backup=parse_backup(inventory.memo)
    )
    answers = Answers(2, None, str, ANY_LOSS, fetched=fetched)
    for site, own in enumerate(held):
        answers.add(site, replace(inventory, saved=parse_ids(own)))
    step = answers.write_record(coordinator.run)
    record = read_record(coordinator.run.path)
    assert record.saved == parse_ids(saved)
    assert record.archived == [x for x in parse_ids("20a 40a") if x.step <= step]


def test_a_rebuild_takes_no_backup_of_another_run(coordinator):
    own = coordinator.tell(LATEST)
    foreign = coordinator.tell(replace(train(LATEST, "b", 99), run="other"))

    def rebuild(second, *, copied=own, max_sites=2):
        backup = parse_backup(copied.memo)
        fetched = FetchedCopy(copies=LATEST.saved, meta={}, backup=backup)
        accepted = AcceptedLosses(coordinator.run.path)
        answers = Answers(max_sites, None, str, accepted, fetched=fetched)
        answers.add(0, own)
        answers.add(1, coordinator.tell(train(LATEST, "b", 99)))  # It is replaced next.
        answers.add(1, second)
        return answers.write_record(coordinator.run)

    assert rebuild(replace(foreign, run="other", saved=[])) == 35
    assert rebuild(Inventory("", 0, [], {})) == 35
    with pytest.raises(IncompleteError, match="different runs"):
        rebuild(own, copied=foreign)
    with pytest.raises(SetupError, match="has 2 sites"):
        rebuild(own, max_sites=1)


@pytest.mark.parametrize(("rate", "belongs"), [("1", True), ("2", True), ("3", False)])
def test_a_copy_without_a_backup_is_known_by_its_settings(rate, belongs, coordinator):
    former = [FormerSettings(5, {"fields": {"rate": "1"}})]
    record = replace(LATEST, meta={"fields": {"rate": "2", "cut": "1"}}, former=former)
    fetched = FetchedCopy(copies=[], meta={"fields": {"rate": rate}}, backup=None)
    assert fetched.belongs_to(parse_backup(coordinator.tell(record).memo)) == belongs
