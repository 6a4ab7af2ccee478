"""A site answers only what the scheme calls for, and a coordinator takes only that."""

import functools
from collections import deque
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Int8, Policy
from diamond.runtime.actors.job import NonFiniteLossError
from diamond.runtime.actors.messages import RawMessage
from diamond.runtime.actors.protocol import Ready
from diamond.runtime.actors.rounds.protocol import (
    AdoptState,
    Contribute,
    Done,
    Instruction,
    Regroup,
    Results,
    Train,
)
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.federation.disclosure.statement import (
    describe_run,
    list_sent_norms,
)
from diamond.runtime.federation.messages.expectations import (
    Expectations,
    Expected,
    expect_done,
)
from diamond.runtime.federation.messages.protocol import (
    PolicyError,
    QuotaError,
    SendModel,
)
from diamond.runtime.federation.replicas.spec import plan_replicas
from diamond.runtime.federation.site.meter import Meter
from diamond.runtime.federation.site.replicas.guard import ReplicaGuard
from diamond.runtime.federation.spec import summaries
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.federation.state.record import SiteFile, read_site_file
from tests.helpers.studies import write_scheme
from tests.helpers.wire import deliver

DIGITS = "digits { batch = 24 }"
FIRST = Instruction(group=(0, 1), rank=1, shard_ids=(1, 3, 5, 7), restores=True)
SECOND = Instruction(group=(0, 1), rank=1, clock=4, step=4, shard_ids=(9, 11, 13, 15))
JOINING = replace(SECOND, receives_state=True)


@functools.cache
def make_study(rule="local(every = 4)"):
    text = write_scheme(f"consistency = {rule}", data=DIGITS, train="evaluate = 8")
    scheme = load_text(text)[0]
    data = open_scheme_data(scheme, Path())
    return plan_replicas(scheme, Path(), data, no_log, is_traced=False)


def zeros(layouts):
    return [np.zeros(shape, dtype) for dtype, shape in layouts]


class MockCoordinator:
    """The link under a site's guard."""

    def __init__(self, study=None, norms=()):
        self.queue, self.heard = deque(), []
        policies = [Policy(compression=(Int8(),))]
        self.guard = ReplicaGuard(self, study or make_study(), 1, list, policies, norms)
        self.guard.send(Ready())

    def send(self, message):
        self.heard.append(message)

    def receive(self):
        return deliver(self.queue.popleft())

    def tell(self, message):
        is_round = isinstance(message, Instruction)
        self.queue.append(Train(message) if is_round else message)
        return self.guard.receive()

    def finish(self, instruction):
        self.tell(instruction)
        losses = [1.0, 2.0, 3.0, 6.0][: len(instruction.shard_ids)]
        self.guard.send(Done(losses))
        return self


def test_the_rounds_of_the_scheme_pass_and_report_one_loss():
    mock = MockCoordinator().finish(FIRST).finish(replace(SECOND, sends_state=True))
    third = replace(SECOND, clock=8, step=8, shard_ids=(17, 19, 21, 23), evaluates=True)
    mock.finish(third)
    assert mock.heard[-1].header == {"kind": "done", "loss": 3.0}


@pytest.mark.parametrize(
    ("change", "request_"),
    [
        ({"shard_ids": (9,)}, "another length"),
        ({"shard_ids": (9, 9, 9, 9)}, "other examples"),
        ({"shard_ids": (), "receives_state": True}, "another length"),
        ({"rank": 0}, "another site"),
        ({"group": (0,)}, "impossible group"),
        ({"group": (1, 1)}, "impossible group"),
        ({"clock": 7, "step": 7, "shard_ids": (15,)}, "between two exchanges"),
        ({"clock": 0, "step": 0, "shard_ids": (1, 3, 5, 7)}, "jump"),
        ({"step": 8}, "between two exchanges"),
        ({"restores": True}, "without a rollback"),
        ({"evaluates": True}, "evaluation"),
        ({"sends_replica": True}, "uncompressed parameters"),
        ({"receives_state": True, "sends_state": True}, "that it has supplied"),
        ({"receives_state": True, "saves": True}, "that it has supplied"),
        ({"catches_up": True, "evaluates": True}, "that it has supplied"),
        ({"catches_up": True, "ends_run": True}, "that it has supplied"),
        ({"catches_up": True, "restores": True}, "that it has supplied"),
        ({"clock": 8, "step": 8, "shard_ids": (17, 19, 21, 23)}, "jump"),
        ({"clock": "4"}, "malformed"),
        ({"saves": 1}, "malformed"),
    ],
)
def test_an_instruction_beyond_the_scheme_never_reaches_the_site(change, request_):
    with pytest.raises(PolicyError, match=request_):
        MockCoordinator().finish(FIRST).tell(replace(SECOND, **change))


