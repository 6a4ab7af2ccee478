"""Defines the families of regression: Gaussian, categorical and Poisson.

A row's *score* is its linear predictor: the intercept plus its features times their
coefficients. A *family* is the distribution of the target given the score. Each family
supplies the derivatives of its loss, a starting point for Newton's method
(`newton.py`), and its statistics of fit. Chief among those is the *deviance*, which
measures how far the fit falls short of one that matches every row exactly. The *null
deviance* is that of a model without features. `linear_model.py` documents the methods
that the families share with the Cox model.
"""

from abc import abstractmethod
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.sums import Linear, Logistic, Poisson
from diamond.runtime.core.data.dataset import OFFSET, format_value
from diamond.runtime.core.tasks.sums_contract import LOSS, Arrays, Columns, StudyRows
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.moments import Array, solve
from diamond.runtime.extensions.statistics.regressions import likelihoods
from diamond.runtime.extensions.statistics.regressions.linear_model import (
    NO_OBJECTIVE,
    Guess,
    LinearModel,
    Products,
    count_coefficients,
    get_offsets,
)
from diamond.runtime.extensions.tables.values import Value, select_names

# An offset is a known term that is added to a row's score. It is the logarithm of a
# rate or of odds, so a magnitude beyond this limit must be a mistake, such as a value
# whose logarithm was not taken. The fit then stops with an error.
MAX_OFFSET = 50.0
# *Separation* means that some columns predict the target of some rows perfectly, so
# that coefficients grow without bound. The test for it starts after this many Newton
# steps. Most fits that have a finite solution have ended by then, and never pay for the
# test.
STEPS_BEFORE_SEPARATION_TEST = 5


