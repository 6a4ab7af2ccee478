"""How the benchmark of the planner's choices spends its turns, and what it reports."""

from unittest.mock import Mock

from benchmarks.planning.choices import report, rotation
from benchmarks.planning.choices.situations import RIVALS, Situation
from diamond.runtime.base.processes import ALONE
from diamond.runtime.tools.comparison.journal import Journal

SITUATION = Situation("text", 1e6, 0.0, RIVALS[:4], [1] * 4, [1] * 4, [0, 0, 1, 9])


def test_only_close_rivals_get_all_turns(monkeypatch):
    monkeypatch.setattr(rotation, "MAX_TURNS", 3)
    trainings = [Mock(take_turn=Mock(return_value=x)) for x in (2, 3, 5, 20)]
    assert rotation.time_candidates(trainings, SITUATION, ALONE) == [2, 3, 5, 9]
    assert [each.take_turn.call_count for each in trainings] == [3, 2, 1, 0]


def test_a_machine_that_slows_down_makes_no_rival_look_slower(monkeypatch):
    monkeypatch.setattr(rotation, "MAX_TURNS", 3)
    trainings = [Mock(take_turn=Mock(side_effect=x)) for x in ([4, 4, 5], [4, 5, 5])]
    situation = SITUATION._replace(floors=[0, 0])
    assert rotation.time_candidates(trainings, situation, ALONE) == [4, 4]


def test_the_slowest_host_gives_the_time():
    peers = Mock(all_gather=lambda own: [own, [7, 0], [6, 0]])
    trainings = [Mock(take_turn=Mock(return_value=5))]
    situation = SITUATION._replace(floors=[0])
    assert rotation.time_candidates(trainings, situation, peers) == [7]


def test_a_win_does_not_make_up_for_a_loss_and_missing_situations_show():
    results = Journal([], print)
    results.put(("predicted", "thin", 7), [SITUATION] * 3)
    results.put_all({("steps", "text", *x, i): 1 for x in RIVALS for i in report.SEEDS})
    results.put(("seconds", "thin", 7, 0), [1, 2, 2, 2])
    results.put(("seconds", "thin", 7, 2), [3, 4, 2, 4])
    text = report.format_report(results, "thin", 7)
    assert "| thin | 7 | 2 of 3 | 1.250 | 1.500 |" in text
