"""For whom the coordinator of a quorum waits, and whom it gives up or refuses."""

import math
from unittest import mock

import pytest

from diamond.dsl.vocabulary import Quorum
from diamond.runtime.actors.protocol import Repeat, Saved
from diamond.runtime.federation.coordinator.stages import transport
from diamond.runtime.federation.coordinator.stages.checkpoints import (
    EndedSave,
    PendingSave,
)
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from tests.helpers.checkpoint_ids import parse_ids
from tests.runtime.federation.stages.test_absences import GRACE, SAVED, Group

BEST = CheckpointId(1, "a")


@pytest.fixture
def group(monkeypatch):
    return Group(monkeypatch)


def restart(group, recorded, held):
    for site in range(4):
        group.told.setdefault(site)
        group.kill(site)
    group.transport._record.saved = parse_ids(recorded)
    for site, text in enumerate(held):
        group.join(site, parse_ids(text))
    group.wait(100)


@pytest.mark.parametrize(
    ("silent", "copies", "dropped"), [(1, [], []), (1, [SAVED], [1]), (0, [], [0])]
)
def test_a_silent_site_is_kept_if_nobody_else_has_its_stage(
    silent, copies, dropped, monkeypatch
):
    group = Group(monkeypatch, empty=[3])
    group.transport.copies.list_copies = lambda: copies
    group.set_absence([silent], GRACE + 1)
    group.wait(100)
    assert group.dropped == dropped


@pytest.mark.parametrize("grace", [1.0, 600.0])
def test_all_get_time_to_dial_after_the_coordinators_own_outage(grace, group):
    group.transport._spec.quorum = Quorum(1, grace)
    group.set_absence(range(4), 1000)
    group.wait(1000)
    group.set_absence([0, 1], 0)
    group.wait(max(grace, transport.REDIAL_SECONDS) - 1)
    assert not group.dropped
    group.wait(2)
    assert group.dropped == [2, 3]


def test_a_silent_site_that_does_not_train_is_dropped_at_once(group):
    group.kill(2)
    group.set_absence([3], 1)
    assert group.dropped == [3]


@pytest.mark.parametrize(("stalled", "goes_back"), [({0}, False), ({0, 1}, True)])
def test_all_go_back_only_if_no_training_stage_makes_progress(
    stalled, goes_back, group
):
    group.kill(2)
    gateway = group.transport._gateway
    gateway.server.is_stalled = lambda number, since, patience: (
        number in stalled and group.time > since + patience
    )
    group.time = 601
    gateway.drop_if_hung = mock.Mock()
    group.transport.receive(0)
    assert group.transport.is_training != goes_back
    # The site that hangs is then the one that does not answer.
    asked_at = {x.args[0].site: x.args[1] for x in gateway.drop_if_hung.call_args_list}
    expected = 601 if goes_back else math.inf
    assert asked_at == {0: expected, 1: expected, 3: math.inf}


@pytest.mark.parametrize(
    ("held", "absentees", "dropped"),
    [
        (["2a 4a", "2a", "2a", "2a"], [2, 3], [1]),
        (["2a 4a", "2a", "2a", "2a"], [], [1, 3]),
        (["2a"] * 4, [], [0, 2]),
    ],
)
def test_a_team_that_never_had_a_step_is_not_refused_for_it(
    held, absentees, dropped, group
):
    group.transport._record.absentees = {"4": absentees}
    restart(group, "2a 4a", held)
    assert group.dropped == dropped
    assert group.transport._record.saved_step == 4
    assert not group.told


def test_a_lost_stage_never_sends_the_others_back_to_step_0(group):
    restart(group, "2a", ["2a", "", "2a", ""])
    assert group.dropped == [3]
    assert group.transport._record.saved == [SAVED]
    assert not group.told


@pytest.mark.parametrize(("num_to_start", "told"), [(4, set()), (2, {0, 1})])
def test_only_the_first_start_awaits_all_teams(num_to_start, told, group):
    restart(group, "", [])
    group.transport._history = ""
    group.transport._gateway.num_to_start = num_to_start
    for site in (0, 1):
        group.join(site, [])
    group.wait(100)
    assert group.told.keys() == told


@pytest.mark.parametrize("arrives", [False, True])
def test_a_team_trains_on_while_a_newcomer_fetches_the_best_step(
    arrives, group, tmp_path
):
    stages = group.transport
    stages._gateway.run_dir = tmp_path
    stages._gateway.server.list_sites = lambda: {0, 1, 2, 3}
    stages._record.saved = [BEST, SAVED]
    stages.best.find_checkpoint = lambda: BEST
    stages.copies.supply = supply = mock.Mock(return_value=True)
    group.kill(3)
    notes = []
    stages._note = notes.append
    group.join(3)
    group.step(0, 0)
    assert group.told[0].instruction.group == (0,)
    assert not notes
    supply.assert_called_with(group.connections[3], BEST, is_needed=False)
    if arrives:
        group.connections[3].saved.append(BEST)
    supply.return_value = False
    group.wait()
    assert "is ready" in notes[-1]
    assert ("nobody can send" in notes[0]) != arrives


@pytest.mark.parametrize(("is_damaged", "recorded"), [(False, 3), (True, 2)])
def test_damage_voids_the_save_of_the_sound_team_too(is_damaged, recorded, group):
    group.wait(100)
    group.step(0, 1)
    for site in (0, 1):
        group.say(site, Saved(3))
    repeat = Repeat(3, is_state=False, is_damaged=is_damaged)
    group._events.append((group.connections[3], repeat))
    group.transport.receive(0)
    group.kill(3)
    assert group.transport._record.saved_step == recorded


def test_the_clock_orders_no_save_while_one_is_under_way(group):
    for is_first in (True, False):
        group.wait(100)
        group.step(0, 1)
        assert group.told[0].instruction.saves == is_first


def test_a_site_that_leaves_waits_only_for_a_quick_copy(group):
    group.transport.copies.complete = complete = mock.Mock()
    is_hurried = mock.Mock(return_value=False)
    group.transport.prepare_pause(is_hurried)
    [should_stop] = complete.call_args.args
    for seconds, has_signal in [(89, False), (89, True), (91, False)]:
        group.time = seconds
        is_hurried.return_value = has_signal
        assert should_stop() == (has_signal or seconds > 90)


def test_a_site_is_refused_once_all_sources_have_failed_twice(monkeypatch):
    group = Group(monkeypatch, empty=[3], members=2)
    group.transport.copies.supply = supply = mock.Mock(return_value=False)
    for _ in range(3):
        group.wait(100)
    assert (group.dropped, supply.call_count) == ([3], 2)


def test_a_save_without_a_whole_team_is_not_recorded(group):
    save = PendingSave(CheckpointId(3, "b"), is_restored=False, savers={0, 3})
    ended = iter([EndedSave(save, is_complete=False)])
    group.transport._checkpoints.pop_ended = lambda _: ended
    assert group.transport.receive(0) is None
    assert group.transport._record.saved == [SAVED]
