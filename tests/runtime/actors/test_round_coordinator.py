"""The round coordinator, with stub members in simulated time."""

import heapq
import itertools
import random
from collections import Counter
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from diamond.compiler.actors.collectives import Contribution
from diamond.dsl.vocabulary import Train
from diamond.runtime.actors.ledger import ShardLedger
from diamond.runtime.actors.protocol import Ready
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.protocol import (
    AskForHost,
    Done,
    RoundConfig,
    ShareState,
    StageMessage,
    encode_contributions,
)
from diamond.runtime.actors.rounds.teams import Teams
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.schedule import make_schedule

LEG = 4
STEPS = 40


class Simulated:
    """A host, whose state is how often each lot has gone into it.

    Stage s counts s + 1 for a lot, so that arrays of different stages cannot be mixed
    up.
    """

    def __init__(self) -> None:
        self.agreed = np.zeros(4 * STEPS, int)
        self.own = np.zeros(4 * STEPS, int)  # since the last meeting
        self.instruction = self.generation = None


class Simulation:
    """Members that take a random time for a step, and die when they are told to."""

    def __init__(self, config, seed, paces=(), deaths=(), latency=0.001):
        self.latency, self.arrivals = latency, Counter()
        self.random = random.Random(seed)
        self.events = []
        controller = RunController(make_schedule(Train(steps=STEPS)))
        timing = lambda step: step % LEG == LEG - 1, lambda: (0, 0)
        self.coordinator = Teams(
            config,
            partial(RoundCoordinator, config, controller, *timing),
            lambda event, **fields: self.events.append({"event": event, **fields}),
        )
        self.size, self.hosts, self.num_messages = config.num_stages, {}, 0
        self.states = {}  # with which the stages of a team have begun a round
        self.paces, self.deaths = dict(paces), list(deaths)
        self.queue, self.order_of_entry = [], itertools.count()
        self.members, self.now, self.numbers = {}, 0.0, itertools.count()
        self.result = None

    def later(self, seconds, action):
        entry = self.now + seconds, next(self.order_of_entry), action
        heapq.heappush(self.queue, entry)

    def start(self):
        number = next(self.numbers)
        self.members[number] = Simulated()
        first = AskForHost() if self.size > 1 else Ready()
        self.later(1.0, lambda: self.say(number, first))

    def get_weight(self, number):
        return 1 + self.hosts.get(number, 0) % self.size

    def sit(self, number):
        if number in self.members:
            self.members[number] = Simulated()
            self.say(number, Ready())

    def say(self, number, message):
        if number in self.members:
            self.reply(self.coordinator.receive(number, message, self.now))

    def reply(self, replies):
        for number, message in replies:
            # Any latency, but in order.
            latency = self.random.uniform(0.001, self.latency)
            self.arrivals[number] = max(self.arrivals[number], self.now) + latency
            seconds = self.arrivals[number] - self.now
            self.later(seconds, lambda n=number, said=message: self.hear(n, said))

    def hear(self, number, message):
        member = self.members.get(number)
        if member is None:
            return
        kind = message.kind
        if kind == "rollback":
            self.sit(number)
        elif kind == "assign":
            self.hosts[number] = message.host
            self.sit(number)
        elif kind == "post":
            # It is from a life of its sender that began together with this one.
            assert message.generation == member.generation
            assert message.text == member.life
            self.num_messages += 1
        elif kind == "state":
            member.agreed, member.own = message.arrays[0], np.zeros(4 * STEPS, int)
            self.train(number)
        elif kind == "results":
            member.agreed = member.agreed + message.arrays[0]
            member.own = np.zeros(4 * STEPS, int)
            self.finish(number)
        elif kind == "regroup":
            shard_ids = member.instruction.shard_ids
            member.instruction = replace(message.instruction, shard_ids=shard_ids)
            assert member.instruction.rank in member.instruction.group
            self.meet(number)
        else:
            if member.instruction is None:
                member.life = str(message.instruction.attempt)
            member.generation = message.generation
            self.go(number, message.instruction, *message.arrays)

    def go(self, number, instruction, mean=0):
        member = self.members[number]
        if instruction.ends_run:
            met = [event for event in self.events if event["event"] == "met"]
            num = len(met[-1]["places"]) - len(met[-1]["late"]) if met else 0
            self.result = (member.agreed + np.rint(mean * num)) / self.get_weight(
                number
            )
            return
        assert instruction.rank in instruction.group
        if instruction.sends_state:
            self.say(number, ShareState([member.agreed]))
        member.instruction = instruction
        if not instruction.receives_state:
            self.train(number)

    def train(self, number):
        member, weight = self.members[number], self.get_weight(number)
        instruction, state = member.instruction, member.agreed / weight
        # Every earlier round is in all stages of this team, or in none.
        key = instruction.attempt, instruction.rank
        assert (self.states.setdefault(key, state) == state).all()
        if weight < self.size:
            # The message may be under way for longer than any other message.
            host, about = self.hosts[number], (member.life, member.generation)
            message = StageMessage(host, (host + 1,), "activations", (), *about)
            self.later(self.random.uniform(0, 20), lambda: self.say(number, message))
        seconds = self.paces.get(instruction.rank, 1.0) * self.random.uniform(0.9, 1.1)

        def end():
            if (
                number in self.members
                and self.members[number].instruction is instruction
            ):
                self.members[number].own[list(instruction.shard_ids)] += weight
                meets = (
                    instruction.shard_ids
                    and (instruction.clock + len(instruction.shard_ids)) % LEG == 0
                )
                (self.meet if meets else self.finish)(number)

        self.later(seconds * len(instruction.shard_ids), end)

    def meet(self, number):
        member = self.members[number]
        parts = [Contribution("all-reduce", member.own)]
        attempt = member.instruction.attempt
        self.say(number, encode_contributions(parts, attempt, is_last=True))

    def finish(self, number):
        member = self.members[number]
        losses = [0.0] * len(member.instruction.shard_ids)
        # What is not exchanged yet is so in the report.
        own = [member.own.astype(float)] if member.instruction.sends_replica else []
        self.say(number, Done(losses, arrays=own))

    def run(self, num_members):
        """Returns how often each lot is in the last state, and the meetings."""
        for _ in range(num_members * self.size):
            self.start()
        for seconds, rank in self.deaths:
            self.later(seconds, lambda rank=rank: self.kill(rank))
        for _ in range(100_000):
            if self.result is not None:
                break
            due = self.queue[0][0] if self.queue else np.inf
            if self.coordinator.deadline <= due:
                self.now = max(self.now, self.coordinator.deadline)
                self.reply(self.coordinator.tick(self.now))
                continue
            assert self.queue, "nobody has anything to do, and the run has not ended"
            self.now, _, action = heapq.heappop(self.queue)
            action()
        assert self.result is not None
        met = [event for event in self.events if event["event"] == "met"]
        return self.result, met

    def kill(self, rank):
        """Kills who has a place, and starts another one."""
        members = list(self.members.items())
        if self.size > 1:
            self.random.shuffle(members)
        for number, member in members:
            if member.instruction is not None and member.instruction.rank == rank:
                del self.members[number]
                self.reply(self.coordinator.remove_member(number, self.now))
                self.start()
                return


