"""The coordinator leads the teams of a pipeline, whose stub hosts compute nothing."""

import random
from collections import defaultdict, deque
from functools import partial
from types import SimpleNamespace

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from diamond.compiler.actors.collectives import Contribution
from diamond.compiler.step.task import SQUARED_NORM
from diamond.runtime.actors.protocol import End, Measured, Ready
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.inbox import Inbox
from diamond.runtime.actors.rounds.protocol import (
    AskForHost,
    Assign,
    Done,
    Instruction,
    Passed,
    Regroup,
    Rollback,
    RoundConfig,
    StageMessage,
    Train,
    encode_contributions,
)
from diamond.runtime.actors.rounds.teams import Teams
from diamond.runtime.actors.stages.mailbox import Mailbox
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.schedule import TrainingSchedule

STEPS, SAVE_EVERY = 11, 5


def make_teams(
    controller, find_start, replicas=1, stages=2, every=1, least=None, **more
):
    """Returns the coordinator, and the list to which it adds its events."""

    def ends_round(step):
        return (step + 1) % every == 0 or any(controller.find_due(step, step + 1))

    events = []
    config = RoundConfig(
        replicas, least or replicas, num_stages=stages, is_paced=True, **more
    )
    rounds = partial(
        RoundCoordinator,
        config,
        controller,
        ends_round,
        find_start,
        can_catch_up=lambda team: True,
    )
    return Teams(config, rounds, lambda name, **x: events.append((name, x))), events


def pass_step(teams, first, last):
    """Returns the replies to a step of a team of two hosts."""
    sent = (last, Passed()), (last, Done([1.0])), (first, Done([]))
    return [reply for pair in sent for reply in teams.receive(*pair, 0)]


def start_two_teams():
    controller = RunController(TrainingSchedule(STEPS))
    teams, events = make_teams(controller, lambda: (0, 0), 2, every=4, has_sites=True)
    for member in range(4):
        teams.receive(member, Ready(), 0)
    return teams, events


def test_a_team_waits_for_the_other_only_at_an_exchange():
    teams, events = start_two_teams()
    for step in (1, 2, 3):
        replies = pass_step(teams, 2, 3)
        assert [(m, x.instruction.step) for m, x in replies] == [(2, step), (3, step)]
    assert pass_step(teams, 2, 3) == []
    for step in (1, 2, 3):
        pass_step(teams, 0, 1)
        assert events[-1][1]["step"] == teams.step == step
    # The next round is dealt before the first stage has finished this one.
    replies = teams.receive(1, Passed(), 0)
    assert [x.instruction.shard_ids[0] for _, x in replies] == [8, 8, 9, 9]


def test_a_stop_does_not_wait_for_the_end_of_the_round():
    teams, _ = start_two_teams()
    pass_step(teams, 2, 3)
    teams.stop()
    assert pass_step(teams, 2, 3) == []
    pass_step(teams, 0, 1)
    ends = [x.instruction for _, x in pass_step(teams, 0, 1)]
    assert [(x.step, x.saves, x.ends_run) for x in ends] == [(2, True, True)] * 4


def lose_a_stage_after_step_1(late_messages):
    """Returns the instruction with which training goes on from its checkpoint."""
    controller = RunController(TrainingSchedule(3, evaluate_every=1))
    teams, _ = make_teams(controller, iter([(0, 0), (1, 1)]).__next__)
    for member in (0, 1):
        assert teams.receive(member, AskForHost(), 0) == [(member, Assign(member))]
        teams.receive(member, Ready(), 0)
    (_, train), _ = pass_step(teams, 0, 1)
    assert train.instruction.evaluates
    assert teams.remove_member(0, 0) == [(1, Rollback())]
    for message in (*late_messages, Ready()):
        assert teams.receive(1, message, 0) == []
    assert teams.receive(2, AskForHost(), 0) == [(2, Assign(0))]
    (first, train), (second, _) = teams.receive(2, Ready(), 0)
    assert (first, second, train.instruction.step) == (2, 1, 1)
    return train.instruction


