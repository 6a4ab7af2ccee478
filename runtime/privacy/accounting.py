"""Relates noise to epsilon, with the PLD accountant of `dp-accounting`.

Neighbouring data sets differ in one row, which is blank in one of them. The number of
rows is therefore public, and may set the rate of sampling.
"""

import functools
import math
from typing import Any, NamedTuple

from scipy.optimize import brentq

from diamond.runtime.failures import SetupError
from diamond.runtime.system.extras import format_extra_command

_STRIDE, _TOLERANCE = 0.4, 2e-3  # of the search, in the logarithm of sigma


class Mechanism(NamedTuple):
    """So many `steps`, each on a Poisson sample that is thinned to at most `room`."""

    num_rows: int
    expected: float
    room: int
    steps: int


def import_accounting() -> Any:
    """Returns the library, or raises `SetupError`."""
    try:
        import dp_accounting
    except ImportError as error:
        raise SetupError(
            "`privacy` needs dp-accounting: install it with "
            f"`{format_extra_command('privacy')}`"
        ) from error
    return dp_accounting


def compute_epsilon(
    mechanism: Mechanism, sigma: float, delta: float, near: float = 1.0
) -> float:
    """Returns an upper bound on epsilon, which is tight if epsilon is about `near`."""
    library, (num_rows, expected, room, steps) = import_accounting(), mechanism
    accountant = library.pld.PLDAccountant(
        library.NeighboringRelation.REPLACE_SPECIAL,
        # The excess grows with the steps and with the square of this interval.
        value_discretization_interval=near / (50 * math.sqrt(steps)),
    )
    event = library.TruncatedSubsampledGaussianDpEvent(
        num_rows, min(expected / num_rows, 1.0), room, sigma
    )
    return float(accountant.compose(event, steps).get_epsilon(delta))


@functools.lru_cache(maxsize=256)
def calibrate_sigma(mechanism: Mechanism, epsilon: float, delta: float) -> float:
    """Returns about the least noise, as a multiple of the clip, that keeps a promise.

    Example:
        >>> round(calibrate_sigma(Mechanism(1437, 128, 179, 300), 2.748, 1e-5), 2)
        2.5
    """
    excesses: dict[float, float] = {}

    def find_excess(log_sigma: float) -> float:
        if log_sigma not in excesses:
            found = compute_epsilon(mechanism, math.exp(log_sigma), delta, epsilon)
            # Nearly a line, unless the accountant answers 0 or infinity.
            excesses[log_sigma] = math.log(min(max(found / epsilon, 1e-9), 1e9))
        return excesses[log_sigma]

    # The accountant takes long for a sigma that is far too small, so begin with the
    # Gaussian limit of many steps (Bu et al., arXiv 1911.11607).
    rate = mechanism.expected / mechanism.num_rows
    root = math.sqrt(2 * math.log(1 / delta))
    mu = math.sqrt(root**2 + 2 * epsilon) - root
    low = high = -math.log(math.log1p(mu**2 / (rate**2 * mechanism.steps))) / 2
    while find_excess(high) > 0:
        low, high = high, high + _STRIDE
    while find_excess(low) <= 0:
        low, high = low - _STRIDE, low
    brentq(find_excess, low, high, xtol=_TOLERANCE)
    return math.exp(min(x for x, excess in excesses.items() if excess <= 0))
