"""The store of means is bounded, catch-ups come to an end, and a site checks them."""

from collections import deque
from dataclasses import replace
from types import SimpleNamespace

import pytest

from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.actors.rounds.protocol import Train
from diamond.runtime.federation.coordinator.replicas.mean_log import MeanLog
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import PolicyError, SiteReady
from diamond.runtime.federation.replicas.expectations import RoundExpectations
from diamond.runtime.federation.replicas.pieces import Pieces
from diamond.runtime.federation.site.replicas.catch_up import CatchUpLink, IdleState
from diamond.runtime.federation.site.replicas.guard import ReplicaGuard
from tests.helpers.wire import deliver
from tests.runtime.federation.test_guards import FIRST, SECOND, make_study, zeros


class Rounds:
    """Rounds of one step, with means of 10 bytes and a state of 100."""

    def __init__(self):
        study = SimpleNamespace(
            num_steps=1000,
            list_common_layouts=lambda step: [("uint8", (100,))],
            follows_from_means=bool,
            find_round_end=lambda start: start + 1,
        )
        self.step, self.notes = 0, []
        self.log = MeanLog(study, self.notes.append)
        self.log.begin(0, "a", None)

    def train(self, num_steps):
        pieces = Pieces([("all-reduce", False, ())], [("uint8", (10,))], 2)
        for _ in range(num_steps):
            self.step += 1
            self.log.add(self.step, [pieces], (0, 1), zeros(pieces.shared))
        return self.log


def test_only_means_smaller_than_the_state_are_kept():
    log = Rounds().train(50)
    assert log.locate([CheckpointId(40, "a")]) is None
    _, *means = log.make_catch_up(log.locate([CheckpointId(41, "a")]), reports=True)
    assert [mean.header["step"] for mean in means] == list(range(42, 51))


def test_nobody_catches_up_across_an_exchange_whose_means_were_not_kept():
    log = Rounds().train(3)
    log.add(4, [], (0, 1), [])
    assert log.locate([CheckpointId(3, "a")]) is None
    assert log.locate([CheckpointId(4, "a")]).step == 4


def test_a_site_that_has_caught_up_belongs_to_the_present_history():
    rounds = Rounds()
    rounds.train(4).begin(4, "b", "a")
    log = rounds.train(2)
    assert log.locate([CheckpointId(4, "z")]) is None
    position = log.locate([CheckpointId(4, "a")])
    log.make_catch_up(position, reports=True)
    assert (position.step, position.history) == (6, "b")


def test_a_state_from_before_a_rollback_counts_only_if_the_run_went_back_to_it():
    rounds = Rounds()
    rounds.train(4).begin(4, "b", "a")
    log = rounds.train(4)
    assert log.locate([CheckpointId(6, "a"), CheckpointId(9, "b")]) is None
    assert log.locate([CheckpointId(4, "a"), CheckpointId(6, "a")]).step == 4
    assert log.locate([CheckpointId(4, "a"), CheckpointId(6, "b")]).step == 6


@pytest.mark.parametrize(
    ("steps_during_laps", "others_wait"),
    [([3, 1], False), ([5, 5], True), ([7, 8], True)],
)
def test_catch_ups_end_once_a_site_is_near_or_gains_no_more(
    steps_during_laps, others_wait
):
    rounds = Rounds()
    log = rounds.train(6)
    position = log.locate([])
    for num_steps in steps_during_laps:
        assert log.needs_catch_up(2, position)
        log.make_catch_up(position, reports=True)
        rounds.train(num_steps)
    assert not log.needs_catch_up(2, position)
    assert ("does not gain" in rounds.notes[-1]) == others_wait
    assert log.reaches(position)
    assert not rounds.train(9).reaches(position)


LAP = {"kind": "lap", "from": [0, ""], "to": 4, "history": "a", "reports": True}
MEANS = {"kind": "means", "step": 4, "group": [0, 1]}
READY = SiteReady([], "digest", [1.0, 0.0], [])
RETURNING = replace(SECOND, catches_up=True)


def follow(catch_up=LAP, means=MEANS, given=RETURNING, first=None, num_arrays=None):
    """Leads a site through a catch-up to a round, and returns what it has sent."""
    study, heard = make_study(), []
    [pieces] = RoundExpectations(study).list_batches(3, (0, 1))
    arrays = zeros(pieces.shared)[:num_arrays]
    queue = deque([RawMessage(catch_up), RawMessage(means, arrays), Train(given)])
    batch = study.session.data.batch_at(0, slice(0, 12))
    idle = IdleState(study, SimpleNamespace(list_histories=list), batch, print)
    link = SimpleNamespace(send=heard.append, receive=lambda: deliver(queue.popleft()))
    guard = ReplicaGuard(CatchUpLink(link, idle, study.num_steps), study, 1, list)
    guard.send(READY)
    if first:
        queue.appendleft(Train(first))
        guard.receive()
    guard.receive()
    idle.take(given.step)
    return heard


@pytest.mark.slow
def test_a_site_sends_only_the_step_that_it_has_reached():
    ready = replace(READY, digest=make_study().digest, start=make_study().start_sketch)
    assert follow() == [replace(ready, held=x) for x in ([], [CheckpointId(4, "a")])]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "request_"),
    [
        ({"catch_up": LAP | {"to": "4"}}, "malformed"),
        ({"catch_up": LAP | {"from": [4, "a"]}}, "this site lacks"),
        ({"means": MEANS | {"step": 3}}, "another step"),
        ({"means": MEANS | {"group": 7}}, "malformed `group`"),
        ({"means": MEANS | {"group": [7]}}, "impossible group"),
        ({"means": MEANS | {"group": [0]}}, "no means determine"),
        ({"num_arrays": 0}, "other shapes"),
        ({"first": FIRST}, "out of turn"),
        ({"given": replace(RETURNING, sends_state=True)}, "that it has supplied"),
        ({"given": replace(FIRST, restores=False, catches_up=True)}, "jump"),
    ],
)
def test_a_site_refuses_what_the_scheme_does_not_call_for(change, request_):
    with pytest.raises(PolicyError, match=request_):
        follow(**change)
