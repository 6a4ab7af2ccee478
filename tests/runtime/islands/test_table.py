"""The table, with members that only keep to its protocol, in simulated time."""

import heapq
import itertools
import random
from collections import Counter

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from diamond.compiler.islands.crossing import Crossing
from diamond.runtime.islands.frames import Message
from diamond.runtime.islands.ledger import Ledger, Schedule
from diamond.runtime.islands.rounds.orders import Rules, read_order, write_crossings
from diamond.runtime.islands.rounds.table import Table

LEG = 4
STEPS = 40


class Simulated:
    """A member, whose state is how often each lot has gone into it."""

    def __init__(self) -> None:
        self.agreed = np.zeros(4 * STEPS, int)
        self.own = np.zeros(4 * STEPS, int)  # since the last meeting
        self.order = None


class Simulation:
    """Members that take a random time for a step, and die when they are told to."""

    def __init__(self, rules, seed, paces=(), deaths=(), latency=0.001):
        self.latency, self.arrivals = latency, Counter()
        self.random = random.Random(seed)
        self.events = []
        self.table = Table(
            rules,
            Schedule(STEPS),
            lambda step: step % LEG == LEG - 1,
            lambda: (0, 0),
            self.events.append,
        )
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
        self.later(1.0, lambda: self.sit(number))

    def sit(self, number):
        if number in self.members:
            self.members[number] = Simulated()
            self.say(number, Message({"do": "sit"}))

    def say(self, number, message):
        if number in self.members:
            self.reply(self.table.receive(number, message, self.now))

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
        do = message.head["do"]
        if do == "again":
            self.sit(number)
        elif do == "take":
            member.agreed, member.own = message.arrays[0], np.zeros(4 * STEPS, int)
            self.train(number)
        elif do == "answer":
            member.agreed = member.agreed + message.arrays[0]
            member.own = np.zeros(4 * STEPS, int)
            self.finish(number)
        elif do == "regroup":
            lots = member.order.lots
            member.order = read_order(message)
            assert member.order.place in member.order.group
            object.__setattr__(member.order, "lots", lots)
            self.meet(number)
        else:
            self.go(number, read_order(message), *message.arrays)

    def go(self, number, order, mean=0):
        member = self.members[number]
        if order.ends:
            met = [event for event in self.events if event["event"] == "met"]
            num = len(met[-1]["places"]) - len(met[-1]["late"]) if met else 0
            self.result = member.agreed + np.rint(mean * num)
            return
        assert order.place in order.group
        if order.gives:
            self.say(number, Message({"do": "give"}, [member.agreed]))
        member.order = order
        if not order.adopts:
            self.train(number)

    def train(self, number):
        order = self.members[number].order
        seconds = self.paces.get(order.place, 1.0) * self.random.uniform(0.9, 1.1)

        def end():
            if number in self.members and self.members[number].order is order:
                self.members[number].own[list(order.lots)] += 1
                meets = order.lots and (order.clock + len(order.lots)) % LEG == 0
                (self.meet if meets else self.finish)(number)

        self.later(seconds * len(order.lots), end)

    def meet(self, number):
        member = self.members[number]
        head = {"do": "meet", "attempt": member.order.attempt, "last": True}
        self.say(number, write_crossings(head, [Crossing("all-reduce", member.own)]))

    def finish(self, number):
        member = self.members[number]
        said = {"do": "done", "losses": [0.0] * len(member.order.lots)}
        # What is not exchanged yet is so in the report.
        own = [member.own.astype(float)] if member.order.reports else []
        self.say(number, Message(said, own))

    def run(self, num_members):
        """Returns how often each lot is in the last state, and the meetings."""
        for _ in range(num_members):
            self.start()
        for seconds, place in self.deaths:
            self.later(seconds, lambda place=place: self.kill(place))
        for _ in range(100_000):
            if self.result is not None:
                break
            due = self.queue[0][0] if self.queue else np.inf
            if self.table.deadline <= due:
                self.now = max(self.now, self.table.deadline)
                self.reply(self.table.tick(self.now))
                continue
            assert self.queue, "nobody has anything to do, and the run has not ended"
            self.now, _, action = heapq.heappop(self.queue)
            action()
        assert self.result is not None
        met = [event for event in self.events if event["event"] == "met"]
        return self.result, met

    def kill(self, place):
        """Kills who has a place, and starts another one."""
        for number, member in list(self.members.items()):
            if member.order is not None and member.order.place == place:
                del self.members[number]
                self.reply(self.table.lose(number, self.now))
                self.start()
                return


def test_members_that_stay_get_what_they_have_on_a_common_mesh() -> None:
    lots, met = Simulation(Rules(4), 0).run(4)
    assert (lots == 1).all()
    assert [event["step"] for event in met] == [*range(LEG, STEPS + 1, LEG)]