def test_members_that_stay_get_what_they_have_on_a_common_mesh() -> None:
    shard_ids, met = Simulation(RoundConfig(4), 0).run(4)
    assert (shard_ids == 1).all()
    assert [event["step"] for event in met] == [*range(LEG, STEPS + 1, LEG)]


def test_a_lost_member_is_replaced_and_its_examples_are_trained_by_others() -> None:
    simulation = Simulation(RoundConfig(4), 0, deaths=[(9.5, 2)])
    shard_ids, met = simulation.run(5)  # one waits for a place
    sizes = [len(event["places"]) for event in met]
    assert sizes.count(3) == 1 and sizes.count(4) == len(sizes) - 1
    assert shard_ids.max() == 1 and shard_ids.sum() > 4 * STEPS - 4


def test_a_quorum_does_not_wait_for_a_slow_member_but_counts_its_work() -> None:
    config = RoundConfig(4, quorum=3, grace_seconds=0.5)
    simulation = Simulation(config, 0, paces={3: 10.0})
    shard_ids, met = simulation.run(4)
    seconds = simulation.now / LEG / len(met)
    assert seconds < 1.3
    assert any(3 in event["places"] for event in met)
    assert shard_ids.max() == 1 and shard_ids.sum() > 4 * STEPS - 8


