"""Fits a regression by Newton's method, from the summed gradient and Hessian.

    minimize  sum_i w_i * loss_i(offset_i + b + x_i W)  +  l2 / 2 * |W|^2

Here w_i is the weight of row i, offset_i a known term of its prediction, `l2` the ridge
penalty, b the intercept and W the coefficients, which the code calls `weights`
(`linear_model.py`). The first pass over the rows sums the moments of the columns. The
moments give the starting point, such as the least-squares solution for `linear`, or for
`logistic` the solution of linear discriminant analysis. That pass is repeated if the
columns must first be centered or decorrelated. Each further pass yields a Newton step.
For `linear`, the start is already the solution up to rounding, and these steps only
remove the rounding error, which solving from sums of products magnifies. A step that
raises the objective is shortened, at the cost of a pass.

Each site, or holder of data, sends the gradient and the lower triangles of the
Hessian's blocks: about `features^2 / 2` numbers a pass for each pair of outputs. A
model has one *output*, or linear predictor, except that K classes have K - 1.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np

from diamond.runtime.core.tasks.sums_contract import LOSS, Arrays
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions import degeneracy, whitening
from diamond.runtime.extensions.statistics.regressions.linear_model import (
    LinearModel,
    Products,
    is_whitened,
)


@dataclass(frozen=True)
class Newton:
    """The solver that turns the totals of a pass into a regression's next parameters.

    With `refines_errors`, it converges further than `tolerance` asks, so that the
    standard errors are accurate too. That may cost one more pass.
    """

    model: LinearModel
    tolerance: float
    # The standard errors come from the inverse of the Hessian, which a pass sums at the
    # coefficients from before its step. So they converge one pass later than the
    # coefficients do.
    refines_errors: bool = True

    def update(self, params: Arrays, totals: Arrays) -> Arrays:
        """Returns the parameters of the next pass."""
        if not params["num_steps"]:
            return self._start(params, totals)
        weights = params["weights"]
        objective = totals[LOSS] + self.model.l2 / 2 * np.sum(weights[1:] ** 2)
        for change, (away, towards) in zip(
            (weights, params["step"]), totals.get("moves", ()), strict=False
        ):
            if away < degeneracy.SEPARATING * towards:
                raise self.explain_separation(params, totals, change)
        rise = objective - params["objective"]
        is_worse = rise > 1e-10 * _find_magnitude(objective, totals)
        if is_worse and not self.model.is_least_squares:
            return params | shorten_step(params, rise)
        return self._take_step(params, totals, objective)

    def _start(self, params: Arrays, totals: Arrays) -> Arrays:
        """Takes the first step, given the sums at coefficients of zero.

        If the columns must first be centered or decorrelated, it takes no step. It
        returns the new center or basis, with which the next pass sums again.
        """
        model, center = self.model, params["center"]
        gram = moments.unpack_gram(totals["hessian"][0]) / model.curvature
        total, gradient = gram[0, 0], totals["gradient"]
        if not is_whitened(params):
            params = params | model.survey(totals) | self._choose_columns(center, gram)
            if model.has_intercept and not params["spread"][0]:
                return params
        used = params["spread"][1:] > 0
        scatter = moments.find_scatter(gram, model.has_intercept)[np.ix_(used, used)]
        if (basis := self._improve_basis(params, scatter, total)) is not None:
            return params | {"basis": moments.pack_triangle(basis)}

        cross = (np.outer(params["center"] - center, gradient[0]) - gradient[1:])[used]
        ridge = model.l2 * np.eye(len(scatter))
        guess = model.guess(totals, Products(total, scatter, cross, ridge))
        origin, step = np.zeros((2, *gradient.shape))
        if model.has_intercept:
            origin[0], step[0] = guess.origin, guess.intercepts - guess.origin
        step[1:][used] = guess.slopes
        descent = abs(gradient[0] @ step[0]) + np.sum(cross * step[1:][used])
        params = params | {"weights": origin}
        return params | record_step(params, step, guess.loss, descent)

    def _choose_columns(self, center: Array, gram: Array) -> Arrays:
        """Returns the columns' center and spread, with spread 0 for those left out.

        The spread is the standard deviation. Constant columns are left out, and so is
        the *reference level* of each categorical column: the one value whose one-hot
        feature is dropped, since it follows from the others and the intercept. A fit
        with a ridge penalty keeps all levels. If the old center was too far from the
        columns' means for the sums to be accurate, only a better center is returned.
        """
        model = self.model
        (mean, spread, is_accurate), _ = moments.split_gram(center, gram)
        if not model.has_intercept:
            spread = np.sqrt(np.abs(np.diag(gram)[1:]) / gram[0, 0])
            spread[spread < moments.ROUNDING * np.abs(mean)] = 0
        elif not is_accurate:
            return {"center": mean}
        references = [] if model.l2 else degeneracy.list_references(model.columns, mean)
        if not (model.has_intercept or model.has_baseline):
            # Without an intercept, the one-hot features of the first categorical column
            # are not redundant, so it keeps all of them.
            references = references[1:]
        spread[references] = 0
        place = (
            {"center": mean} if model.has_intercept else {"off_center": mean - center}
        )
        return place | {"spread": np.r_[model.has_intercept, spread]}

    def _improve_basis(
        self, params: Arrays, scatter: Array, total: float
    ) -> Array | None:
        """Returns a basis that decorrelates the columns, or None if none is needed.

        The sums of nearly collinear columns have lost digits, so the pass is repeated
        in the new basis. Exactly collinear columns raise `FitError`.
        """
        model, used = self.model, np.flatnonzero(params["spread"][1:])

        def refuse(is_collinear: Array) -> None:
            if len(names := np.array(model.columns.features)[used[is_collinear]]):
                l2 = getattr(model.term, "l2", None)
                raise degeneracy.make_collinearity_error(names, l2)

        # The ridge penalty is defined on the coefficients of the original columns, and
        # would mean something else in another basis. So a penalized fit is never
        # decorrelated.
        if model.l2:
            refuse(degeneracy.mark_collinear(scatter + model.l2 * np.eye(len(used))))
            return None
        if is_whitened(params):
            if whitening.is_white(scatter / total):
                return None
        elif not degeneracy.mark_collinear(scatter, whitening.ILL_CONDITIONED).any():
            return None
        basis, both = model.get_basis(params), np.ix_(used + 1, used + 1)
        basis[both] = whitening.whiten(basis[both], scatter / total)
        mean = params["center"] + params["off_center"]
        mean += np.divide(*moments.get_units(model.columns))
        spread = params["spread"][used + 1]
        refuse(whitening.mark_noise(basis[both], spread, mean[used]))
        return basis

    def _take_step(self, params: Arrays, totals: Arrays, objective: Array) -> Arrays:
        """Takes a Newton step, stores the covariance, and tests for convergence."""
        model, weights, spread = self.model, params["weights"], get_scales(params)
        size, outputs = weights.shape
        used = np.repeat(spread > 0, outputs)
        penalty = model.l2 * np.repeat(np.arange(size) > 0, outputs)
        hessian = unpack_hessian(totals).reshape(weights.size, -1) + np.diag(penalty)
        inverse = moments.invert(hessian, used)
        gradient = totals["gradient"].ravel() + penalty * weights.ravel()
        step = -(inverse @ gradient).reshape(weights.shape)
        descent = -gradient @ step.ravel()

        length, before = (np.linalg.norm(spread * x) for x in (step, params["step"]))
        # Near the solution, each step is far shorter than the one before. If it is at
        # least half as long, rounding errors may have taken over, and further steps
        # would not help.
        has_stalled = 2 * length >= before
        bound = self.tolerance
        if model.is_least_squares:
            loss = np.maximum(totals[LOSS] - descent, 0)
            explained = np.sum((spread * weights)[1:] ** 2)
            bound *= np.sqrt(explained + totals[LOSS] / hessian[0, 0])
            is_done = has_stalled
        else:
            magnitude = _find_magnitude(objective, totals)
            is_done = has_stalled and descent < 1e-16 * magnitude
            flat = degeneracy.find_flat_direction(hessian, inverse)
            if is_done and length > 1e-3:
                flat = step
            if flat is not None and not model.l2 and descent < 1e-8 * magnitude:
                raise self.explain_separation(params, totals, flat)
            # Where predicted probabilities are nearly 0 or 1, the loss has almost no
            # curvature, and a full Newton step can be far too long. So its length is
            # capped at `reach`.
            reach = 10 + np.linalg.norm(spread * weights)
            step, descent = (x * reach / max(length, reach) for x in (step, descent))
            loss = totals[LOSS] - descent / 2
            # The covariance comes from the Hessian before the step, so its error is
            # proportional to the step's length. Accurate standard errors therefore need
            # a tighter bound.
            bound *= 1e-4 if self.refines_errors and not model.l2 else 1
            # Convergence is quadratic: each step's length is about a constant times the
            # square of the one before. The last two steps estimate that constant, so
            # the next would have about the length `length^3 / before^2`. The fit is
            # done if that is within the bound.
            is_done |= length**2 <= bound and length**3 <= bound * before**2
        # The fit is also done if the next step would be within the bound, supposing
        # that it shrinks by the same ratio as this one did.
        is_done |= length**2 <= bound * max(before, length)
        after = params | record_step(params, step, objective, descent)
        after |= model.assess(after, totals, loss)
        if model.is_least_squares:
            freedom = after["num_rows"] - used.sum()
            inverse *= loss / freedom if freedom > 0 else 0
        after |= model.store_covariance(params, inverse)
        return after | {"is_done": np.array(is_done, float)}

    def explain_separation(
        self, params: Arrays, totals: Arrays, change: Array
    ) -> FitError:
        """Returns the error for a `change` along which the loss falls forever.

        The message names the columns whose coefficients diverge.
        """
        model, basis = self.model, self.model.get_basis(params)
        direction = basis.T @ change.reshape(params["step"].shape)
        # The Hessian's first row sums each column, weighted by the rows' curvature.
        first = np.tensordot(np.linalg.inv(basis), unpack_hessian(totals)[:, :, 0], 1)
        curvatures = first[1:] + params["center"][:, None, None] * first[0]
        names = degeneracy.name_separating(
            model.columns, direction[1:], params["spread"][1:], curvatures, first[0]
        )
        return FitError(model.explain_separation(names, totals))


def get_scales(params: Arrays) -> Array:
    """Returns the spread of each feature of the design, as `[1 + features, 1]`."""
    spread = params["spread"][:, None]
    return np.sign(spread) if is_whitened(params) else spread


def record_step(
    params: Arrays, step: Array, objective: Array, descent: Array
) -> Arrays:
    """Adds a step to the coefficients, and keeps what `shorten_step` needs."""
    return {
        "weights": params["weights"] + step,
        "step": step,
        "objective": np.asarray(objective),
        "descent": np.asarray(descent),
        "num_steps": params["num_steps"] + 1,
    }


def shorten_step(params: Arrays, rise: Array) -> Arrays:
    """Shortens the last step, after which the objective has grown by `rise`.

    A parabola is fitted to the objective at both ends of the step and to its slope at
    the start. The step is cut to the parabola's minimum, but keeps between a tenth and
    a half of its length.
    """
    step, descent = params["step"], params["descent"]
    keep = np.clip(descent / (2 * (rise + descent)), 0.1, 0.5)
    weights = params["weights"] - (1 - keep) * step
    return {"weights": weights, "step": keep * step, "descent": keep * descent}


def _find_magnitude(objective: Array, totals: Arrays) -> Any:
    """Returns the size to which the objective's rounding error is proportional.

    In a Poisson regression with large counts, a loss near 0 is the difference of large
    terms, and has their rounding error. So the size also grows with the total count,
    `events`.
    """
    return abs(objective) + 1e-3 * totals.get("events", 0.0)


def unpack_hessian(totals: Arrays) -> Array:
    """Returns the full Hessian, as `[1 + features, outputs, 1 + features, outputs]`."""
    blocks = moments.unpack_gram(totals["hessian"])  # for each pair of outputs
    return moments.unpack_gram(blocks.transpose(1, 2, 0)).transpose(0, 2, 1, 3)
