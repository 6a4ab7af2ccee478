"""What the coordinator of stages decides, without any member that computes."""

from diamond.dsl.vocabulary import Axis, Parallel, Pipeline, Scheme
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.protocol import Measured, Ready
from diamond.runtime.actors.rounds.protocol import Done, Rollback
from diamond.runtime.actors.stages.coordinator import StageCoordinator
from diamond.runtime.actors.stages.protocol import AskForHost, Assign
from diamond.runtime.training.controller import RunController
from diamond.runtime.training.schedule import TrainingSchedule

SCHEME = Scheme(
    "a", mesh=(Axis("stage", 2),), parallelism=(Parallel(Pipeline(), "stage"),)
)


def lose_a_stage_after_step_1(late_messages):
    """Returns the instruction with which training goes on from its checkpoint."""
    starts, schedule = iter([(0, 0), (1, 1)]), TrainingSchedule(3, evaluate_every=1)
    hosted, controller = find_hosted_pipeline(SCHEME), RunController(schedule)
    coordinator = StageCoordinator(
        hosted, controller, starts.__next__, lambda *a, **k: None
    )
    for member in (0, 1):
        assert coordinator.receive(member, AskForHost(), 0) == [
            (member, Assign(member))
        ]
        coordinator.receive(member, Ready(), 0)
    (_, train), _ = coordinator.receive(1, Done([1.0]), 0)
    assert train.instruction.evaluates
    assert coordinator.remove_member(0, 0) == [(1, Rollback())]
    for message in (*late_messages, Ready()):
        assert coordinator.receive(1, message, 0) == []
    assert coordinator.receive(2, AskForHost(), 0) == [(2, Assign(0))]
    (first, train), (second, _) = coordinator.receive(2, Ready(), 0)
    assert (first, second, train.instruction.step) == (2, 1, 1)
    return train.instruction


def test_an_evaluation_is_repeated_only_if_a_loss_has_cut_it_short():
    assert lose_a_stage_after_step_1([]).evaluates
    assert not lose_a_stage_after_step_1([Measured(1, {"loss": 1.0})]).evaluates


def test_the_start_is_evaluated_once_and_is_not_compared_with_trained_steps():
    controller = RunController(TrainingSchedule(3, evaluate_every=2))
    coordinator = StageCoordinator(
        find_hosted_pipeline(SCHEME),
        controller,
        lambda: (0, 0),
        lambda *a, **k: None,
        has_sites=True,
        shows_start=True,
    )
    coordinator.receive(1, Ready(), 0)
    asked = []
    # Site 0 is lost during the evaluation, and then after it.
    for member, reports in ((0, []), (2, [Measured(0, {"loss": 1.0})]), (4, [])):
        (_, train), _ = coordinator.receive(member, Ready(), 0)
        asked.append(train.instruction.evaluates)
        coordinator.remove_member(member, 0)
        for message in (*reports, Ready()):
            coordinator.receive(1, message, 0)
        assert not controller.evaluations
    assert asked == [True, True, False]