@given(
    seed=st.integers(0, 10**6),
    deaths=st.lists(st.tuples(st.floats(1.5, 60.0), st.integers(0, 3)), max_size=8),
    paces=st.dictionaries(st.integers(0, 3), st.floats(0.3, 12.0), max_size=2),
    quorum=st.sampled_from([None, 2, 3]),
    spares=st.integers(0, 2),
    min_members=st.integers(1, 3),
    size=st.sampled_from([1, 1, 2, 3]),
)
@example(
    seed=0,
    deaths=[(2.0, 0), (10.0, 0), (44.0, 0), (44.0, 3)],
    paces={1: 2.0, 2: 2.0},
    quorum=2,
    spares=0,
    min_members=1,
    size=1,
)
@example(  # A member is lost with steps of a round that had ended without an exchange.
    seed=0,
    deaths=[(2.0, 0), (2.0, 1), (2.0, 2), (44.0, 0), (47.0, 1)],
    paces={},
    quorum=None,
    spares=0,
    min_members=1,
    size=1,
)
@settings(max_examples=400, deadline=None)
def test_no_loss_stops_the_others_and_no_example_is_trained_twice(
    seed, deaths, paces, quorum, spares, min_members, size
) -> None:
    config = RoundConfig(
        4, min_members, quorum=quorum, grace_seconds=1.0, num_stages=size
    )
    simulation = Simulation(config, seed, paces, deaths, latency=seed % 3 + 0.001)
    shard_ids, met = simulation.run(4 + spares)
    assert shard_ids.max() == 1
    if size == 1:
        # What does not fill a last step of all, or is with late members, is left.
        assert shard_ids.sum() >= 4 * STEPS - 3 - (3 * LEG if quorum else 0)
    else:  # The shards of an absent team are skipped.
        assert set(shard_ids) <= {0, 1} and simulation.num_messages
        assert shard_ids.all() or deaths or quorum
    assert len(met) >= STEPS // LEG
    exchanges = [e for e in simulation.events if e["event"] == "exchanged"]
    assert min(len(event["places"]) for event in exchanges) >= config.min_group_size


@pytest.mark.parametrize("seconds", [20.0, 31.0, 45.0])
def test_the_slow_go_on_where_they_are_when_all_others_are_lost(seconds) -> None:
    config, deaths = (
        RoundConfig(4, quorum=2, grace_seconds=1.0),
        [(seconds, 0), (seconds, 1)],
    )
    simulation = Simulation(config, 0, {2: 3.0, 3: 3.0}, deaths)
    shard_ids, _ = simulation.run(4)
    assert sum(event["event"] == "begun" for event in simulation.events) == 1
    assert shard_ids.max() == 1 and (shard_ids[: 3 * STEPS] == 1).all()


def test_the_examples_of_a_site_wait_for_it() -> None:
    ledger = ShardLedger(2, num_steps=10, is_partitioned=True)
    assert ledger.assign([0, 1], 2) == {0: (0, 2), 1: (1, 3)}
    ledger.revoke(1)
    assert ledger.assign([0], 2) == {0: (4, 6)}
    assert ledger.assign([0, 1], 3) == {0: (8, 10, 12), 1: (1, 3, 5)}


@pytest.mark.parametrize("seconds", [0.5, 9.5, 30.0])
def test_a_run_that_is_stopped_saves_the_mean_of_all(seconds) -> None:
    simulation = Simulation(RoundConfig(4), 0)
    simulation.later(seconds, simulation.coordinator.stop)
    shard_ids, met = simulation.run(4)
    steps = max(len(met) - 1, 0)  # the last one is for the mean alone
    assert (
        shard_ids.sum() == 4 * LEG * steps and (shard_ids[: 4 * LEG * steps] == 1).all()
    )


def test_too_few_members_go_back_to_the_newest_checkpoint() -> None:
    simulation = Simulation(
        RoundConfig(4, min_members=3), 0, deaths=[(9.5, 2), (9.6, 1)]
    )
    shard_ids, _ = simulation.run(4)
    begun = [event for event in simulation.events if event["event"] == "begun"]
    assert len(begun) == 2 and (shard_ids == 1).all()


@pytest.mark.parametrize("rank", range(4))
def test_whoever_is_lost_the_run_ends(rank) -> None:
    deaths = [(9.5, rank), (20.0, rank), (20.001, (rank + 1) % 4)]
    shard_ids, _ = Simulation(RoundConfig(4), 1, deaths=deaths).run(4)
    assert shard_ids.max() == 1
