"""The simulated step of stages on their own hosts, against sums done by hand."""

import pytest
from pytest import approx

from diamond.compiler.cost.stages import StageTimes, Transfer, simulate_step

INSTANT = Transfer()


def make_stages(count, message=INSTANT, **more):
    """Returns stages that each compute 4 s for a microbatch."""
    stage = StageTimes(1, 3, activations=message, gradients=message, **more)
    return [*[stage] * (count - 1), stage._replace(forward=0, backward=4)]


def test_on_fast_links_a_step_fills_and_drains_the_pipeline_once():
    # The last stage is busy from the first microbatch's arrival to the last one's end.
    assert simulate_step(make_stages(4, update=0.5), 16) == approx(3 + 64 + 9 + 0.5)


def test_latency_is_paid_twice_a_hop_and_not_for_each_microbatch():
    slow = simulate_step(make_stages(4, Transfer(latency=0.25)), 64)
    assert slow - simulate_step(make_stages(4), 64) == approx(6 * 2 * 0.25)


def test_a_middle_stage_uploads_for_both_neighbors():
    message = Transfer(upload=100, download=100)
    two, three = (simulate_step(make_stages(n, message), 200) for n in (2, 3))
    assert two == approx(200 * 100, rel=0.03)
    assert three == approx(2 * 200 * 100, rel=0.03)


def test_the_norm_delays_a_step_only_if_another_stage_waits_longer_than_the_first():
    def simulate(latency):
        return simulate_step(make_stages(2, norm=Transfer(latency=latency)), 1)

    # The second stage needs the first one's share 1 s later, for its next input.
    assert simulate(0.4) == approx(8)
    assert simulate(1.5) == approx(8 + 2 * 1.5 - 1)


def test_tied_ends_send_a_gradient_and_then_a_parameter():
    first, middle, last = make_stages(3)
    tied = Transfer(upload=100, download=100)
    stages = [first._replace(shared=tied), middle, last._replace(shared=tied)]
    # The other stages compute while the last one waits for those two messages.
    assert simulate_step(stages, 1) == approx(4 + 4 * 100)


@pytest.mark.parametrize(
    ("round_", "waits", "extra"),
    [
        (Transfer(upload=5, download=7, latency=1), True, 5 + 7 + 2),
        (Transfer(latency=1), False, 0),
        # The activations queue behind the upload, which begins 1 s before them.
        (Transfer(upload=2), False, 2 - 1),
    ],
)
def test_a_delay_hides_the_latency_of_a_round_but_not_its_bytes(round_, waits, extra):
    stages = make_stages(2, round=round_, waits_for_round=waits)
    assert simulate_step(stages, 1) == approx(8 + extra)


@pytest.mark.parametrize(("upload", "download"), [(100, 10), (10, 100)])
def test_a_direct_message_crosses_both_links_at_once(upload, download):
    message = Transfer(upload, download, latency=0.5, is_direct=True)
    assert simulate_step(make_stages(2, message), 1) == approx(8 + 2 * (100 + 1))
    # The slower direction of a middle stage's link still serves both neighbors.
    assert simulate_step(make_stages(3, message), 200) == approx(200 * 200, rel=0.03)


def test_a_direct_message_is_uploaded_for_each_recipient():
    stages = [StageTimes(0, 0, norm=Transfer(upload=100, is_direct=True))] * 4
    assert simulate_step(stages, 1) == approx(3 * 100)
