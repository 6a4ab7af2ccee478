"""When sites save and evaluate, in a run of 12 steps that evaluates every fourth."""

from unittest import mock

import pytest

from diamond.dsl import vocabulary
from diamond.dsl.vocabulary import Quorum
from diamond.dsl.vocabulary.evaluation import Best, Patience
from diamond.dsl.vocabulary.queries.site_grid import SiteGrid
from diamond.runtime.actors.decisions import Due
from diamond.runtime.actors.rounds.protocol import Instruction, Regroup, Train
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.federation.coordinator import save_policy
from diamond.runtime.federation.coordinator.save_policy import SavePolicy
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.record import FormerSettings, Record

SAVES = {"saves": True}
EVALUATES = {"evaluates": True}
RESTORES = {"restores": True}
ENDS = {"saves": True, "evaluates": True, "ends_run": True}
LATE = 61  # By this second, the clock calls for the first save.


def make_policy(layout, *, losses=(), former=(), **schedule):
    spec = mock.Mock(
        ReplicaSpec if layout == "replicas" else PipelineSpec,
        session=mock.Mock(
            scheme=vocabulary.Scheme("run", train=vocabulary.Train(checkpoint=100))
        ),
        grid=SiteGrid(num_replicas=3, num_stages=1 if layout == "replicas" else 2),
        quorum=Quorum(2) if layout == "quorum" else None,
        num_steps=12,
        meta={"fields": {}},
        is_evaluated=lambda step, ends_run=False: step % 4 == 0,
        is_round_end=lambda step: True,
        sites_agree=lambda step: step != 8,
    )
    evaluations = {step: {"loss": loss} for step, loss in dict(losses).items()}
    controller = RunController(
        TrainingSchedule(12, **schedule), evaluations, saved_steps=evaluations
    )
    return SavePolicy(spec, Record(former=list(former)), controller, now=0)


def change(step, field):
    return {"former": [FormerSettings(step, {"fields": {field: "another"}})]}


def decide(policy, step, *, now=0, site=0, first_save=0, kind=Train, **fields):
    message = kind(Instruction(step=step, group=(0, 1, 2), **fields))
    return policy.decide(message, site, now, first_save=first_save)


@pytest.mark.parametrize(
    ("layout", "step", "given", "saves", "evaluates"),
    [
        # The schedule holds, as far as the scheme allows.
        ("replicas", 4, {}, False, False),
        ("replicas", 4, SAVES | EVALUATES, True, True),
        ("stages", 4, SAVES | EVALUATES, True, True),
        ("replicas", 5, ENDS, True, False),
        ("replicas", 0, SAVES, False, False),
        # The clock adds a save, at the sites that have a state.
        ("replicas", 5, {"now": LATE}, True, False),
        ("stages", 5, {"now": LATE}, True, False),
        ("replicas", 5, {"now": LATE, "receives_state": True}, False, False),
        ("replicas", 5, {"now": LATE, "catches_up": True}, False, False),
        # Only stages save for a newcomer, which does not write that step itself.
        ("replicas", 5, {"newcomers": (1,)}, False, False),
        ("quorum", 5, {"newcomers": (1,), "first_save": 5}, True, False),
        ("quorum", 5, {"newcomers": (0,), "first_save": 6}, False, False),
        ("stages", 5, RESTORES | {"newcomers": (1,)}, False, False),
        # Only stages put off an evaluation when the user stops them.
        ("replicas", 8, ENDS, True, True),
        ("stages", 8, ENDS, True, False),
        ("stages", 12, ENDS, True, True),
        # Under a quorum, the first team that is up to date evaluates.
        ("stages", 4, EVALUATES | {"site": 2}, False, True),
        ("quorum", 4, EVALUATES | {"site": 1}, False, True),
        ("quorum", 4, EVALUATES | {"site": 2}, False, False),
        ("quorum", 4, EVALUATES | {"site": 2, "newcomers": (0,)}, True, True),
    ],
)
def test_what_is_due(layout, step, given, saves, evaluates):
    due = decide(make_policy(layout), step, **given)
    assert (due.saves, due.evaluates) == (saves, evaluates)


@pytest.mark.parametrize(
    ("run", "step", "given", "evaluates"),
    [
        ({}, 4, RESTORES, True),
        ({}, 4, {}, False),
        ({}, 4, RESTORES | {"kind": Regroup}, False),
        ({}, 8, RESTORES, False),  # The replicas differ there.
        ({"keep": None}, 4, RESTORES, False),
        ({"losses": {4: 0.5}}, 4, RESTORES, False),
        ({}, 0, RESTORES, False),
        (change(4, "train.optimizer"), 4, RESTORES, True),
        (change(8, "train.optimizer"), 4, RESTORES, False),
        (change(4, "train.loss"), 4, RESTORES, False),
        (change(4, "train.average"), 4, RESTORES, False),
        (change(4, "data contents"), 4, RESTORES, False),
        (change(4, "replicas over site: centralization"), 4, RESTORES, False),
    ],
)
def test_replicas_make_up_an_evaluation_that_keep_needs(run, step, given, evaluates):
    policy = make_policy("replicas", **{"keep": Best()} | run)
    assert decide(policy, step, **given).evaluates == evaluates


def test_stages_evaluate_at_an_early_stop_and_keep_the_latest_best_step():
    policy = make_policy(
        "stages", losses={4: 0.5, 8: 0.6}, keep=Best(), stop=Patience(1)
    )
    due = decide(policy, 8, left_out=(3,), **ENDS)
    assert due == Due(saves=True, evaluates=True, best_step=4, left_out=(3,))


def test_all_sites_get_one_answer_for_a_step_and_a_long_pause_delays_the_next():
    policy = make_policy("stages")
    assert [decide(policy, 1, now=now).saves for now in (59, 61)] == [False, False]
    assert [decide(policy, 2, now=now).saves for now in (62, 63)] == [True, True]
    assert not decide(policy, 3, now=121).saves
    policy.suspend_clock()
    assert not decide(policy, 4, now=199).saves
    policy.note_pause(30, now=200)
    assert not decide(policy, 5, now=499).saves
    assert decide(policy, 6, now=501).saves


def test_the_clock_counts_from_a_scheduled_checkpoint():
    policy = make_policy("replicas")
    assert decide(policy, 1, now=50, saves=True).saves
    assert not decide(policy, 2, now=109).saves
    assert decide(policy, 3, now=111).saves


def test_a_privacy_budget_limits_the_steps_between_saves(monkeypatch):
    monkeypatch.setattr(save_policy, "choose_served_checkpoint", lambda scheme: 3)
    policy = make_policy("replicas")
    assert [step for step in range(8) if decide(policy, step).saves] == [3, 6]
