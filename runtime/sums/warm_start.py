"""Starts a model on huge data from its solution on a sample.

Newton's method needs five to ten passes from afar, and two or three from close by. A
sample only supplies the start, so the result is still that of all rows.
"""

from collections.abc import Callable

import numpy as np

from diamond.runtime.sums.contract import Arrays, FitError, Sums

MAX_ROUGH_PASSES = 15
_LEFT = "rough_passes_left"


def start_from_sample(
    sums: Sums, rough: Sums, carry_over: Callable[[Arrays], Arrays | None]
) -> Sums:
    """Returns `sums`, with passes over a sample first.

    Args:
        sums: The model. Its `init` must not depend on the seed.
        rough: The same model with a looser tolerance.
        carry_over: Turns the sample's solution into a start, or returns None if the
            sample has misled. The model then starts anew, as after a `FitError`.
    """

    def update(params: Arrays, totals: Arrays) -> Arrays:
        if not params[_LEFT]:
            return sums.update(params, totals) | {_LEFT: params[_LEFT]}
        try:
            after = rough.update(params, totals) | {_LEFT: params[_LEFT] - 1}
            if rough.done(params, after):
                return (carry_over(after) or sums.init(0)) | {_LEFT: np.zeros(())}
            if after[_LEFT]:
                return after
        except FitError:  # All rows may determine what the sample does not.
            pass
        return sums.init(0) | {_LEFT: np.zeros(())}

    return sums._replace(
        init=lambda seed: sums.init(seed) | {_LEFT: np.array(float(MAX_ROUGH_PASSES))},
        update=update,
        done=lambda before, after: not before[_LEFT] and sums.done(before, after),
        max_passes=sums.max_passes and sums.max_passes + MAX_ROUGH_PASSES,
        is_rough=lambda params: bool(params[_LEFT]),
    )