def test_an_evaluation_is_repeated_only_if_a_loss_has_cut_it_short():
    assert lose_a_stage_after_step_1([]).evaluates
    assert not lose_a_stage_after_step_1([Measured(1, {"loss": 1.0})]).evaluates


def test_the_start_is_evaluated_once_and_is_not_compared_with_trained_steps():
    controller = RunController(TrainingSchedule(3, evaluate_every=2))
    teams, _ = make_teams(controller, lambda: (0, 0), has_sites=True, shows_start=True)
    teams.receive(1, Ready(), 0)
    asked = []
    # Site 0 is lost during the evaluation, and then after it.
    for member, reports in ((0, []), (2, [Measured(0, {"loss": 1.0})]), (4, [])):
        (_, train), _ = teams.receive(member, Ready(), 0)
        asked.append(train.instruction.evaluates)
        teams.remove_member(member, 0)
        for message in (*reports, Ready()):
            teams.receive(1, message, 0)
        assert not controller.evaluations
    assert asked == [True, True, False]


def test_a_host_takes_only_the_messages_of_its_generation_in_any_order():
    old, new = (StageMessage(0, (1,), "a", text=str(x), generation=x) for x in (2, 3))
    arrivals = deque([old, new, Train(Instruction(), generation=3), old])
    inbox = Inbox(SimpleNamespace(receive=arrivals.popleft), lambda: bool(arrivals))
    mailbox = Mailbox(1, inbox)
    inbox.take(Train)
    inbox.collect()
    assert [mailbox.poll(0, "a"), mailbox.poll(0, "a")] == [new, None]


class Pipelines:
    """Hosts whose state counts each shard, and whose links take turns at random."""

    def __init__(self, replicas, stages, every, least=None):
        self.replicas, self.stages, self.every = replicas, stages, every
        self.saved = defaultdict(dict)  # by step, then by host
        schedule = TrainingSchedule(STEPS, checkpoint_every=SAVE_EVERY)
        self.teams, self.events = make_teams(
            RunController(schedule),
            self.find_start,
            replicas,
            stages,
            every,
            least,
            has_sites=True,
        )
        self.hosts, self.ended = {}, set()

    def find_start(self):
        whole = (n for n, x in self.saved.items() if len(x) == len(self.hosts))
        return (max(whole, default=0),) * 2

    def start(self, member):
        own = self.hosts.setdefault(member, SimpleNamespace(up=deque(), down=deque()))
        own.unread, own.life = defaultdict(deque), self.live(member, own.up.append)
        own.awaited = next(own.life)

    def live(self, member, send):
        """Yields the kind of each message that the host waits for."""
        host = member % (self.replicas * self.stages)
        stage = host % self.stages
        send(Ready())
        while True:
            train = yield "train"
            given, zeros = train.instruction, np.zeros((2, self.replicas * STEPS), int)
            if given.restores:
                state = self.saved[given.step][host].copy() if given.step else zeros
            if given.saves:
                self.saved[given.step][host] = state.copy()
            if given.ends_run:
                send(End())
                continue
            mark = f"{given.attempt} {given.shard_ids[0]}"
            if stage:
                assert (yield "post").text == mark
            is_last = stage == self.stages - 1
            message = StageMessage(host, (host + 1,), "a", (), mark, train.generation)
            send(Passed() if is_last else message)
            state[1, given.shard_ids[0]] += 1
            # Stages differ in how many batches of collectives they have.
            for _ in range((stage + 1) * ((given.step + 1) % self.every == 0)):
                own = Contribution("all-reduce", state[1].copy())
                send(encode_contributions([own], given.attempt, True))
                state[0], state[1] = state[0] + (yield "results").arrays[0], 0
            loss = [float(given.shard_ids[0])] * is_last
            send(Done(loss, metrics={SQUARED_NORM: [float(given.step)]}))

    def reply(self, replies):
        for member, message in replies:
            self.hosts[member].down.append(message)

    def kill(self, member):
        del self.hosts[member]
        self.start(member + self.replicas * self.stages)
        self.reply(self.teams.remove_member(member, 0))

    def deliver_one(self, draw):
        """Returns whether any message was still under way."""
        links = [(m, q) for m, x in self.hosts.items() for q in (x.up, x.down) if q]
        if not links:
            return False
        member, queue = draw.choice(links)
        own, message = self.hosts[member], queue.popleft()
        if isinstance(message, End):
            self.ended.add(member)
        elif queue is own.up:
            self.ended.discard(member)
            self.reply(self.teams.receive(member, message, 0))
        elif isinstance(message, Rollback):
            self.start(member)
        else:
            kind = "results" if isinstance(message, Regroup) else message.kind
            own.unread[kind].append(message)
            while own.unread[own.awaited]:
                own.awaited = own.life.send(own.unread[own.awaited].popleft())
        return True


