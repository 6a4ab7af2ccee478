"""The coordinator of two replicas under a quorum meets faults, with stubs as sites."""

import itertools
from collections import deque
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from diamond.dsl.vocabulary import Quorum
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.actors.protocol import End, Saved
from diamond.runtime.actors.rounds.protocol import Passed, Rollback, RoundConfig
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.federation.coordinator.stages import transport
from diamond.runtime.federation.coordinator.transport import TransportSettings
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import Leave, SiteDone, SiteReady
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.state.record import Record
from diamond.runtime.federation.state.record_backup import OWN_BACKUP_FILE
from diamond.runtime.federation.state.saved_work import SavedWork

SAVED, GRACE, STEPS = CheckpointId(2, "a"), 30.0, 6


class Group:
    """Four sites that resume from `SAVED`. A download never ends by itself."""

    def __init__(self, monkeypatch, empty=(), members=1):
        self.time, self.has_ended = 0.0, False
        self.connections, self.told, self.absences, self.dropped = {}, {}, {}, []
        self._events, self._connections = deque(), itertools.count()
        study = MagicMock(num_sites=4, num_replicas=2, num_stages=2, num_steps=STEPS)
        study.quorum = Quorum(members, GRACE)
        study.session.scheme.train = SimpleNamespace(
            archive=None, privacy=None, checkpoint=1000
        )
        study.make_round_config = lambda _: RoundConfig(
            2, members, num_stages=2, is_paced=True
        )
        study.ends_round = lambda step: step % 2 == 1
        study.is_evaluated = lambda *_: True
        study.grid = SiteGrid(num_replicas=2, num_stages=2)
        study.make_allowance().owes_activations = False
        gateway = MagicMock(record=Record(saved=[SAVED]), drop=self._drop)
        gateway.server = SimpleNamespace(
            get_absence=lambda connection: self.absences.get(connection, 0.0),
            list_sites=lambda: range(4),
            **dict.fromkeys(("hold", "count_queued", "is_stalled"), lambda *_: 0),
        )
        self.savers = set()
        accepted = MagicMock(covers=lambda steps: False, ask=str)
        authority = MagicMock(list_accepted_losses=dict, mark_saved=self.savers.update)
        gateway.saved_work = SavedWork(
            gateway.record, authority, accepted=accepted, note=print
        )
        gateway.drop_if_hung = lambda *_: None
        gateway.receive = lambda _: self._events.popleft() if self._events else None
        gateway.send = lambda guest, message: self.told.update({guest.site: message})
        collector = SimpleNamespace(
            list_copies=list,
            supply=lambda guest, entry: (
                (guest.site + 2) % 4 in self.connections or self.has_copy
            ),
            **dict.fromkeys(("tick", "receive", "discard_after"), lambda *_: False),
        )
        self.has_copy = False
        monkeypatch.setattr(transport, "CopyCollector", lambda *_, **__: collector)
        monkeypatch.setattr(transport.StageTransport, "now", lambda _: self.time)
        self.transport = transport.StageTransport(
            spec=study,
            gateway=gateway,
            controller=RunController(TrainingSchedule(STEPS)),
            backups=MagicMock(tell=lambda *_: None),
            settings=TransportSettings(min_sites=2, patience=600),
        )
        self.teams = self.transport.make_coordinator(lambda *_, **__: None)
        for site in range(4):
            self.join(site, [] if site in empty else [SAVED])

    def _drop(self, connection, reason):
        connection.dropped_for = reason
        self.dropped.append(connection.site)
        self._events.append((self.connections.pop(connection.site), reason))

    def wait(self, seconds=0.0):
        self.time += seconds
        for _ in range(12):
            member, content = self.transport.receive(0) or (0, None)
            replies = []
            if isinstance(content, str):
                replies = self.teams.remove_member(member, self.time)
            elif isinstance(content, End):
                self.has_ended = True
            elif content and not isinstance(content, Saved):
                replies = self.teams.receive(member, content, self.time)
            for reply in (*replies, *self.teams.tick(self.time)):
                self.transport.send(*reply)
            for site in [x for x in self.connections if self.told.get(x) == Rollback()]:
                del self.told[site]
                self._events.append((self.connections[site], SiteReady([], "", [], [])))

    def say(self, site, *messages):
        self._events.extend((self.connections[site], message) for message in messages)
        self.wait()

    def join(self, site, saved=(SAVED,)):
        self.connections[site] = SiteConnection(
            next(self._connections), site, saved=[*saved]
        )
        self.say(site, SiteReady([], "", [], []))

    def kill(self, site):
        del self.told[site]
        self._events.append((self.connections.pop(site), "was killed"))
        self.wait()

    def set_absence(self, sites, seconds):
        self.absences |= {self.connections[site].number: seconds for site in sites}
        self.wait()

    def step(self, *teams):
        for team in teams:
            self.say(2 * team + 1, Passed(), SiteDone(loss=1.0))
            self.say(2 * team, SiteDone(loss=None))


