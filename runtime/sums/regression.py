"""`linear`, `logistic` and `poisson`: a family, a solver, and the passes around it."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary.sums import Linear, Logistic, Poisson
from diamond.runtime.data import sampling
from diamond.runtime.sums import (
    auroc,
    families,
    firth,
    moments,
    regression_tables,
    sandwich,
)
from diamond.runtime.sums.contract import Arrays, Columns, FitError, StudyRows, Sums
from diamond.runtime.sums.linear_model import LinearModel
from diamond.runtime.sums.newton import NO_OBJECTIVE, Newton

# A sample's solution is no closer than this to that of all rows anyway.
ROUGH_TOLERANCE = 1e-3
MAX_ROUGH_PASSES = 15
_LEFT = "rough_passes_left"
FAMILIES: dict[type, Callable[[Any, Columns], families.Family]] = {
    Linear: families.make_gaussian,
    Logistic: families.make_categorical,
    Poisson: families.make_poisson,
}


class Closing(NamedTuple):
    """What is measured in one further pass, at the solution."""

    statistics: Callable[[LinearModel, Arrays, StudyRows], Arrays]
    update: Callable[[LinearModel, Arrays, Arrays], Arrays]
    params: Arrays  # those that it adds


SANDWICH = Closing(
    sandwich.sum_sandwich, sandwich.find_sandwich, {"clusters": np.zeros(())}
)
AUROC = Closing(
    auroc.count_scores,
    auroc.find_auroc,
    {"auroc": np.zeros(2), "log_odds": np.zeros(())},
)


def regression(
    term: families.RegressionTerm, columns: Columns, tolerance: float
) -> Sums:
    """Builds `linear`, `logistic` or `poisson`."""
    if not columns.features and not term.intercept:
        raise ValueError("`intercept = false` leaves nothing to fit: add `inputs`")
    model = LinearModel(term, columns, FAMILIES[type(term)](term, columns))
    moments.check_unknowns(1 + len(columns.features))
    sums = _solve(model, tolerance)
    closings = [] if term.errors == "classical" else [SANDWICH]
    if isinstance(term, Logistic):
        closings += [AUROC] if term.auroc else []
        if term.firth:
            sums = firth.correct_bias(sums, model, tolerance)
        elif columns.num_rows >= sampling.MIN_ROWS_TO_SAMPLE:
            sums = _start_from_sample(sums, _solve(model, ROUGH_TOLERANCE))
    return _add_closing_pass(sums, model, closings) if closings else sums


def _solve(model: LinearModel, tolerance: float) -> Sums:
    solver = Newton(model, tolerance)
    return Sums(
        model.init,
        solver.statistics,
        solver.update,
        lambda _, params: bool(params["is_done"]),
        model.predict,
        model.measure,
        max_passes=8 if model.family.is_least_squares else 100,
        tabulate=partial(regression_tables.tabulate, model),
        export=model.export,
        tabulate_more=partial(regression_tables.tabulate_more, model),
    )


def _start_from_sample(sums: Sums, rough: Sums) -> Sums:
    """Returns `sums`, with passes over a sample first, which `rough` solves loosely.

    Newton's method needs five to ten passes from afar, and two or three from close by.
    A sample only supplies the start, so the result is still that of all rows. If the
    sample misleads, the model starts anew.
    """

    def update(params: Arrays, totals: Arrays) -> Arrays:
        if not params[_LEFT]:
            return sums.update(params, totals) | {_LEFT: params[_LEFT]}
        start = sums.init(0) | {_LEFT: np.zeros(())}  # The seed has no effect.
        try:
            after = rough.update(params, totals) | {_LEFT: params[_LEFT] - 1}
        except FitError:  # All rows may determine what the sample does not.
            return start
        if after["fits_null"]:  # Its deviance must be that of all rows.
            return start
        if not rough.done(params, after):
            return after if after[_LEFT] else start
        if not after["spread"].all():  # Other rows may vary in a column left out.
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


def _add_closing_pass(sums: Sums, model: LinearModel, closings: list[Closing]) -> Sums:
    """Returns `sums`, with one more pass once it is done."""
    state = {name: x for closing in closings for name, x in closing.params.items()}
    state["is_closed"] = np.zeros(())
    # Neither a cluster nor a bin that a policy joins may be cut into chunks.
    is_whole = model.term.errors == "clustered" or AUROC in closings

    def statistics(params: Arrays, rows: StudyRows) -> Arrays:
        totals = sums.statistics(params, rows)
        if not params["is_done"]:  # All passes send the same shapes, so send zeros.
            rows = StudyRows(*(column[:0] for column in rows))
        for closing in closings:
            totals |= closing.statistics(model, params, rows)
        return totals

    def update(params: Arrays, totals: Arrays) -> Arrays:
        if not params["is_done"]:
            return params | sums.update(params, totals)
        for closing in closings:
            params = params | closing.update(model, params, totals)
        return params | {"is_closed": np.ones(())}

    return sums._replace(
        init=lambda seed: sums.init(seed) | state,
        statistics=statistics,
        update=update,
        done=lambda _, params: bool(params["is_closed"]),
        max_passes=sums.max_passes and sums.max_passes + 1,
        needs_whole_site=lambda params: is_whole and bool(params["is_done"]),
    )
