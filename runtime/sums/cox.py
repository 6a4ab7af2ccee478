"""`cox`: proportional hazards with a baseline for each site, by Newton's method.

    hazard of a row = baseline of its site (time) * exp(offset + x W)

Rows are compared only within a site, so no time leaves it. A site sends the gradient
and the Hessian's triangle of its partial likelihood. A step that lowers the likelihood
is halved. One last pass, at the solution, yields the covariance.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.dsl.vocabulary.sums import Cox
from diamond.runtime.data.dataset import EVENT
from diamond.runtime.sums import degeneracy, inference, moments, sandwich
from diamond.runtime.sums.contract import (
    LOSS,
    Arrays,
    Columns,
    FitError,
    Records,
    StudyRows,
    Sums,
)
from diamond.runtime.sums.moments import Array, name_columns
from diamond.runtime.sums.regression_tables import MAX_COVARIANCE_SIDE
from diamond.runtime.sums.risk_sets import PartialLikelihood

# The likelihood has no maximum where a step keeps only this share of its curvature.
VANISHED = 1e-10
MAX_OVERFLOWS = 12
_COUNTS = ("rows", "events", "sites_without_events", "weighted_sites")


def cox(term: Cox, columns: Columns, tolerance: float) -> Sums:
    """Builds `cox`."""
    if not columns.features:
        raise ValueError("`cox` has no intercept: add `inputs` or `categories`")
    moments.check_unknowns(len(columns.features))
    # Below these bounds lies rounding, and above them a runaway may seem to settle.
    model = _Cox(term.errors, columns, min(max(tolerance, 1e-14), 1e-6))
    shift, scale = moments.get_units(columns)
    return Sums(
        model.init,
        model.statistics,
        model.update,
        lambda _, params: bool(params["is_done"]),
        predict=lambda params, x: (x + shift / scale) @ params["weights"],
        max_passes=100,
        tabulate=model.tabulate,
        export=lambda params: {"coefficients": params["weights"][None] / scale},
        needs_whole_site=lambda params: True,
        tabulate_more=model.tabulate_more,
    )


@dataclass(frozen=True)
class _Cox:
    errors: str
    columns: Columns
    tolerance: float

    def init(self, seed: int) -> Arrays:
        size = len(self.columns.features)
        shapes: dict[str, Any] = {
            "weights": size,
            "step": size,  # their last change
            "used": size,  # 0 for a constant column, or a category's reference
            "null_hessian": (size, size),  # at weights of 0
            "covariance": (size, size),  # in the columns' units, once it is done
        }
        scalars = (LOSS, "null_loss", "clusters", "overflows", "is_close", "is_done")
        shapes |= dict.fromkeys((*scalars, *_COUNTS), ())
        return {name: np.zeros(shape) for name, shape in shapes.items()}

    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        is_robust = self.errors != "classical"
        by_row = is_robust and bool(params["is_close"])
        site = PartialLikelihood(rows, params["weights"], by_row=by_row)
        sums = {
            LOSS: np.array(site.loss),
            "gradient": site.gradient,
            "hessian": moments.pack_triangle(site.hessian),
            "overflows": np.array(site.overflows, float),
        }
        if is_robust:
            sums |= sandwich.sum_gradient_products(site.find_row_gradients(), rows)
        x, _, weights = rows
        events = weights * rows.roles[EVENT]
        counts = np.count_nonzero(weights), np.count_nonzero(events)
        is_weighted = ((weights > 0) & (np.abs(weights - 1) > 1e-6)).any()
        return sums | {
            "counts": np.array([*counts, not events.any(), is_weighted], float),
            "weight": np.array(weights.sum()),
            "sums": weights @ x,
            "squares": np.einsum("i,ij,ij->j", weights, x, x),
            "event_weight": np.array(events.sum()),
            "event_sums": events @ x,
        }

    def update(self, params: Arrays, totals: Arrays) -> Arrays:
        hessian = moments.unpack_gram(totals["hessian"])
        if not params["rows"]:
            params = params | self._start(totals, hessian)
        weights, used = params["weights"], params["used"] > 0
        events, null_hessian = totals["event_weight"], params["null_hessian"]
        if totals["overflows"] or totals[LOSS] > params[LOSS] + 1e-9 * events:
            overflows = params["overflows"] + (totals["overflows"] > 0)
            if overflows > MAX_OVERFLOWS:
                raise self._explain_runaway(params, totals, weights)
            half = params["step"] / 2
            changes = {"weights": weights - half, "step": half, "overflows": overflows}
            return params | changes

        # Far from the solution, rounding may leave no curvature.
        inverse = moments.invert(hessian + degeneracy.FLAT * null_hessian, used)
        step = -inverse @ totals["gradient"]
        descent, square = -totals["gradient"] @ step, step @ null_hessian @ step
        unit = events / params["events"]  # the mean weight
        is_close = square <= self.tolerance * unit  # in standard errors
        if not is_close and descent < min(VANISHED * square, 1e-6 * events):
            raise self._explain_runaway(params, totals, step)
        # A rare level can ask for a step that a dozen halvings would not undo.
        reach = 25 * events + weights @ null_hessian @ weights
        step *= np.sqrt(reach / max(square, reach))
        after = {"weights": weights + step, "step": step, LOSS: totals[LOSS]}
        if params["is_close"]:
            after |= self._finish(totals, moments.invert(hessian, used))
        return params | after | {"is_close": np.array(is_close, float)}

    def _start(self, totals: Arrays, hessian: Array) -> Arrays:
        """Chooses the columns to fit, from the sums at weights of 0."""
        if not totals["event_weight"]:
            raise FitError("no row has had the event: check `event` and `event_class`")
        if totals["overflows"]:
            raise FitError("`offset` is too large for a logarithm: use `exposure`")
        mean, second = (totals[key] / totals["weight"] for key in ("sums", "squares"))
        varies = np.diag(hessian) > moments.ROUNDING**2 * totals["squares"]
        used = varies | (second - mean**2 > 1e-10 * second)
        used[degeneracy.list_references(self.columns, mean)] = False
        names = np.array(self.columns.features)
        if len(constant := names[used & ~varies]):
            raise FitError(
                "`cox` compares the rows at risk within each site, so it cannot "
                "estimate what is constant within each: leave out "
                + name_columns(constant)
            )
        if (is_collinear := degeneracy.mark_collinear(hessian[used][:, used])).any():
            raise FitError(
                f"the columns {name_columns(names[used][is_collinear])} are collinear "
                "within each site, so their coefficients are not determined: leave one "
                "out; if they are powers, subtract a typical value with `center`"
            )
        return {
            **dict(zip(_COUNTS, totals["counts"], strict=True)),
            **dict.fromkeys((LOSS, "null_loss"), totals[LOSS]),
            "used": used.astype(float),
            "null_hessian": hessian,
        }

    def _finish(self, totals: Arrays, covariance: Array) -> Arrays:
        if self.errors != "classical":
            covariance = sandwich.wrap_products(covariance, totals, self.errors)
        _, scale = moments.get_units(self.columns)
        return {
            "covariance": covariance / np.outer(scale, scale),
            "clusters": totals.get("clusters", np.zeros(())),
            "is_done": np.ones(()),
        }

    def _explain_runaway(self, params: Arrays, totals: Arrays, step: Array) -> FitError:
        names = degeneracy.name_separating(
            self.columns,
            step[:, None],
            np.sqrt(np.abs(np.diag(params["null_hessian"]))),
            totals["event_sums"].reshape(-1, 1, 1),
            totals["event_weight"].reshape(1, 1),
        )
        return FitError(
            f"the likelihood is monotone in {names}, so the coefficients grow without "
            "bound: merge or filter out a level without events, leave out a column "
            "that gives the order of events away, or correct an extreme value"
        )

    def tabulate(self, params: Arrays) -> Records:
        return inference.tabulate_coefficients(
            self.columns.features,
            params["weights"] / moments.get_units(self.columns)[1],
            np.sqrt(np.abs(np.diag(params["covariance"]))),
            ratio="hazard_ratio",
        )

    def tabulate_more(self, params: Arrays) -> dict[str, Records]:
        from scipy import special  # Only a table needs it.

        if not params["is_done"]:
            return {}
        count, loss = params["used"].sum(), params[LOSS]
        ratio = np.maximum(2 * (params["null_loss"] - loss), 0)
        fit = {name: params[name] for name in ("rows", "events")}
        if self.errors == "clustered":
            fit["clusters"] = params["clusters"]
        fit |= {
            "coefficients": count,
            "log_likelihood": -loss,
            "aic": 2 * (loss + count),
            "likelihood_ratio": ratio,
            "likelihood_ratio_p_value": special.chdtrc(count or np.nan, ratio),
        }
        names, covariance = self.columns.features, params["covariance"]
        tables = {"fit": inference.tabulate_statistics(fit)}
        if len(names) <= MAX_COVARIANCE_SIDE:
            tables["covariance"] = inference.tabulate_covariance(names, covariance)
        return tables | {"notes": [{"note": x} for x in self._iter_notes(params)]}

    def _iter_notes(self, params: Arrays) -> Iterator[str]:
        yield (
            "The Cox model is stratified by site, with Efron's method for ties and "
            f"{self.errors} standard errors. Proportional hazards are not tested."
        )
        if self.errors != "classical":
            yield "The likelihood ratio test and AIC take rows as independent cases."
        elif params["weighted_sites"]:
            yield "A weight counts as so many cases. Others need `errors = robust`."
        if self.errors == "clustered":
            yield from sandwich.iter_notes(params["clusters"], params["used"].sum())
        if count := params["sites_without_events"]:
            yield f"At {count:.0f} of the sites there is no event, and nothing to fit."
