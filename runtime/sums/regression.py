"""`linear` and `logistic`: Newton's method on sums of gradients and Hessians.

    minimize  sum_i w_i * loss_i(b + x_i W)  +  l2 / 2 * |W|^2

The loss is half the squared error, or the cross-entropy. The first pass sums the
moments of the columns, which give the least-squares solution, or for `logistic` that of
linear discriminant analysis. Each further pass yields a Newton step. For `linear` that
is iterative refinement, which restores the digits that the normal equations lose. A
step that raises the objective is shortened, at the cost of a pass.

A site sends the gradient and the Hessian's triangles: about `features^2 / 2` numbers a
pass for each pair of outputs.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.sums import Linear, Logistic
from diamond.runtime.data import sampling
from diamond.runtime.sums import degeneracy, families, moments
from diamond.runtime.sums.contract import LOSS, Arrays, Columns, FitError, Rows, Sums
from diamond.runtime.sums.moments import Array, solve

# Fits that exist have mostly ended by then, and never pay for the test.
STEPS_BEFORE_SEPARATION_TEST = 5
# A sample's solution is no closer than this to that of all rows anyway.
ROUGH_TOLERANCE = 1e-3
MAX_ROUGH_PASSES = 15
_LEFT = "rough_passes_left"
FAMILIES = {Linear: families.make_gaussian, Logistic: families.make_categorical}


def regression(term: Linear | Logistic, columns: Columns, tolerance: float) -> Sums:
    """Builds `linear` or `logistic`."""
    sums = _build(term, columns, tolerance)
    if isinstance(term, Linear) or columns.num_rows < sampling.MIN_ROWS_TO_SAMPLE:
        return sums
    return _start_from_sample(sums, _build(term, columns, ROUGH_TOLERANCE))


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
        if not rough.done(params, after):
            return after if after[_LEFT] else start
        if not after["spread"].all():  # Other rows may vary in a column left out.
            return start
        kept = {name: after[name] for name in ("center", "spread", "weights")}
        return start | kept | {"num_steps": np.ones(()), "objective": np.array(1e300)}

    return sums._replace(
        init=lambda seed: sums.init(seed) | {_LEFT: np.array(float(MAX_ROUGH_PASSES))},
        update=update,
        done=lambda before, after: not before[_LEFT] and sums.done(before, after),
        max_passes=sums.max_passes and sums.max_passes + MAX_ROUGH_PASSES,
        is_rough=lambda params: bool(params[_LEFT]),
    )


def _build(term: Linear | Logistic, columns: Columns, tolerance: float) -> Sums:
    family = FAMILIES[type(term)](term, columns)
    moments.check_unknowns(1 + len(columns.features))
    model = _Regression(columns, term.l2, tolerance, family)
    return Sums(
        model.init,
        model.statistics,
        model.update,
        lambda _, params: bool(params["is_done"]),
        model.predict,
        model.measure,
        max_passes=8 if family.is_least_squares else 100,
        tabulate=model.tabulate,
        export=model.export,
    )


@dataclass(frozen=True)
class _Regression:
    columns: Columns
    l2: float
    tolerance: float
    family: families.Family

    def init(self, seed: int) -> Arrays:
        size, outputs = 1 + len(self.columns.features), self.family.reported.shape[1]
        shapes: dict[str, Any] = {
            "center": size - 1,
            "spread": size,  # 1 for the intercept, and 0 for a column that is left out
            "weights": (size, outputs),  # of the rows of `moments.augment`
            "step": (size, outputs),  # the last change of the weights
            "errors": (
                size,
                len(self.family.reported),
            ),  # in the columns' units; 0 if none
            "objective": (),  # before that step
            "descent": (),  # its fall, if it were linear in the step
            "num_steps": (),
            "is_done": (),
        }
        return {name: np.zeros(shape) for name, shape in shapes.items()}

    def statistics(self, params: Arrays, rows: Rows) -> Arrays:
        x, y, weights = rows
        design = moments.augment(x, params["center"])
        scores = params["weights"].T @ design
        losses, slopes, curvatures = self.family.differentiate(scores, y)
        sums = {
            LOSS: losses @ weights,
            "gradient": design @ (slopes * weights).T,
            "hessian": np.stack(
                [moments.pack_gram(design, c * weights) for c in curvatures]
            ),
        }
        if separation := self.family.separation:
            sums["moves"] = np.zeros((2, 2))
            if not self.l2 and params["num_steps"] >= STEPS_BEFORE_SEPARATION_TEST:
                # The weights show that of all rows, and the last step that of some.
                for row, change in enumerate((scores, params["step"].T @ design)):
                    gains = separation.find_gains(change, y) * weights
                    sums["moves"][row] = -gains[gains < 0].sum(), gains[gains > 0].sum()
        return sums | self.family.count(rows)

    def update(self, params: Arrays, totals: Arrays) -> Arrays:
        if not params["num_steps"]:
            return params | self._start(params["center"], totals)
        weights, step = params["weights"], params["step"]
        objective = totals[LOSS] + self.l2 / 2 * np.sum(weights[1:] ** 2)
        if self.family.separation:
            for change, (away, towards) in zip(
                (weights, step), totals["moves"], strict=True
            ):
                if away < degeneracy.SEPARATING * towards:
                    raise self._explain_separation(params, totals, change)
            rise, descent = objective - params["objective"], params["descent"]
            if rise > 1e-10 * objective:  # Go back to the minimum of a parabola.
                keep = np.clip(descent / (2 * (rise + descent)), 0.1, 0.5)
                weights = weights - (1 - keep) * step
                return params | {
                    "weights": weights,
                    "step": keep * step,
                    "descent": keep * descent,
                }
        return params | self._take_newton_step(params, totals, objective)

    def _start(self, center: Array, totals: Arrays) -> Arrays:
        """Solves from the sums at weights of zero, where all rows curve alike."""
        gram = moments.unpack_gram(totals["hessian"][0]) / self.family.curvature
        (mean, spread, is_accurate), scatter = moments.split_gram(center, gram)
        if not is_accurate:
            return {"center": mean}
        if not self.l2:
            spread[degeneracy.find_references(self.columns, mean, spread)] = 0
        used, total, gradient = spread > 0, gram[0, 0], totals["gradient"]
        scatter = scatter[np.ix_(used, used)]
        names = np.array(self.columns.features)[used]
        degeneracy.check_collinearity(names, scatter, self.l2)
        cross = (np.outer(mean - center, gradient[0]) - gradient[1:])[used]
        weights, ridge = np.zeros_like(gradient), self.l2 * np.eye(len(scatter))
        products = families.Products(total, scatter, cross, ridge)
        weights[0], weights[1:][used] = self.family.guess(totals, products)
        descent = abs(gradient[0] @ weights[0]) + np.sum(cross * weights[1:][used])
        return {
            "center": mean,
            "spread": np.r_[1, spread],
            "weights": weights,
            "step": weights,
            "objective": totals[LOSS],
            "descent": descent,
            "num_steps": np.ones(()),
        }

    def _take_newton_step(
        self, params: Arrays, totals: Arrays, objective: Array
    ) -> Arrays:
        weights, spread = params["weights"], params["spread"][:, None]
        size, outputs = weights.shape
        used = np.repeat(spread > 0, outputs)
        penalty = self.l2 * np.repeat(np.arange(size) > 0, outputs)
        blocks = moments.unpack_gram(totals["hessian"])  # for each pair of outputs
        blocks = moments.unpack_gram(blocks.transpose(1, 2, 0)).transpose(0, 2, 1, 3)
        hessian = blocks.reshape(weights.size, -1) + np.diag(penalty)
        inverse, both = np.zeros_like(hessian), np.ix_(used, used)
        inverse[both] = solve(hessian[both], np.eye(used.sum()))
        gradient = totals["gradient"].ravel() + penalty * weights.ravel()
        step = -(inverse @ gradient).reshape(weights.shape)
        descent = -gradient @ step.ravel()

        length, before = (np.linalg.norm(spread * x) for x in (step, params["step"]))
        has_stalled = 2 * length >= before  # Near the solution, only rounding does so.
        variance, bound = 1.0, self.tolerance
        if not self.family.is_least_squares:
            flat = degeneracy.find_flat_direction(hessian, inverse)
            if has_stalled and descent < 1e-16 * objective and length > 1e-3:
                flat = step
            if flat is not None and not self.l2 and descent < 1e-8 * objective:
                raise self._explain_separation(params, totals, flat)
            # Where probabilities saturate, a full step can be astronomically long.
            reach = 10 + np.linalg.norm(spread * weights)
            step, descent = (x * reach / max(length, reach) for x in (step, descent))
            # Newton's method squares the error, with the factor of the last two steps.
            is_done = length**2 <= bound and length**3 <= bound * before**2
            is_done |= has_stalled and descent < 1e-16 * objective
        else:
            freedom = totals["rows"] - used.sum()
            variance = max(totals[LOSS] - descent, 0) / freedom if freedom > 0 else 0
            explained = np.sum((spread * weights)[1:] ** 2)
            bound *= np.sqrt(explained + totals[LOSS] / hessian[0, 0])
            is_done = has_stalled
        # Steps shrink at least by a constant factor, so the next one is this small.
        is_done |= length**2 <= bound * max(before, length)
        covariance = inverse.reshape(size, outputs, size, outputs) * variance
        return {
            "weights": weights + step,
            "step": step,
            "errors": self._find_errors(params, covariance),
            "objective": np.asarray(objective),
            "descent": np.asarray(descent),
            "num_steps": params["num_steps"] + 1,
            "is_done": np.array(is_done, float),
        }

    def _explain_separation(
        self, params: Arrays, totals: Arrays, change: Array
    ) -> FitError:
        scaled = params["spread"][:, None] * change.reshape(params["step"].shape)
        assert self.family.separation
        names = degeneracy.name_separating(self.columns, scaled[1:])
        return FitError(self.family.separation.explain(names, totals))

    def _find_errors(self, params: Arrays, covariance: Array) -> Array:
        """Converts the weights' covariance to the coefficients' standard errors."""
        reported, to_units = self.family.reported, self._map_to_units(params)
        by_class = np.einsum("iajb,ka,kb->kij", covariance, reported, reported)
        variances = np.sum((to_units @ by_class) * to_units, -1).T
        return np.asarray(np.sqrt(np.maximum(variances, 0)))

    def _map_to_units(self, params: Arrays) -> Array:
        """Returns the matrix that converts weights to the columns' own units."""
        shift, scale = moments.get_units(self.columns)
        matrix = np.diag(np.r_[1, 1 / scale])
        matrix[0, 1:] = -params["center"] - shift / scale
        return matrix

    def predict(self, params: Any, x: jax.Array) -> jax.Array:
        """Returns a number for each row, or a logit for each row and class."""
        scores = (x - params["center"]) @ params["weights"][1:] + params["weights"][0]
        return jnp.asarray(self.family.predict(scores))

    def measure(
        self, params: Any, batch: Mapping[str, jax.Array]
    ) -> dict[str, jax.Array]:
        metrics = self.family.measure(self.predict(params, batch["x"]), batch["y"])
        return metrics | moments.weigh_loss(metrics[LOSS], batch)

    def export(self, params: Arrays) -> Arrays:
        weights = (
            self._map_to_units(params) @ params["weights"] @ self.family.reported.T
        )
        return {"intercept": weights[0], "coefficients": weights[1:].T}

    def tabulate(self, params: Arrays) -> list[dict[str, Any]]:
        weights = (
            self._map_to_units(params) @ params["weights"] @ self.family.reported.T
        )
        errors = np.where(params["errors"] > 0, params["errors"], np.nan)
        names, table = ("(intercept)", *self.columns.features), []
        for k, name in enumerate(self.family.classes or [""]):
            values = {"coefficient": weights[:, k]}
            values |= {} if self.l2 else {"standard_error": errors[:, k]}
            label = {"class": name} if self.family.classes else {}
            table += [label | row for row in moments.make_table(names, values)]
        return table
