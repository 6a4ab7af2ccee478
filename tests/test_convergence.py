"""Every rule, centralization and codec trains the digits as synchronous SGD does."""

import functools
import warnings

import pytest

from benchmarks.convergence.digits import BASELINES, CASES, Case, accuracy

pytestmark = pytest.mark.slow
MOST_LOST = 1.0


@functools.cache
def _baseline(optimizer: str) -> float:
    [case] = [each for each in BASELINES if each.optimizer == optimizer]
    return accuracy(case)


def test_eight_bits_keep_up_from_the_start(monkeypatch) -> None:
    monkeypatch.setattr("benchmarks.convergence.digits.STEPS", 60)
    plain, coded = map(accuracy, (Case(), Case(compression="int8")))
    assert plain > 80
    assert coded >= plain - MOST_LOST


@pytest.mark.long
@pytest.mark.parametrize("case", CASES, ids=str)
def test_it_loses_a_point_at_most(case: Case) -> None:
    known = {each.optimizer for each in BASELINES}
    optimizer = case.optimizer if case.optimizer in known else BASELINES[0].optimizer
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        found = accuracy(case)
    assert found >= _baseline(optimizer) - MOST_LOST
