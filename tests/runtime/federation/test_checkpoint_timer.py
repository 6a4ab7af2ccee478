"""Sites save by the clock whatever interval their scheme sets for checkpoints."""

from diamond.dsl.vocabulary import Scheme, Train
from diamond.runtime.federation.coordinator.checkpoint_timer import CheckpointTimer


def test_all_sites_get_one_answer_for_a_step_and_a_long_pause_delays_the_next():
    timer = CheckpointTimer(Scheme("study"), now=0)
    assert [timer.is_due(1, now) for now in (59, 61)] == [False, False]
    assert [timer.is_due(2, now) for now in (62, 63)] == [True, True]
    assert not timer.is_due(3, now=121)
    timer.note_pause(30, now=200)
    assert [timer.is_due(4, now=499), timer.is_due(5, now=501)] == [False, True]


def test_a_scheme_with_an_interval_also_saves_a_minute_after_each_checkpoint():
    timer = CheckpointTimer(Scheme("study", train=Train(checkpoint=100)), now=0)
    assert timer.is_due(100, now=50, is_named=True)
    assert [timer.is_due(101, now=109), timer.is_due(102, now=111)] == [False, True]
