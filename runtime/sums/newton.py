"""Fits a generalized linear model by Newton's method on sums of two derivatives.

    minimize  sum_i w_i * loss_i(offset_i + b + x_i W)  +  l2 / 2 * |W|^2

The first pass sums the moments of the columns, which give the least-squares solution,
or for `logistic` that of linear discriminant analysis. Where no such start is known,
the null model is fitted first, which also gives its deviance. Each further pass yields
a Newton step. For `linear` that is iterative refinement, which restores the digits that
the normal equations lose. A step that raises the objective is shortened, at the cost of
a pass.

A site sends the gradient and the Hessian's triangles: about `features^2 / 2` numbers a
pass for each pair of outputs.
"""

from dataclasses import dataclass

import numpy as np

from diamond.runtime.sums import degeneracy, moments, whitening
from diamond.runtime.sums.contract import LOSS, Arrays, FitError, Rows
from diamond.runtime.sums.families import Products, is_plain
from diamond.runtime.sums.linear_model import LinearModel, is_whitened
from diamond.runtime.sums.moments import Array

# Fits that exist have mostly ended by then, and never pay for the test.
STEPS_BEFORE_SEPARATION_TEST = 5
NO_OBJECTIVE = 1e300  # Any first value is lower.


@dataclass(frozen=True)
class Newton:
    """The `statistics` and `update` of a regression."""

    model: LinearModel
    tolerance: float

    def statistics(self, params: Arrays, rows: Rows) -> Arrays:
        """Sums the loss and its derivatives by the weights."""
        model, (_, y, weights) = self.model, rows
        counts = model.family.tally(rows)
        design, scores = model.make_design(params, rows)
        losses, slopes, curvatures = model.family.differentiate(scores, y)
        sums = {
            LOSS: losses @ weights,
            "gradient": design @ (slopes * weights).T,
            "hessian": np.stack(
                [moments.pack_gram(design, c * weights) for c in curvatures]
            ),
        }
        if separation := model.family.separation:
            sums["moves"] = np.zeros((2, 2))
            is_slow = params["num_steps"] >= STEPS_BEFORE_SEPARATION_TEST
            if is_slow and not model.term.l2:
                # The weights show that of all rows, and the last step that of some.
                for row, name in enumerate(("weights", "step")):
                    gains = separation.find_gains(params[name].T @ design, y) * weights
                    sums["moves"][row] = -gains[gains < 0].sum(), gains[gains > 0].sum()
        return sums | counts

    def update(self, params: Arrays, totals: Arrays) -> Arrays:
        """Returns the parameters of the next pass."""
        if not params["num_steps"]:
            return params | self._start(params, totals)
        weights, family = params["weights"], self.model.family
        objective = totals[LOSS] + self.model.term.l2 / 2 * np.sum(weights[1:] ** 2)
        if family.separation:
            for change, (away, towards) in zip(
                (weights, params["step"]), totals["moves"], strict=True
            ):
                if away < degeneracy.SEPARATING * towards:
                    raise self._explain_separation(params, totals, change)
        rise = objective - params["objective"]
        is_worse = rise > 1e-10 * (objective + family.find_cancelled(totals))
        if is_worse and not family.is_least_squares:
            return params | shorten_step(params, rise)
        if params["fits_null"]:
            params = params | self._fit_null(params, totals)
        if params["fits_null"]:
            return params
        return params | self._take_step(params, totals, objective)

    def _start(self, params: Arrays, totals: Arrays) -> Arrays:
        """Solves from the sums at weights of zero, or prepares to repeat them."""
        term, family, center = self.model.term, self.model.family, params["center"]
        gram = moments.unpack_gram(totals["hessian"][0]) / family.curvature
        total, gradient = gram[0, 0], totals["gradient"]
        scatter, mean = moments.find_scatter(gram, term.intercept), center
        if is_whitened(params):
            spread = params["spread"][1:]
        elif term.intercept:
            (mean, spread, is_accurate), _ = moments.split_gram(center, gram)
            if not is_accurate:
                return {"center": mean}
        else:
            spread = np.sqrt(np.diag(scatter) / total)
        if not term.l2 and not is_whitened(params):
            shares = center + gram[0, 1:] / total
            references = degeneracy.list_references(self.model.columns, shares)
            # Without an intercept, the values of the first category take its place.
            spread[references if term.intercept else references[1:]] = 0
        used = spread > 0
        scatter = scatter[np.ix_(used, used)]
        params = params | {"center": mean, "spread": np.r_[term.intercept, spread]}
        if (basis := self._improve_basis(params, scatter, total)) is not None:
            return params | {"basis": moments.pack_triangle(basis)}

        cross = (np.outer(mean - center, gradient[0]) - gradient[1:])[used]
        products = Products(total, scatter, cross, term.l2 * np.eye(len(scatter)))
        intercepts, slopes = family.guess(totals, products)
        weights = np.zeros_like(gradient)
        weights[0] = intercepts if term.intercept else 0
        weights[1:][used] = 0 if slopes is None else slopes
        descent = abs(gradient[0] @ weights[0]) + np.sum(cross * weights[1:][used])
        return params | {
            "weights": weights,
            "step": weights,
            "objective": np.array(NO_OBJECTIVE) if slopes is None else totals[LOSS],
            "descent": descent,
            "num_steps": np.ones(()),
            "fits_null": np.array(slopes is None, float),
        }

    def _improve_basis(
        self, params: Arrays, scatter: Array, total: float
    ) -> Array | None:
        """Returns a basis to repeat the pass in, if its sums lack the digits."""
        term, columns = self.model.term, self.model.columns
        used = np.flatnonzero(params["spread"][1:])
        names = np.array(columns.features)[used]
        if term.l2:  # The penalty is on the columns as they are.
            degeneracy.check_collinearity(names, scatter, term.l2)
            return None
        limit = degeneracy.COLLINEAR if is_plain(term) else whitening.ILL_CONDITIONED
        if is_whitened(params):
            if whitening.is_white(scatter / total):
                return None
        elif not degeneracy.mark_collinear(scatter, limit).any():
            return None
        basis, both = self.model.get_basis(params), np.ix_(used + 1, used + 1)
        mean = params["center"] + np.divide(*moments.get_units(columns))
        basis[both] = whitening.whiten(
            basis[both], scatter / total, names, params["spread"][used + 1], mean[used]
        )
        return basis

    def _fit_null(self, params: Arrays, totals: Arrays) -> Arrays:
        """Moves the intercept alone, or notes the deviance at which it has arrived."""
        slope, step = totals["gradient"][0, 0], np.zeros_like(params["step"])
        if self.model.term.intercept:
            step[0] = np.clip(-slope / totals["hessian"][0, 0], -10, 10)
        if abs(step[0, 0]) < 1e-7:
            return {"fits_null": np.zeros(()), "null_deviance": 2 * totals[LOSS]}
        return record_step(params, step, totals[LOSS], -slope * step[0, 0])

    def _take_step(self, params: Arrays, totals: Arrays, objective: Array) -> Arrays:
        model, weights, spread = self.model, params["weights"], get_scales(params)
        size, outputs = weights.shape
        used = np.repeat(spread > 0, outputs)
        penalty = model.term.l2 * np.repeat(np.arange(size) > 0, outputs)
        hessian = unpack_hessian(totals).reshape(weights.size, -1) + np.diag(penalty)
        inverse = moments.invert(hessian, used)
        gradient = totals["gradient"].ravel() + penalty * weights.ravel()
        step = -(inverse @ gradient).reshape(weights.shape)
        descent = -gradient @ step.ravel()

        length, before = (np.linalg.norm(spread * x) for x in (step, params["step"]))
        has_stalled = 2 * length >= before  # Near the solution, only rounding does so.
        variance, bound = 1.0, self.tolerance
        if model.family.is_least_squares:
            loss, freedom = max(totals[LOSS] - descent, 0), totals["rows"] - used.sum()
            variance = loss / freedom if freedom > 0 else 0
            explained = np.sum((spread * weights)[1:] ** 2)
            bound *= np.sqrt(explained + totals[LOSS] / hessian[0, 0])
            is_done = has_stalled
        else:
            magnitude = objective + model.family.find_cancelled(totals)
            is_done = has_stalled and descent < 1e-16 * magnitude
            flat = degeneracy.find_flat_direction(hessian, inverse)
            if is_done and length > 1e-3:
                flat = step
            may_diverge = model.family.separation and not model.term.l2
            if flat is not None and may_diverge and descent < 1e-8 * magnitude:
                raise self._explain_separation(params, totals, flat)
            # Where probabilities saturate, a full step can be astronomically long.
            reach = 10 + np.linalg.norm(spread * weights)
            step, descent = (x * reach / max(length, reach) for x in (step, descent))
            loss = max(totals[LOSS] - descent / 2, 0)
            # The covariance is that before the step, so it errs by the step's length.
            bound *= 1 if is_plain(model.term) else 1e-4
            # Newton's method squares the error, with the factor of the last two steps.
            is_done |= length**2 <= bound and length**3 <= bound * before**2
        # Steps shrink at least by a constant factor, so the next one is this small.
        is_done |= length**2 <= bound * max(before, length)
        if is_done and not has_stalled and not model.family.is_least_squares:
            inverse = _extrapolate(params, hessian, inverse, step)
        after = params | record_step(params, step, objective, descent)
        after |= model.store_covariance(params, inverse * variance)
        after |= model.family.assess(after, totals, loss)
        return after | {"is_done": np.array(is_done, float)}

    def _explain_separation(
        self, params: Arrays, totals: Arrays, change: Array
    ) -> FitError:
        model, basis = self.model, self.model.get_basis(params)
        direction = basis.T @ change.reshape(params["step"].shape)
        # The Hessian's first row sums each column, weighted by the rows' curvature.
        first = np.tensordot(np.linalg.inv(basis), unpack_hessian(totals)[:, :, 0], 1)
        curvatures = first[1:] + params["center"][:, None, None] * first[0]
        names = degeneracy.name_separating(
            model.columns, direction[1:], params["spread"][1:], curvatures, first[0]
        )
        assert model.family.separation
        return FitError(model.family.separation.explain(names, totals))


