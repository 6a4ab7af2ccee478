"""Puts together the regressions `linear`, `logistic` and `poisson`.

A family (`families.py`) supplies the sums over the rows, and Newton's method
(`newton.py`) updates the coefficients from them. A logistic regression may add Firth's
penalty, which keeps its coefficients finite (`firth.py`), or, if the data has very many
rows, find its starting point on a sample of them. Robust standard errors and the area
under the ROC curve (AUROC) add a closing pass over the rows (`closing.py`).
"""

from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from diamond.dsl.vocabulary.sums import Linear, Logistic, Poisson
from diamond.runtime.core.data import sampling
from diamond.runtime.core.tasks.sums_contract import Arrays, Columns, Sums
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics.regressions import (
    families,
    firth,
    regression_tables,
)
from diamond.runtime.extensions.statistics.regressions.closing import add_closing_pass
from diamond.runtime.extensions.statistics.regressions.linear_model import NO_OBJECTIVE
from diamond.runtime.extensions.statistics.regressions.newton import Newton

# The fit to a sample stops at this tolerance, since it differs from the fit to all rows
# by more than that anyway.
ROUGH_TOLERANCE = 1e-3
MAX_ROUGH_PASSES = 15
_LEFT = "rough_passes_left"


def regression(
    term: Linear | Logistic | Poisson,
    columns: Columns,
    tolerance: float,
    terms: Mapping[str, Sequence[int]] = {},
) -> Sums:
    """Builds `linear`, `logistic` or `poisson`.

    `terms` has the indices of the features that are tested together.
    """
    model = families.FAMILIES[type(term)](term, columns)
    model.terms = terms
    solver = Newton(model, tolerance)
    sums = solve_model(solver)._replace(measure=model.measure)
    if isinstance(term, Logistic):
        if term.firth:
            sums = firth.correct_bias(sums, model, tolerance)
        elif term.intercept and columns.num_rows >= sampling.MIN_ROWS_TO_SAMPLE:
            sums = _start_from_sample(
                sums, solve_model(Newton(model, ROUGH_TOLERANCE, refines_errors=False))
            )
    return add_closing_pass(sums, model)


def solve_model(solver: Newton) -> Sums:
    """Returns the `Sums` that fit a solver's model and tabulate its results."""
    model = solver.model
    return Sums(
        model.init,
        model.statistics,
        solver.update,
        lambda _, params: bool(params["is_done"]),
        model.predict,
        max_passes=8 if model.is_least_squares else 100,
        tabulate=partial(regression_tables.tabulate, model),
        export=model.export,
        tabulate_more=partial(regression_tables.tabulate_more, model),
    )


def _start_from_sample(sums: Sums, rough: Sums) -> Sums:
    """Returns the model `sums`, preceded by passes of `rough` over a sample of rows.

    Newton's method needs five to ten passes from a poor start, and two or three from a
    good one. `rough` is the same regression with a loose tolerance, and finds a good
    start cheaply. The result is still the fit to all rows. If the fit to the sample
    fails, does not converge or leaves out a column, it is discarded, and the fit starts
    anew on all rows.
    """

    def update(params: Arrays, totals: Arrays) -> Arrays:
        if not params[_LEFT]:
            return sums.update(params, totals) | {_LEFT: params[_LEFT]}
        # A regression starts without randomness, so any seed will do.
        start = sums.init(0) | {_LEFT: np.zeros(())}
        try:
            after = rough.update(params, totals) | {_LEFT: params[_LEFT] - 1}
        except FitError:
            # Columns may be collinear or separate the classes in the sample alone, so
            # the fit to all rows may still succeed.
            return start
        if not rough.done(params, after):
            return after if after[_LEFT] else start
        # The fit to the sample has left out a column, for example because it is
        # constant there. That column may vary in the other rows, so the fit starts
        # anew.
        if not after["spread"].all():
            return start
        kept = {name: after[name] for name in ("center", "spread", "basis", "weights")}
        kept |= {"num_steps": np.ones(()), "objective": np.array(NO_OBJECTIVE)}
        return start | kept

    return sums._replace(
        init=lambda seed: sums.init(seed) | {_LEFT: np.array(float(MAX_ROUGH_PASSES))},
        update=update,
        done=lambda before, after: not before[_LEFT] and sums.done(before, after),
        max_passes=sums.max_passes and sums.max_passes + MAX_ROUGH_PASSES,
        is_rough=lambda params: bool(params[_LEFT]),
    )
