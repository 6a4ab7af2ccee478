"""`cox`: proportional hazards with a baseline for each site, by Newton's method.

    hazard of a row = baseline of its site (time) * exp(offset + x W)

Each row has a time, at which its subject either had the *event*, such as death, or
ceased to be observed. The *hazard* is the rate of events among the rows that are still
*at risk*, which have reached neither end. W holds the coefficients, and `offset` is a
known term that the data may give for each row. The *baseline* is never estimated,
because the *partial likelihood* only compares a row that had the event with the rows at
risk at that time, and the baseline cancels there.

A site is one holder of data. Each has its own baseline (it is a *stratum*), so rows are
compared only within their site, and a site never has to send the times of its events. A
site sends the gradient of its partial likelihood (`risk_sets.py`) and the lower
triangle of the Hessian. The model has no intercept, but its arrays keep an unused entry
for one, so that `newton.py` can treat it like any other regression.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from diamond.dsl.vocabulary.sums import Cox
from diamond.runtime.core.data.dataset import EVENT
from diamond.runtime.core.tasks.sums_contract import (
    LOSS,
    Arrays,
    Columns,
    StudyRows,
    Sums,
)
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions import degeneracy, newton
from diamond.runtime.extensions.statistics.regressions.closing import add_closing_pass
from diamond.runtime.extensions.statistics.regressions.linear_model import (
    Guess,
    LinearModel,
    Products,
    count_coefficients,
)
from diamond.runtime.extensions.statistics.regressions.regression import solve_model
from diamond.runtime.extensions.statistics.regressions.risk_sets import (
    PartialLikelihood,
)

# If the likelihood keeps rising as a coefficient grows, it becomes ever flatter. So a
# coefficient is taken to have no finite estimate once the loss's curvature along it,
# per event and for a standardized column, has fallen below this.
VANISHED = 1e-10
MAX_OVERFLOWS = 12
_COUNTS = ("num_rows", "num_events", "sites_without_events", "weighted_sites")


def cox(
    term: Cox,
    columns: Columns,
    tolerance: float,
    terms: Mapping[str, Sequence[int]] = {},
) -> Sums:
    """Builds the Cox model, whose update also guards against diverging coefficients.

    If `exp(offset + x W)` overflows for some row after a Newton step, that step is
    shortened. The fit raises `FitError` if this happens more than `MAX_OVERFLOWS`
    times, or if the likelihood has become flat along a coefficient. Both are signs that
    a coefficient has no finite estimate. `terms` has the indices of the features that
    are tested together.
    """
    model = _Hazards(term, columns)
    model.terms = terms
    solver = newton.Newton(model, tolerance)

    def update(params: Arrays, totals: Arrays) -> Arrays:
        if params["num_steps"] and totals["overflows"]:
            if (count := params["overflows"] + 1) > MAX_OVERFLOWS:
                raise solver.explain_separation(params, totals, params["weights"])
            return (
                params
                | newton.shorten_step(params, np.zeros(()))
                | {"overflows": count}
            )
        after, events = solver.update(params, totals), totals["events"]
        covariance = moments.unpack_gram(after["covariance"])
        growth = np.diag(covariance * newton.get_scales(after) ** 2) * events
        if growth.max() > 1 / VANISHED and after["descent"] < 1e-6 * events:
            raise solver.explain_separation(params, totals, covariance[growth.argmax()])
        return after

    sums = solve_model(solver)._replace(update=update, needs_whole_site=lambda _: True)
    return add_closing_pass(sums, model)


class _Hazards(LinearModel):
    """The Cox model, in the form that Newton's method needs."""

    has_baseline = True
    ratio = "hazard_ratio"

    def init(self, seed: int) -> Arrays:
        return super().init(seed) | {k: np.zeros(()) for k in (*_COUNTS, "overflows")}

    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        site, (x, _, weights) = self._differentiate(params, rows, by_row=False), rows
        events = weights * rows.roles[EVENT]
        total = events.sum()
        # Far from the solution, the Hessian may round to a singular matrix. A small
        # floor on the diagonal keeps the Hessian invertible.
        floor = degeneracy.FLAT * total * newton.get_scales(params)[:, 0] ** 2
        hessian = np.pad(site.hessian, (1, 0)) + np.diag(
            floor * (params["num_steps"] > 0)
        )
        # `newton.py` takes the columns' means from the intercept's row of the Hessian,
        # which in other regressions holds weighted sums of the columns. A Cox model has
        # no intercept, so that row would be empty. It is filled here with the columns'
        # sums over the rows that had the event.
        sums = np.r_[total, events @ x - total * params["center"]]
        hessian[:, 0] = self.get_basis(params) @ sums
        counts = np.count_nonzero(weights), np.count_nonzero(events)
        is_weighted = ((weights > 0) & (np.abs(weights - 1) > 1e-6)).any()
        return {
            LOSS: np.array(site.loss),
            "gradient": np.r_[0, site.gradient][:, None],
            "hessian": moments.pack_triangle(hessian)[None],
            "overflows": np.array(site.overflows, float),
            "events": total,
            "counts": np.array([*counts, not total, is_weighted], float),
            "weight": weights.sum(),
            "sums": weights @ x,
            "squares": np.einsum("i,ij,ij->j", weights, x, x),
        }

    def find_row_gradients(self, params: Arrays, rows: StudyRows) -> Array:
        gradients = self._differentiate(params, rows, by_row=True).find_row_gradients()
        return np.pad(gradients, ((1, 0), (0, 0)))

    def _differentiate(
        self, params: Arrays, rows: StudyRows, *, by_row: bool
    ) -> PartialLikelihood:
        basis, weights = self.get_basis(params)[1:, 1:], params["weights"][1:, 0]
        return PartialLikelihood(rows, basis, weights, by_row=by_row)

    def survey(self, totals: Arrays) -> Arrays:
        if not totals["events"]:
            raise FitError("no row has had the event: check `event` and `event_class`")
        if totals["overflows"]:
            raise FitError("`offset` is too large for a logarithm: use `exposure`")
        mean, second = (totals[key] / totals["weight"] for key in ("sums", "squares"))
        within = np.diag(moments.unpack_gram(totals["hessian"][0]))[1:]
        is_flat = within <= moments.ROUNDING**2 * totals["squares"]
        varies = second - mean**2 > 1e-10 * second
        if len(names := np.array(self.columns.features)[is_flat & varies]):
            raise FitError(
                "`cox` compares the rows at risk within each site, so it cannot "
                "estimate what is constant within each: leave out "
                + moments.name_columns(names)
            )
        counts = dict(zip(_COUNTS, totals["counts"].round(), strict=True))
        return counts | {"null_deviance": 2 * totals[LOSS]}

    def guess(self, totals: Arrays, products: Products) -> Guess:
        return Guess(0.0, moments.solve(products.scatter, products.cross), totals[LOSS])

    def assess(self, params: Arrays, totals: Arrays, loss: Any) -> Arrays:
        return {"deviance": 2 * loss}

    def explain_separation(self, names: str, totals: Arrays) -> str:
        return (
            f"the likelihood is monotone in {names}, so the coefficients grow without "
            "bound: merge or filter out a level without events, leave out a column "
            "that gives the order of events away, or correct an extreme value"
        )

    def measure_fit(self, params: Arrays) -> dict[str, Any]:
        # SciPy is slow to import, so it is loaded only when results are tabulated.
        from scipy.special import chdtrc

        ratio = np.maximum(params["null_deviance"] - params["deviance"], 0)
        freedom = count_coefficients(params) or np.nan
        return {
            "events": params["num_events"],
            "likelihood_ratio": ratio,
            "likelihood_ratio_p_value": chdtrc(freedom, ratio),
            "log_likelihood": -params["deviance"] / 2,
        }

    def iter_notes(self, params: Arrays) -> Iterator[str]:
        test = "are not tested."
        if transform := self.term.proportionality:
            time = "time" if transform == "identity" else "the logarithm of time"
            test = f"are tested against a trend in {time}: a small p disputes them."
        yield (
            "The Cox model is stratified by site, with Efron's method for ties. "
            f"Proportional hazards {test}"
        )
        if self.term.errors != "classical":
            tests = ", the tests of proportional hazards" * bool(transform)
            yield (
                f"The likelihood ratio test{tests} and AIC take rows as independent "
                "cases."
            )
        elif params["weighted_sites"]:
            yield "A weight counts as so many cases. Others need `errors = robust`."
        if count := params["sites_without_events"]:
            yield f"At {count:.0f} of the sites there is no event, and nothing to fit."
