"""Finds how much noise a run needs to be differentially private at a given epsilon.

The *accountant* of the library `dp-accounting` computes epsilon from the noise, by
composing the privacy loss distributions (PLD) of all steps. This module searches for
the noise, *sigma*, which is the standard deviation as a multiple of the clipping norm.

The guarantee compares two data sets: the real one, and the same with one row replaced
by a blank row that adds nothing to a gradient. Both have the same number of rows, so
that number says nothing about the row, and need not be kept secret. The rate of
sampling may therefore be computed from it.
"""

import functools
import math
from typing import Any, NamedTuple

from diamond.runtime.base.system.extras import explain_missing_extra
from diamond.runtime.failures import SetupError

# The search starts from a guess, and changes the logarithm of sigma by `_STRIDE` at a
# time until it has passed the solution. The number of strides is limited, so that the
# search always ends. At about 15 times less noise than the guess, it returns that
# sigma, which is safe though larger than needed. At about 700 times more, it raises an
# error.
_STRIDE, _TOLERANCE = 0.4, 2e-3
_MAX_STRIDES_DOWN, _MAX_STRIDES_UP = 6, 16
# The guarantee may fail with probability delta, which must be small beside the chance
# that a row is sampled at all. So the search uses a smaller delta than the user's where
# necessary: at most this factor times the number of times that the run is expected to
# sample a given row.
MAX_EXPOSED_SHARE = 0.1


class Mechanism(NamedTuple):
    """What a run does with its rows, as far as the accountant needs to know it.

    Attributes:
        num_rows: The rows that are sampled from.
        expected: The mean size of a Poisson sample, which takes each row independently.
        room: The largest size of a sample. A larger one loses rows at random until it
            has this size.
        steps: The number of samples, each of which gives one noisy sum.
    """

    num_rows: int
    expected: float
    room: int
    steps: int


def import_accounting() -> Any:
    """Returns the module `dp_accounting`, or raises `SetupError` if it is missing."""
    with explain_missing_extra("privacy", "`privacy` needs dp-accounting"):
        import dp_accounting
    return dp_accounting


def compute_epsilon(
    mechanism: Mechanism, sigma: float, delta: float, near: float = 1.0
) -> float:
    """Returns an upper bound on epsilon, for the noise `sigma`.

    `near` is the epsilon that the caller expects, and sets the precision of the
    computation. The bound is close to the true epsilon if that is about `near`.
    """
    library, (num_rows, expected, room, steps) = import_accounting(), mechanism
    accountant = library.pld.PLDAccountant(
        library.NeighboringRelation.REPLACE_SPECIAL,
        # The accountant rounds privacy losses to a grid with this spacing, and so
        # overestimates epsilon. That error grows with the number of steps and with the
        # square of the spacing, so longer runs get a finer grid.
        value_discretization_interval=near / (50 * math.sqrt(steps)),
    )
    event = library.TruncatedSubsampledGaussianDpEvent(
        num_rows, min(expected / num_rows, 1.0), room, sigma
    )
    return float(accountant.compose(event, steps).get_epsilon(delta))


@functools.lru_cache(maxsize=256)
def calibrate_sigma(mechanism: Mechanism, epsilon: float, delta: float) -> float:
    """Returns nearly the smallest sigma that guarantees `epsilon` and `delta`.

    Raises:
        SetupError: If the accountant cannot confirm the guarantee for any amount of
            noise.

    Example:
        >>> round(calibrate_sigma(Mechanism(1437, 128, 179, 300), 2.748, 1e-5), 2)
        2.5
    """
    from scipy.optimize import brentq  # SciPy is slow to import.

    # If a row's chance of ever being sampled is below `delta`, the guarantee formally
    # holds without any noise, although the rows that are sampled are then exposed. So
    # the noise is calibrated for `strict`, a delta well below that chance. A smaller
    # delta can only make the guarantee stronger.
    rate = mechanism.expected / mechanism.num_rows
    strict = min(delta, MAX_EXPOSED_SHARE * rate * mechanism.steps)
    # If delta was lowered, the run samples so few rows that it needs little noise. With
    # little noise, the accountant takes minutes at the fine precision that a small
    # `near` asks for. So `near` is then at least 1, which may overestimate epsilon but
    # never underestimates it.
    near = epsilon if strict == delta else max(epsilon, 1.0)
    excesses: dict[float, float] = {}

    def find_excess(log_sigma: float) -> float:
        """Returns log(found epsilon / wanted epsilon), which is 0 at the solution."""
        if log_sigma not in excesses:
            found = compute_epsilon(mechanism, math.exp(log_sigma), strict, near)
            # The logarithm is nearly linear in `log_sigma`, which helps the search. The
            # bounds keep it finite if the accountant answers 0 or infinity.
            excesses[log_sigma] = math.log(min(max(found / epsilon, 1e-9), 1e9))
        return excesses[log_sigma]

    # The accountant takes long for a sigma that is far too small, so the first guess
    # comes from a closed formula that holds in the limit of many steps (Bu et al.,
    # arXiv 1911.11607).
    root = math.sqrt(2 * math.log(1 / strict))
    mu = math.sqrt(root**2 + 2 * epsilon) - root
    low = high = guess = -math.log(math.log1p(mu**2 / (rate**2 * mechanism.steps))) / 2
    while find_excess(high) > 0:
        if high > guess + _MAX_STRIDES_UP * _STRIDE:
            raise SetupError(
                f"the accountant cannot confirm `epsilon = {epsilon:g}` with `delta = "
                f"{delta:g}` for any amount of noise: raise `delta` or `epsilon`"
            )
        low, high = high, high + _STRIDE
    while find_excess(low) <= 0:
        if low < guess - _MAX_STRIDES_DOWN * _STRIDE:
            return math.exp(low)  # More noise than is needed meets the guarantee too.
        low, high = low - _STRIDE, low
    brentq(find_excess, low, high, xtol=_TOLERANCE)
    return math.exp(min(x for x, excess in excesses.items() if excess <= 0))