def test_a_lost_member_is_replaced_and_its_examples_are_trained_by_others() -> None:
    simulation = Simulation(Rules(4), 0, deaths=[(9.5, 2)])
    lots, met = simulation.run(5)  # one waits for a place
    sizes = [len(event["places"]) for event in met]
    assert sizes.count(3) == 1 and sizes.count(4) == len(sizes) - 1
    assert lots.max() == 1 and lots.sum() > 4 * STEPS - 4


def test_a_quorum_does_not_wait_for_a_slow_member_but_counts_its_work() -> None:
    rules = Rules(4, quorum=3, grace=0.5)
    simulation = Simulation(rules, 0, paces={3: 10.0})
    lots, met = simulation.run(4)
    seconds = simulation.now / LEG / len(met)
    assert seconds < 1.3
    assert any(3 in event["places"] for event in met)
    assert lots.max() == 1 and lots.sum() > 4 * STEPS - 8


@given(
    seed=st.integers(0, 10**6),
    deaths=st.lists(st.tuples(st.floats(1.5, 60.0), st.integers(0, 3)), max_size=8),
    paces=st.dictionaries(st.integers(0, 3), st.floats(0.3, 12.0), max_size=2),
    quorum=st.sampled_from([None, 2, 3]),
    spares=st.integers(0, 2),
    least=st.integers(1, 3),
)
@example(
    seed=0,
    deaths=[(2.0, 0), (10.0, 0), (44.0, 0), (44.0, 3)],
    paces={1: 2.0, 2: 2.0},
    quorum=2,
    spares=0,
    least=1,
)
@settings(max_examples=200, deadline=None)
def test_no_loss_stops_the_others_and_no_example_is_trained_twice(
    seed, deaths, paces, quorum, spares, least
) -> None:
    rules = Rules(4, least, quorum=quorum, grace=1.0)
    simulation = Simulation(rules, seed, paces, deaths, latency=seed % 3 + 0.001)
    lots, met = simulation.run(4 + spares)
    assert lots.max() == 1
    # What does not fill a last step of all, or is with those that were late, is left.
    assert lots.sum() >= 4 * STEPS - 3 - (3 * LEG if quorum else 0)
    assert len(met) >= STEPS // LEG
    exchanges = [e for e in simulation.events if e["event"] == "exchanged"]
    assert min(len(event["places"]) for event in exchanges) >= rules.smallest_group


@pytest.mark.parametrize("seconds", [20.0, 31.0, 45.0])
def test_the_slow_go_on_where_they_are_when_all_others_are_lost(seconds) -> None:
    rules, deaths = Rules(4, quorum=2, grace=1.0), [(seconds, 0), (seconds, 1)]
    simulation = Simulation(rules, 0, {2: 3.0, 3: 3.0}, deaths)
    lots, _ = simulation.run(4)
    assert sum(event["event"] == "begun" for event in simulation.events) == 1
    assert lots.max() == 1 and (lots[: 3 * STEPS] == 1).all()


def test_the_examples_of_a_site_wait_for_it() -> None:
    ledger = Ledger(2, steps=10, are_sites=True)
    assert ledger.deal([0, 1], 2) == {0: (0, 2), 1: (1, 3)}
    ledger.take_back(1)
    assert ledger.deal([0], 2) == {0: (4, 6)}
    assert ledger.deal([0, 1], 3) == {0: (8, 10, 12), 1: (1, 3, 5)}


@pytest.mark.parametrize("seconds", [0.5, 9.5, 30.0])
def test_a_run_that_is_stopped_saves_the_mean_of_all(seconds) -> None:
    simulation = Simulation(Rules(4), 0)
    simulation.later(seconds, simulation.table.stop)
    lots, met = simulation.run(4)
    steps = max(len(met) - 1, 0)  # the last one is for the mean alone
    assert lots.sum() == 4 * LEG * steps and (lots[: 4 * LEG * steps] == 1).all()


def test_too_few_members_go_back_to_the_newest_checkpoint() -> None:
    simulation = Simulation(Rules(4, least=3), 0, deaths=[(9.5, 2), (9.6, 1)])
    lots, _ = simulation.run(4)
    begun = [event for event in simulation.events if event["event"] == "begun"]
    assert len(begun) == 2 and (lots == 1).all()


@pytest.mark.parametrize("place", range(4))
def test_whoever_is_lost_the_run_ends(place) -> None:
    deaths = [(9.5, place), (20.0, place), (20.001, (place + 1) % 4)]
    lots, _ = Simulation(Rules(4), 1, deaths=deaths).run(4)
    assert lots.max() == 1