class Family(LinearModel):
    """A generalized linear model, whose loss is a sum of one term for each row.

    The score is the target's mean for `linear`, its log odds for `logistic`, and the
    logarithm of its mean for `poisson`.
    """

    @abstractmethod
    def differentiate(self, scores: Array, y: Array) -> likelihoods.Derivatives:
        """Returns each row's loss, with its first two derivatives by the scores."""

    @abstractmethod
    def tally(self, params: Arrays, rows: StudyRows, design: Array) -> Arrays:
        """Returns the sums that the family needs beside loss, gradient and Hessian."""

    @abstractmethod
    def compare(self, predictions: Any, y: Any) -> dict[str, Any]:
        """Returns the metrics of each row, in JAX."""

    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        """Sums the weighted loss, gradient and Hessian of the rows, and the `tally`."""
        (design, scores), weights = self.make_design(params, rows), rows.weights
        tally = self.tally(params, rows, design)
        losses, slopes, curvatures = self.differentiate(scores, rows.y)
        blocks = [moments.pack_gram(design, each * weights) for each in curvatures]
        sums = {LOSS: losses @ weights, "gradient": design @ (slopes * weights).T}
        return sums | {"hessian": np.array(blocks)} | tally

    def find_row_gradients(self, params: Arrays, rows: StudyRows) -> Array:
        """Returns each row's gradient: its features times the slope of its loss."""
        design, scores = self.make_design(params, rows)
        slopes = self.differentiate(scores, rows.y).slopes
        return np.concatenate(design[:, None] * slopes)

    def measure(self, params: Any, batch: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the metrics of each held-out row."""
        offsets = batch[OFFSET][:, None] if OFFSET in batch else 0.0
        metrics = self.compare(self.predict(params, batch["x"], offsets), batch["y"])
        return metrics | moments.weigh_loss(metrics[LOSS], batch)

    def measure_fit(self, params: Arrays) -> dict[str, Any]:
        """Returns the deviance, and compares it with that of a fit without features."""
        deviance = np.maximum(params["deviance"], 0)
        null = params["null_deviance"] or np.nan
        return {
            "deviance": deviance,
            "null_deviance": null,
            "pseudo_r_squared": 1 - deviance / null,
            "log_likelihood": params["saturated"] - deviance / 2,
        }

    def _sum_moves(
        self, params: Arrays, rows: StudyRows, design: Array, gain: Any
    ) -> Array:
        """Sums the evidence for separation along two directions of the coefficients.

        The directions are the current coefficients themselves, and their last step.

        `gain` maps a change of the scores to how far it moves each row towards its
        observed target, which is negative for a move away. For each direction, the
        result holds the total of the moves away and the total of the moves towards. If
        no row moves away, the loss falls forever along that direction, and the fit has
        no finite solution.
        """
        moves = np.zeros((2, 2))
        if params["num_steps"] >= STEPS_BEFORE_SEPARATION_TEST and not self.l2:
            # If all rows can be predicted perfectly, the coefficients themselves point
            # in a separating direction. If only some rows can, some coefficients
            # converge while the others keep growing, and the last step points in the
            # direction of that growth.
            for row, name in enumerate(("weights", "step")):
                gains = gain(params[name].T @ design) * rows.weights
                moves[row] = -np.minimum(gains, 0).sum(), np.maximum(gains, 0).sum()
        return moves


class _Gaussian(Family):
    """The family of `linear`, which is weighted least squares."""

    is_least_squares = True
    differentiate = staticmethod(likelihoods.squared_error)

    def tally(self, params: Arrays, rows: StudyRows, design: Array) -> Arrays:
        # This one sum serves two purposes. A second sum would change the size of the
        # stored state, and runs that are already stored could then not be resumed. The
        # first pass uses the sum for the term of the log-likelihood that depends only
        # on the rows' weights. Later passes use it to count the rows.
        weights = rows.weights[rows.weights > 0]
        if params["num_steps"]:
            return {"rows_or_log_weights": np.array(len(weights), float)}
        return {"rows_or_log_weights": np.log(weights / (2 * np.pi * np.e)).sum()}

    def survey(self, totals: Arrays) -> Arrays:
        return {"saturated": totals["rows_or_log_weights"] / 2}

    def guess(self, totals: Arrays, products: Products) -> Guess:
        weight, scatter, cross, ridge = products
        slopes = solve(scatter + ridge, cross)
        return Guess(-totals["gradient"][0] / weight, slopes, totals[LOSS])

    def assess(self, params: Arrays, totals: Arrays, loss: Any) -> Arrays:
        gram = moments.unpack_gram(totals["hessian"][0])
        slopes = params["weights"][1:, 0]
        explained = slopes @ moments.find_scatter(gram, self.has_intercept) @ slopes
        rows = totals["rows_or_log_weights"].round()
        return {"num_rows": rows, "deviance": loss, "null_deviance": loss + explained}

    def measure_fit(self, params: Arrays) -> dict[str, Any]:
        loss, null = params["deviance"], params["null_deviance"]
        rows = params["num_rows"]
        freedom = rows - count_coefficients(params)
        inflation = (rows - self.has_intercept) / freedom
        # A stored run may lack the log-likelihood's constant term, which is then zero.
        constant = params["saturated"] if params["saturated"] and freedom else np.nan
        return {
            "deviance": loss,
            "null_deviance": null,
            "r_squared": 1 - loss / null,
            "adjusted_r_squared": 1 - loss / null * inflation,
            "residual_deviation": np.sqrt(loss / freedom),
            "log_likelihood": constant - rows / 2 * np.log(loss / rows),
        }

    def compare(self, predictions: Any, y: Any) -> dict[str, Any]:
        return {LOSS: (predictions - y) ** 2}


class _Categorical(Family):
    """The family of `logistic`, which predicts a logit for each class."""

    def __init__(self, term: Logistic, columns: Columns) -> None:
        super().__init__(term, columns)
        if (count := len(columns.classes)) < 2:
            raise ValueError(
                f"`logistic` needs two classes, but `{columns.target}` has one"
            )
        if term.firth or term.auroc:
            self._check_binary("`firth`" if term.firth else "`auroc`")
        moments.check_unknowns((1 + len(columns.features)) * (count - 1))
        self.contrasts = contrasts = likelihoods.make_contrasts(count)
        self.curvature = float(np.var(contrasts[:, 0]))
        self.reported = contrasts[1:] if count == 2 else contrasts
        if term.baseline is not None:
            self.reported = (
                contrasts - contrasts[_find_baseline(term.baseline, columns)]
            )
        self.classes = columns.classes[-len(self.reported) :]
        self.ratio = "odds_ratio" if count == 2 or term.baseline is not None else None

    def _check_binary(self, setting: str) -> None:
        if (count := len(self.columns.classes)) > 2:
            raise ValueError(
                f"{setting} is not built yet for the {count} classes of "
                f"`{self.columns.target}`: remove it, or keep two classes with `where`"
            )

    def differentiate(self, scores: Array, y: Array) -> likelihoods.Derivatives:
        return likelihoods.cross_entropy(scores, y, self.contrasts)

    def tally(self, params: Arrays, rows: StudyRows, design: Array) -> Arrays:
        def gain(change: Array) -> Any:
            """Returns how far a row's true class gains on each class, in logits."""
            logits = self.contrasts @ change
            return logits[rows.y, np.arange(len(rows.y))] - logits

        sums = {"moves": self._sum_moves(params, rows, design, gain)}
        sums["classes"] = np.bincount(rows.y, rows.weights, len(self.contrasts))
        if (offsets := get_offsets(rows)) is not None:
            self._check_binary("an offset")
            _check_offsets(offsets)
            sums["offsets"] = offsets @ rows.weights
        return sums

    def survey(self, totals: Arrays) -> Arrays:
        if not totals["classes"].all():
            raise FitError(
                f"class `{self.columns.classes[totals['classes'].argmin()]}` of "
                f"`{self.columns.target}` has no training row with a weight: delete "
                "its rows, hold out fewer, or number the classes of arrays from 0 "
                "without gaps"
            )
        return {} if self.has_intercept else {"null_deviance": 2 * totals[LOSS]}

    def guess(self, totals: Arrays, products: Products) -> Guess:
        sizes = totals["classes"]
        if "offsets" in totals or self.term.firth or not self.has_intercept:
            odds = np.log(sizes[1] / sizes[0]) - totals.get("offsets", 0) / sizes.sum()
            return Guess(odds, 0.0, NO_OBJECTIVE, origin=odds)
        shares = sizes / products.weight
        return Guess(*_discriminate(products, shares, self.contrasts), totals[LOSS])

    def assess(self, params: Arrays, totals: Arrays, loss: Any) -> Arrays:
        fit, sizes = super().assess(params, totals, loss), totals["classes"]
        # The null model, which has no features, has no closed form if there are
        # offsets. It would need a fit of its own, so its deviance is then left unknown.
        if self.has_intercept and "offsets" not in totals:
            fit["null_deviance"] = -2 * sizes @ np.log(sizes / sizes.sum())
        if self.term.auroc:
            fit["log_odds"] = np.log(sizes[1] / sizes[0])
        return fit

    def explain_separation(self, names: str, totals: Arrays) -> str:
        sizes, columns = totals["classes"], self.columns
        settings = "`firth = true` or `l2`" if len(sizes) == 2 else "`l2`"
        advice = f"set {settings}, or leave out a column that gives the class away"
        # A class with no more rows than the model has features is easily separated by
        # chance. It is often just a misspelling of another class, so the advice names
        # it.
        if sizes.min() <= len(columns.features) * sizes.sum() / columns.num_rows:
            rarest = columns.classes[sizes.argmin()]
            advice = f"check the rare class `{rarest}`, {advice}"
        return (
            f"the classes of `{columns.target}` are separated by {names} in some or "
            f"all rows, so the coefficients grow without bound: {advice}"
        )

    def iter_notes(self, params: Arrays) -> Iterator[str]:
        if (baseline := self.term.baseline) is not None:
            yield f"Odds are those of a class against `{format_value(baseline)}`."
        if not self.ratio:
            yield "Coefficients add up to 0. Set `baseline` for odds ratios."
        if self.term.firth:
            yield "The fit has Firth's penalty, which deviance and AIC leave out."

    def convert_scores(self, scores: Any) -> Any:
        return scores @ self.contrasts.T

    def compare(self, predictions: Any, y: Any) -> dict[str, Any]:
        own = jnp.take_along_axis(jax.nn.log_softmax(predictions), y[:, None], 1)
        return {LOSS: -own[:, 0], "accuracy": predictions.argmax(1) == y}


class _Counts(Family):
    """The family of `poisson`, which predicts the mean count."""

    ratio = "rate_ratio"
    differentiate = staticmethod(likelihoods.poisson_deviance)

    def tally(self, params: Arrays, rows: StudyRows, design: Array) -> Arrays:
        # SciPy is slow to import, and the other families do not need it to fit.
        from scipy.special import gammaln

        def gain(change: Array) -> Array:
            """Returns how far a change of the scores moves each row towards its count.

            A row whose count is 0 fits ever better as its score falls. Any other row
            fits worse once its score has gone far enough in either direction, so every
            change counts as a move away.
            """
            return np.where(y > 0, -np.abs(change), -change)

        _, y, weights = rows
        sums = {
            "moves": self._sum_moves(params, rows, design, gain),
            "events": y @ weights,
        }
        if params["num_steps"]:
            return sums | {"saturated": np.zeros(()), "log_rates": np.zeros(())}
        if (y < 0).any():
            raise FitError(f"`{self.columns.target}` has a negative count: correct it")
        logs, offsets = np.log(y + (y == 0)), rows.roles.get(OFFSET, 0.0)
        _check_offsets(offsets)
        sums["saturated"] = (y * logs - y - gammaln(y + 1)) @ weights
        return sums | {"log_rates": (y * (logs - offsets)) @ weights}

    def survey(self, totals: Arrays) -> Arrays:
        if not totals["events"]:
            raise FitError(
                f"`{self.columns.target}` is 0 in all training rows, so no rate can be "
                "estimated: check `target` and `where`"
            )
        _, loss = self._fit_null(totals)
        return {"saturated": totals["saturated"], "null_deviance": 2 * loss}

    def guess(self, totals: Arrays, products: Products) -> Guess:
        # The guess is one Newton step from the model without features. Coefficients
        # other than 0 make the scores vary between rows, which raises the mean of
        # `exp(score)`, so the intercept is lowered by half the scores' variance. That
        # keeps the mean rate right if the columns are normally distributed.
        exposure, scatter, cross, ridge = products
        rate, loss = self._fit_null(totals)
        slopes = solve(rate * scatter + ridge, cross)
        variance = np.sum(slopes * (scatter @ slopes)) / exposure
        # A long step is reliable only in its direction, so it is shortened until the
        # scores have a standard deviation of at most 1.
        slopes /= max(np.sqrt(variance), 1)
        return Guess(np.log(rate) - min(variance, 1) / 2, slopes, loss, np.log(rate))

    def _fit_null(self, totals: Arrays) -> tuple[Any, Any]:
        """Returns the rate and the loss of the null model, which has no features."""
        events, exposure = totals["events"], totals["hessian"][0, 0]
        rate = events / exposure if self.has_intercept else 1.0
        return rate, totals["log_rates"] + rate * exposure - events * (1 + np.log(rate))

    def explain_separation(self, names: str, totals: Arrays) -> str:
        return (
            f"rows in which `{self.columns.target}` is 0 are separated by {names}, so "
            "the coefficients grow without bound: merge or filter out a value without "
            "any count, leave out the column, or set `l2`"
        )

    def convert_scores(self, scores: Any) -> Any:
        return jnp.exp(scores[:, 0])

    def compare(self, predictions: Any, y: Any) -> dict[str, Any]:
        return {LOSS: jax.scipy.special.kl_div(y, predictions)}


FAMILIES: dict[type, type[Family]] = {
    Linear: _Gaussian,
    Logistic: _Categorical,
    Poisson: _Counts,
}


def _check_offsets(offsets: Any) -> None:
    if np.any(np.abs(offsets) > MAX_OFFSET):
        raise FitError(
            f"an `offset` is beyond {MAX_OFFSET:.0f}, and so no logarithm: give a "
            "time at risk or a population as `exposure`"
        )


def _find_baseline(value: Value, columns: Columns) -> int:
    if not (names := select_names([value], columns.classes)):
        raise ValueError(
            f"`baseline` is `{format_value(value)}`, but the classes of "
            f"`{columns.target}` are {moments.name_columns(columns.classes)}: name one"
        )
    return columns.classes.index(names[0])


def _discriminate(
    products: Products, shares: Array, contrasts: Array
) -> tuple[Array, Array]:
    """Returns the intercepts and coefficients of linear discriminant analysis.

    They equal those of logistic regression if the classes are normally distributed with
    one covariance, so they are a good start for Newton's method.
    """
    covariance, cross, ridge = (x / products.weight for x in products[1:])
    codes = contrasts - shares @ contrasts
    code_covariance = (codes.T * shares) @ codes
    slopes = np.linalg.solve(code_covariance, cross.T).T
    total = covariance + ridge / np.diag(code_covariance).mean()
    # If the classes hardly overlap, the covariance within them would give coefficients
    # that are too large, so the total covariance is used instead.
    do_overlap = np.sum(solve(total, slopes) * cross) < 0.7
    weights = solve(total - do_overlap * slopes @ cross.T, slopes)
    logits = np.log(shares) - np.sum((slopes @ codes.T) * (weights @ codes.T), 0) / 2
    centered = contrasts - contrasts.mean(0)
    return np.linalg.lstsq(centered, logits - logits.mean())[0], weights