@pytest.mark.parametrize(
    "change", [{"clock": 3}, {"clock": 11}, {"ends_run": True}, {"sends_replica": True}]
)
def test_only_the_present_exchange_is_repeated_without_a_quorum(change):
    mock = MockCoordinator().finish(FIRST)
    mock.tell(SECOND)
    mock.guard.send(Contribute(0, True))
    again = replace(SECOND, clock=7)
    mock.tell(Regroup(again))
    with pytest.raises(PolicyError, match=r"an exchange at step|uncompressed"):
        mock.tell(Regroup(replace(again, **change)))


def test_a_site_that_waits_for_a_state_does_not_train_on_without_it():
    mock = MockCoordinator()
    mock.tell(JOINING)
    with pytest.raises(PolicyError, match="jump"):
        mock.tell(replace(SECOND, clock=8, step=8, shard_ids=(17, 19, 21, 23)))


def test_a_replica_that_differs_needs_the_codec_none():
    study = make_study("local(every = 4, merge = 0.5)")
    assert study.needs_mean(8)
    for change in ({"sends_state": True}, {"sends_replica": True}):
        with pytest.raises(PolicyError, match="uncompressed"):
            MockCoordinator(study).finish(FIRST).tell(replace(SECOND, **change))


def test_a_site_that_skips_batches_sends_no_update_with_a_nan(monkeypatch):
    monkeypatch.setattr(type(make_study()), "skips_batches", True)
    mock = MockCoordinator()
    mock.tell(FIRST)
    update = Contribute(0, True, arrays=[np.full(3, np.nan, np.float32)])
    with pytest.raises(NonFiniteLossError, match="not finite"):
        mock.guard.send(update)
    assert [x.kind for x in mock.heard] == [Ready.kind]


def test_a_site_evaluates_no_model_that_the_coordinator_chose():
    model = zeros(make_study().replica_layouts)
    with pytest.raises(PolicyError, match="foreign model"):
        MockCoordinator().finish(FIRST).tell(Train(SECOND, model))


def test_a_state_cannot_bring_the_exchange_forward():
    def offer(step):
        mock, arrays = MockCoordinator(), zeros(make_study().list_common_layouts(4))
        mock.tell(JOINING)
        return mock.tell(AdoptState([np.int32(step), *arrays[1:]]))

    assert offer(4).kind == "state"
    with pytest.raises(PolicyError, match="foreign state"):
        offer(7)


@pytest.mark.parametrize(
    "message",
    [
        AdoptState(),
        Results(),
        Regroup(SECOND),
        SendModel(),
        RawMessage({"kind": "\x1b"}),
    ],
    ids=lambda message: ascii(message.kind),
)
def test_messages_out_of_turn_are_refused(message):
    with pytest.raises(PolicyError, match="out of turn") as caught:
        MockCoordinator().finish(FIRST).tell(message)
    assert str(caught.value).isprintable()


def test_the_common_state_has_an_optimizer_only_while_all_are_equal():
    study = make_study("synchronous for 4 steps, then local(every = 4)")

    def list_parts(step):
        return {name.split("/")[0] for name in study.list_common(step)}

    assert list_parts(4) == {"step", "params", "optimizer"}
    assert list_parts(8) == {"step", "params"}


@pytest.mark.parametrize(
    ("header", "layouts", "reason"),
    [
        ({"kind": "end"}, [], "out of turn"),
        ({"kind": "a", "step": 4}, [("int8", (2,))], "wrong `step`"),
        ({"kind": "a", "step": 3.0}, [("int8", (2,))], "wrong `step`"),
        ({"kind": "a", "step": 3, "b": 0}, [("int8", (2,))], "other fields"),
        ({"kind": "a", "step": 3}, [("int8", (2**40,))], "other arrays"),
        ({"kind": "fail", "cause": "a row's text"}, [], "wrong `cause`"),
    ],
)
def test_a_message_must_be_the_expected_one(header, layouts, reason):
    expected = Expected("a", {"step": 3}, [("int8", (2,))])
    owed = Expectations(expected)
    owed.check({"kind": "a", "step": 3}, expected.layouts)
    with pytest.raises(ValueError, match="out of turn"):
        owed.check({"kind": "a", "step": 3}, expected.layouts)
    with pytest.raises(ValueError, match=reason):
        Expectations(expected).check(header, layouts)