@pytest.mark.parametrize(("members", "dropped"), [(1, [3]), (2, [])])
def test_a_silent_site_is_dropped_only_if_the_others_can_go_on(
    members, dropped, monkeypatch
):
    group = Group(monkeypatch, members=members)
    group.wait(100)
    group.set_absence([3], GRACE - 1)
    assert not group.dropped
    group.set_absence([3], GRACE + 1)
    assert group.dropped == dropped


def test_a_site_is_not_refused_because_its_source_keeps_failing(monkeypatch):
    group = Group(monkeypatch, empty=[3])
    for _ in range(3):
        group.kill(1)
        group.join(1)
    assert not group.dropped


def test_a_newcomer_does_not_skip_the_steps_of_a_team_that_is_lost(monkeypatch):
    group = Group(monkeypatch, empty=[3])
    group.has_copy = True
    group.step(0)
    group.kill(0)
    group.connections[3].saved = [SAVED]
    group.wait(100)
    given = group.told[3].instruction
    assert (given.step, given.restores, given.catches_up) == (2, True, False)


def test_a_newcomer_has_saved_only_once_its_stage_has_arrived(monkeypatch):
    group = Group(monkeypatch, empty=[3])
    group.wait(100)
    group.step(0)
    for site in (0, 1):
        group.say(site, Saved(3))
    assert group.connections[1].saved[-1].step == 3
    assert {0, 1} <= group.savers and 3 not in group.savers
    group.connections[3].saved = [SAVED]
    group.wait()
    assert 3 in group.savers


@pytest.mark.parametrize(("lost", "is_repeated"), [(3, False), (1, True)])
def test_the_end_is_repeated_only_if_its_evaluator_is_lost(
    lost, is_repeated, monkeypatch
):
    group = Group(monkeypatch)
    group.step(*[0, 1] * 4)
    assert [group.told[x].instruction.evaluates for x in (1, 3)] == [True, False]
    for site in range(4):
        group.say(site, Saved(STEPS), *[End()] * (site != lost))
    group.kill(lost)
    assert group.has_ended != is_repeated


@pytest.mark.parametrize("members", [1, 2])
def test_a_stopped_site_has_all_save_unless_they_can_go_on(members, monkeypatch):
    group = Group(monkeypatch, members=members)
    group.say(0, Leave())
    if members == 1:
        assert group.transport.leaver is None and group.told.keys() == {2, 3}
        return
    assert group.transport.leaver == 0
    group.teams.stop()
    group.step(0, 1)
    last = [x.instruction for x in group.told.values()]
    assert [(x.step, x.saves, x.evaluates) for x in last] == [(3, True, False)] * 4


def test_the_clock_saves_despite_a_long_checkpoint_and_after_a_loss(monkeypatch):
    group = Group(monkeypatch)
    group.wait(100)
    group.step(0, 1)
    for site in range(3):
        assert group.told[site].instruction.saves
        group.say(site, Saved(3))
    group.kill(3)
    group.wait(100)
    group.step(0)
    assert group.told[0].instruction.saves


@pytest.mark.parametrize("has_backup", [False, True])
def test_the_own_backup_follows_a_record_that_has_no_step_left(
    has_backup, tmp_path, monkeypatch
):
    stages = Group(monkeypatch).transport
    stages._gateway.run_dir = tmp_path
    if has_backup:
        (tmp_path / OWN_BACKUP_FILE).touch()
    stages._backups.reset_mock()
    stages._record.restart()
    stages._save_record()
    assert stages._backups.write_own.called == has_backup
