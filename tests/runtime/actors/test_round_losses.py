"""The round coordinator loses no more than it must, whichever member fails when."""

import pytest

from diamond.dsl.vocabulary import Train
from diamond.runtime.actors.coordination import STARTUP_GRACE_SECONDS
from diamond.runtime.actors.protocol import Ready
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.schedule import make_schedule


class Rounds:
    """Rounds of one step, in which a test speaks for each member.

    Attributes:
        told: The latest reply to each member.
    """

    def __init__(self, config, num_ready=None, num_steps=20):
        self.coordinator = RoundCoordinator(
            config,
            RunController(make_schedule(Train(steps=num_steps))),
            ends_round=lambda step: True,
            find_start=lambda: (0, 0),
            log_event=lambda event, **fields: None,
        )
        self.now = 0.0
        self.told = {}
        self.say(Ready(), *range(num_ready or config.num_ranks))

    def say(self, message, *members):
        for member in members:
            self.told.update(self.coordinator.receive(member, message, self.now))

    def wait(self, seconds):
        self.now += seconds
        self.told.update(self.coordinator.tick(self.now))

    def lose(self, member):
        self.told.update(self.coordinator.remove_member(member, self.now))

    def contribute(self, *members):
        for member in members:
            attempt = self.told[member].instruction.attempt
            self.say(protocol.encode_contributions([], attempt, is_last=True), member)

    def exchange(self, *members):
        """Waits out any others, and contributes until the results have come."""
        for _ in range(4):
            self.contribute(*(x for x in members if self.told[x].kind != "results"))
            self.wait(10)
        assert {self.told[x].kind for x in members} == {"results"}

    def train(self, *members):
        self.exchange(*members)
        self.say(protocol.Done([1.0]), *members)


@pytest.mark.parametrize(("older", "newer"), [(1, 2), (2, 1)])
def test_the_newest_state_leads_if_only_late_members_are_left(older, newer):
    rounds = Rounds(protocol.RoundConfig(3, quorum=1, grace_seconds=1.0))
    rounds.train(0, newer)
    missed = rounds.told[0].instruction.shard_ids
    rounds.train(0)
    rounds.lose(0)
    rounds.train(1, 2)
    assert rounds.told[newer].instruction.sends_state
    assert rounds.told[older].instruction.receives_state
    assert missed in [rounds.told[x].instruction.shard_ids for x in (1, 2)]


def test_all_go_back_if_only_a_late_member_has_the_result_of_an_exchange():
    rounds = Rounds(protocol.RoundConfig(2, quorum=1, grace_seconds=1.0))
    rounds.exchange(0)
    rounds.contribute(1)
    rounds.say(protocol.Done([1.0]), 0)
    rounds.exchange(0, 1)
    rounds.say(protocol.Done([1.0]), 1)
    rounds.lose(0)
    assert rounds.told[1] == protocol.Rollback()


def test_the_grace_begins_once_the_quorum_is_there():
    rounds = Rounds(protocol.RoundConfig(4, quorum=2, grace_seconds=5.0))
    for member in range(3):
        rounds.wait(1)
        rounds.contribute(member)
    assert rounds.coordinator.deadline == 2 + 5


def test_a_start_waits_for_the_absent_from_the_first_arrival_on():
    rounds = Rounds(protocol.RoundConfig(3, min_members=2), num_ready=1)
    rounds.wait(STARTUP_GRACE_SECONDS)  # One is too few, so the wait begins anew.
    rounds.wait(STARTUP_GRACE_SECONDS - 1)
    rounds.say(Ready(), 1)
    assert not rounds.told
    rounds.wait(1)
    assert rounds.told[0].instruction.group == (0, 1)


def test_a_newcomer_whose_sender_is_lost_gets_the_state_of_another():
    rounds = Rounds(protocol.RoundConfig(3))
    rounds.lose(2)
    rounds.say(Ready(), 3, 4)
    rounds.lose(3)
    rounds.train(0, 1)
    rounds.lose(0)
    rounds.train(1)
    rounds.say(protocol.ShareState([]), 1)
    assert rounds.told[4].kind == protocol.AdoptState.kind


def test_another_member_ends_the_run_if_the_first_is_lost():
    rounds = Rounds(protocol.RoundConfig(3), num_steps=1)
    rounds.train(0, 1, 2)
    rounds.told.clear()
    rounds.lose(1)
    assert not rounds.told
    rounds.lose(0)
    assert rounds.told[2].instruction.ends_run
