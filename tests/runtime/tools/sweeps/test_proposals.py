"""What is proposed and pruned, given the trials so far."""

import math
import statistics

from diamond.dsl.vocabulary import Choice, Range
from diamond.runtime.tools.sweeps.proposals import NUM_RANDOM, Proposer
from diamond.runtime.tools.sweeps.trial import Trial, read_trial

RATE = Range("train.optimizer.lr", 1e-6, 1.0, is_log=True)


def search(proposer, score, count):
    trials = []
    while len(trials) < count and (values := proposer.propose()):
        value = score(values)
        status = "diverged" if value is None else "finished"
        trials.append(Trial(len(trials) + 1, values, status, value=value))
        proposer.add(trials[-1], 1)
    return trials


def test_proposals_close_in_on_the_best_and_shun_divergence():
    def miss(values):
        return abs(math.log10(float(values[RATE.path])) + 4)

    def score(values):
        return None if float(values[RATE.path]) > 0.01 else -miss(values)

    trials = search(Proposer([RATE], sign=-1, seed=0), score, 40)
    # By chance, the median would be 1.5 decades.
    assert statistics.median(miss(t.values) for t in trials[2 * NUM_RANDOM :]) < 0.6


def test_a_finite_domain_is_tried_once_and_whole():
    domains = [
        Choice("model.activation", ("relu", "gelu")),
        Range("model.layers", 1, 9),
    ]
    trials = search(Proposer(domains, 1, 0), lambda values: 1.0, 99)
    assert len(trials) == len({trial.overrides for trial in trials}) == 18


def test_only_a_trial_behind_the_median_is_pruned():
    proposer = Proposer([RATE], sign=-1, seed=0)

    def make(value, status="paused"):
        return Trial(1, {RATE.path: "0.1"}, status, 5, value, {5: value})

    for value in (0.5, 0.7, 0.9):
        assert not proposer.should_prune(make(0.0), 10)
        proposer.add(make(value, "finished"), 10)
    assert [proposer.should_prune(make(x), 10) for x in (0.6, 0.8)] == [True, False]


def test_trials_are_compared_at_equal_shares_of_their_lengths():
    proposer, values = Proposer([RATE], sign=1, seed=0), {RATE.path: "0.1"}
    for _ in range(3):
        points = {2: 8.0, 6: 4.0, 10: 1.0}
        proposer.add(Trial(1, values, "finished", 10, 1.0, points), 10)

    def is_pruned(step, value, length):
        return proposer.should_prune(Trial(2, values, points={step: value}), length)

    assert not is_pruned(10, 5.9, 25) and is_pruned(10, 6.1, 25)  # They had 6 at 40 %.
    assert is_pruned(2, 5.0, 3)
    assert not is_pruned(10, 99.0, 100)  # No peer was evaluated so early.


def test_a_trial_that_failed_is_no_result():
    def propose(failed_rate):
        proposer = Proposer([RATE], sign=1, seed=0)
        search(proposer, lambda values: float(values[RATE.path]), 2 * NUM_RANDOM)
        for _ in range(NUM_RANDOM):
            proposer.add(Trial(1, {RATE.path: failed_rate}, "failed"), 1)
        return proposer.propose()

    assert propose("2e-06") == propose("0.5")


def test_a_damaged_record_is_no_trial():
    trial = Trial(1, {"a.b": "1"}, "finished", 5, 0.5, {5: 0.5})
    record = trial.to_json()
    assert read_trial(record, {"a.b"}) == trial
    for damage in ({"value": None}, {"status": "done"}, {"points": 3}, {"values": {}}):
        assert read_trial(record | damage, {"a.b"}) is None


def test_numbers_are_in_base_units():
    texts = (
        "55 %",
        "2k",
        "3e-4",
        "8 steps",
        "int8",
        "topk(density = 1 %)",
        '"1"',
        "inf",
    )
    numbers = Trial(1, {text: text for text in texts}).numbers
    assert numbers == {"55 %": 0.55, "2k": 2000, "3e-4": 0.0003, "8 steps": 8}