def get_scales(params: Arrays) -> Array:
    """Returns the spread of each row of the design, as `[1 + features, 1]`."""
    spread = params["spread"][:, None]
    return np.sign(spread) if is_whitened(params) else spread


def record_step(
    params: Arrays, step: Array, objective: Array, descent: Array
) -> Arrays:
    """Moves the weights, and keeps what `shorten_step` needs."""
    return {
        "weights": params["weights"] + step,
        "step": step,
        "objective": np.asarray(objective),
        "descent": np.asarray(descent),
        "num_steps": params["num_steps"] + 1,
    }


def shorten_step(params: Arrays, rise: Array) -> Arrays:
    """Goes back along the last step, to the minimum of a parabola."""
    step, descent = params["step"], params["descent"]
    keep = np.clip(descent / (2 * (rise + descent)), 0.1, 0.5)
    weights = params["weights"] - (1 - keep) * step
    return {"weights": weights, "step": keep * step, "descent": keep * descent}


def _extrapolate(params: Arrays, hessian: Array, inverse: Array, step: Array) -> Array:
    """Returns the covariance after the last step, which no pass will see.

    Newton's final steps are nearly parallel, so the one before shows how it changes.
    """
    if not params["covariance"].any():
        return inverse
    before = params["step"].ravel()
    share = (before @ hessian @ step.ravel()) / (before @ hessian @ before)
    change = inverse - moments.unpack_gram(params["covariance"])
    return np.asarray(inverse + share * change)


def unpack_hessian(totals: Arrays) -> Array:
    """Returns `[1 + features, outputs, 1 + features, outputs]`."""
    blocks = moments.unpack_gram(totals["hessian"])  # for each pair of outputs
    return moments.unpack_gram(blocks.transpose(1, 2, 0)).transpose(0, 2, 1, 3)