@given(
    seed=st.integers(0, 10**6),
    replicas=st.integers(1, 3),
    stages=st.integers(2, 3),
    every=st.sampled_from([1, 3, 7]),
    kills=st.sets(st.integers(0, 500), max_size=6),
    stop=st.none() | st.integers(0, 300),
)
@settings(max_examples=200, deadline=None)
def test_a_round_is_in_all_stages_or_in_none_whoever_is_lost(
    seed, replicas, stages, every, kills, stop
):
    run, draw = Pipelines(replicas, stages, every), random.Random(seed)
    for member in range(replicas * stages):
        run.start(member)
    for turn in range(10**5):
        if turn in kills:
            run.kill(draw.choice([*run.hosts]))
        if turn == stop:
            run.teams.stop()
        if not run.deliver_one(draw):
            break
    assert run.ended >= run.hosts.keys()
    end, _ = run.find_start()
    assert end == STEPS or stop is not None
    steps, ranks = divmod(np.arange(replicas * STEPS), replicas)
    for step, states in run.saved.items():
        for host, (agreed, own) in states.items():
            is_own = (steps < step) & (ranks == host // stages)
            assert (agreed == (steps < step - step % every)).all()
            assert (own == is_own & (agreed == 0)).all()
    met = [fields for name, fields in run.events if name == "met"]
    assert {x["step"] for x in met} >= {*range(1, end + 1)}
    for fields in met:
        step = fields["step"] - 1
        assert fields["losses"] == [[step * replicas + x] for x in range(replicas)]
        assert fields["norms"] == [{SQUARED_NORM: [step * stages]}] * replicas


class Quorate(Pipelines):
    """Hosts that go on without a lost team, and check each exchange's members."""

    def find_start(self):
        return (max(self.saved, default=0),) * 2

    def live(self, member, send):
        rank, stage = divmod(member % (self.replicas * self.stages), self.stages)
        is_last, done = stage == self.stages - 1, None
        send(Ready())
        while True:
            train = yield "train"
            given, step = train.instruction, train.instruction.step
            # No step with an exchange may be left out.
            assert done is None or (
                done <= step and done // self.every == step // self.every
            )
            if given.saves:
                self.saved[step] = True
            if given.ends_run or given.catches_up:
                done = step
                send(End() if given.ends_run else Done([]))
                continue
            assert given.shard_ids[0] == step * self.replicas + rank
            if stage:
                yield "post"
            host = rank * self.stages + stage
            send(
                Passed()
                if is_last
                else StageMessage(host, (host + 1,), "a", (), "", train.generation)
            )
            batch, done = 0, step + 1
            while done % self.every == 0 and len(given.group) > 1 and batch <= stage:
                own = Contribution("all-gather", np.array([rank, stage, step, batch]))
                send(encode_contributions([own], given.attempt, batch == stage))
                if isinstance(answer := (yield "results"), Regroup):
                    given, batch = answer.instruction, 0
                    continue
                rows = [[other, stage, step, batch] for other in given.group]
                assert answer.arrays[0].tolist() == rows
                batch += 1
            send(Done([float(step * self.replicas + rank)] * is_last))


@given(
    seed=st.integers(0, 10**6),
    replicas=st.integers(2, 4),
    least=st.integers(1, 2),
    stages=st.integers(2, 3),
    every=st.sampled_from([1, 3, 7]),
    kills=st.sets(st.integers(0, 500), max_size=8),
    stop=st.none() | st.integers(0, 400),
)
@settings(max_examples=200, deadline=None)
def test_a_quorum_trains_on_and_each_exchange_has_exactly_its_group(
    seed, replicas, least, stages, every, kills, stop
):
    run, draw = Quorate(replicas, stages, every, least), random.Random(seed)
    for member in range(replicas * stages):
        run.start(member)
    for turn in range(10**5):
        if turn in kills:
            run.kill(draw.choice([*run.hosts]))
        if turn == stop:
            run.teams.stop()
            run.reply(run.teams.tick(0))
        if not run.deliver_one(draw):
            break
    assert len(run.ended & run.hosts.keys()) >= stages
    assert max(run.saved) == STEPS or stop is not None
    for fields in (fields for name, fields in run.events if name == "met"):
        first = (fields["step"] - 1) * replicas
        assert fields["losses"] == [[first + rank] for rank in fields["replicas"]]


def test_the_others_train_while_a_team_is_away_and_while_it_loads_its_state():
    controller = RunController(TrainingSchedule(STEPS))
    teams, events = make_teams(controller, lambda: (0, 0), 2, 2, 4, 1, has_sites=True)
    for member in range(4):
        teams.receive(member, Ready(), 0)
    assert teams.remove_member(0, 0) == [(1, Rollback())]
    for _ in range(2):
        pass_step(teams, 2, 3)
    for member in (4, 1):
        assert teams.receive(member, Ready(), 0) == []
    dealt = dict([pass_step(teams, 2, 3) for _ in range(2)][-1])
    assert dealt[4].instruction.catches_up and not dealt[4].instruction.shard_ids
    for _ in range(2):
        pass_step(teams, 2, 3)
    assert (teams.step, events[-1][1]["replicas"]) == (6, [1])
    teams.receive(1, Done([]), 0)
    (_, train), _ = teams.receive(4, Done([]), 0)
    assert (train.instruction.shard_ids, train.instruction.group) == ((12, 14), (0, 1))


def test_a_team_that_returns_early_in_a_round_does_not_wait_for_the_next():
    controller = RunController(TrainingSchedule(STEPS))
    teams, _ = make_teams(controller, lambda: (0, 0), 2, 2, 7, 1, has_sites=True)
    for member in range(4):
        teams.receive(member, Ready(), 0)
    teams.remove_member(0, 0)
    for member in (4, 1):
        teams.receive(member, Ready(), 0)
    dealt = {member: x.instruction for member, x in pass_step(teams, 2, 3)}
    assert dealt.keys() == {1, 2, 3, 4} and dealt[4].catches_up
    assert (dealt[4].step, dealt[2].shard_ids) == (1, (3, 5, 7, 9, 11, 13))


def test_a_message_is_counted_once_whichever_way_it_takes():
    teams, events = start_two_teams()
    teams.receive(0, StageMessage(0, (1,), "a", [np.int8(0)]), 0)
    # Its sender counts a numbered message, even if that has fallen back on the relay.
    numbered = StageMessage(0, (1,), "a", [np.int16(0)], serials=(0,))
    assert teams.receive(0, numbered, 0) == [(1, numbered)]
    teams.receive(0, Done([], posted={"1": 2, "2": 40, "nobody": 7}), 0)
    for member in (1, 2, 3):
        teams.receive(member, Done([1.0]), 0)
    assert events[-1][1]["posted_by"] == {"site 0": 43}