@pytest.mark.parametrize(
    "change",
    [
        {"classes": 10**9},
        {"counts": [[0, 0, []]]},
        {"counts": [[1.5, 0, []]]},
        {"counts": None},
        {"shapes": {"x": ["object", [2]]}},
        {"shapes": {"x": ["float32", [2, 2**20, 2**20]]}},
        {"shapes": []},
    ],
)
def test_a_malformed_summary_is_refused(change):
    session = make_study().session
    summary = summaries.summarize(session.scheme, session.data, 0)
    summaries.check_summary(summary, session.scheme)
    with pytest.raises(ValueError, match="malformed"):
        summaries.check_summary(summary | change, session.scheme)


def test_the_quota_of_a_run_holds_across_restarts(tmp_path):
    meter = Meter(SiteFile(), tmp_path)
    meter.policies = {tmp_path / "sent": Policy(bytes=1000)}
    meter.reserve(600)
    again = Meter(read_site_file(tmp_path), tmp_path)  # as after `kill -9`
    again.policies = meter.policies
    assert 600 <= again.num_bytes <= 612
    again.reserve(1000)
    with pytest.raises(QuotaError, match="in a run"):
        again.reserve(1001)


def test_the_daily_quota_spans_runs(tmp_path):
    meters = [Meter(SiteFile(), tmp_path) for _ in range(2)]
    for meter in meters:
        meter.policies = {tmp_path / "sent": Policy(daily=1000)}
    meters[0].reserve(600)
    with pytest.raises(QuotaError, match="a day"):
        meters[1].reserve(600)


@pytest.mark.parametrize(
    ("clauses", "settings", "reason"),
    [
        ("", {"sites": 1}, "two or more sites"),
        ("consistency = asynchronous", {}, "parameter server"),
    ],
)
def test_schemes_that_sites_cannot_train_are_refused(clauses, settings, reason):
    scheme = load_text(write_scheme(clauses, data=DIGITS, **settings))[0]
    with pytest.raises(InvalidSchemeError, match=reason):
        check_site_scheme(scheme)


def test_a_summary_may_count_the_negative_label_that_a_loss_ignores():
    session = make_study().session
    summary = summaries.summarize(session.scheme, session.data, 0)
    summary["counts"] = [[9, 0, [[-1, 4], [0, 5]]]]
    summaries.check_summary(summary, session.scheme)
    data = summaries.make_stand_in(session.scheme, [summary] * 2)
    assert data.counts[0].by_class == {-1: 4, 0: 5}


def test_a_site_that_cannot_plan_alone_is_told_of_all_kinds():
    train = "metrics = [auroc]; non_finite = skip"
    text = describe_run(load_text(write_scheme("", train=train))[0], 0, "a:1", None)
    for kind in ("bins of scores", "not finite", "without compression"):
        assert kind in text


@pytest.mark.parametrize(
    ("policies", "sent"), [([], {"squared_grad_norm": 2.0}), ([Policy()], None)]
)
def test_only_a_mean_norm_leaves_and_none_under_a_policy(policies, sent):
    mock = MockCoordinator(norms=list_sent_norms(make_study().session.scheme, policies))
    mock.tell(FIRST)
    mock.guard.send(Done([1.0, 1.0], metrics={"squared_grad_norm": [1.0, 3.0]}))
    assert mock.heard[-1].metrics == sent
    Expectations(expect_done(True)).check(mock.heard[-1].header, [])


@pytest.mark.parametrize(
    "metrics",
    [{"squared_grad_norm": -1.0}, {"skipped_steps": np.nan}, {"step": 1.0}, 3],
)
def test_a_coordinator_refuses_a_norm_that_cannot_be(metrics):
    header = {"kind": "done", "loss": 1.0, "metrics": metrics}
    with pytest.raises(ValueError, match="wrong `metrics`"):
        Expectations(expect_done(True)).check(header, [])
