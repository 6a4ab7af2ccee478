"""What sets the regressions apart: the distribution of the target, given its scores."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.runtime.sums import degeneracy, likelihoods, moments
from diamond.runtime.sums.contract import LOSS, Arrays, Columns, FitError, Rows
from diamond.runtime.sums.moments import Array, solve


class Products(NamedTuple):
    """The sums of the first pass about the means, for the columns in use."""

    weight: float
    scatter: Array  # [columns, columns]
    cross: Array  # [columns, outputs], with the target
    ridge: Array  # [columns, columns]: the penalty


class Family(NamedTuple):
    """A family of generalized linear models, with its canonical link.

    Attributes:
        differentiate: `(scores, y) -> the loss of each row, with two derivatives`.
        count: `rows -> sums` that do not depend on the parameters.
        guess: `(totals, products) -> intercepts and weights` to start from.
        predict: `scores [rows, outputs] -> predictions`, in JAX.
        measure: `(predictions, y) -> metrics of each row`, in JAX.
        separation: How coefficients grow without bound, if they can.
        is_least_squares: The loss is quadratic, and the residuals give the variance.
        curvature: That of every row at scores of zero.
        reported: `[sets, outputs]`, which gives the sets of coefficients to show.
        classes: The class of each set, if there are classes.
    """

    differentiate: Callable[[Array, Array], likelihoods.Derivatives]
    count: Callable[[Rows], Arrays]
    guess: Callable[[Arrays, Products], tuple[Array, Array]]
    predict: Callable[[Any], Any]
    measure: Callable[[Any, Any], dict[str, Any]]
    separation: degeneracy.Separation | None = None
    is_least_squares: bool = False
    curvature: float = 1.0
    reported: Array = np.ones((1, 1))
    classes: tuple[str, ...] = ()


def make_gaussian(term: Any, columns: Columns) -> Family:
    """Returns the family of `linear`."""

    def count(rows: Rows) -> Arrays:
        return {"rows": np.array(np.count_nonzero(rows.weights), float)}

    def guess(totals: Arrays, products: Products) -> tuple[Array, Array]:
        weight, scatter, cross, ridge = products
        return -totals["gradient"][0] / weight, solve(scatter + ridge, cross)

    return Family(
        likelihoods.squared_error,
        count,
        guess,
        predict=lambda scores: scores[:, 0],
        measure=lambda values, y: {LOSS: (values - y) ** 2},
        is_least_squares=True,
    )


def make_categorical(term: Any, columns: Columns) -> Family:
    """Returns the family of `logistic`, which predicts a logit for each class."""
    classes, target = columns.classes, columns.target
    if len(classes) < 2:
        raise ValueError(f"`logistic` needs two classes, but `{target}` has one")
    moments.check_unknowns((1 + len(columns.features)) * (len(classes) - 1))
    contrasts = likelihoods.make_contrasts(len(classes))
    reported = contrasts[1:] if len(classes) == 2 else contrasts

    def count(rows: Rows) -> Arrays:
        return {"classes": np.bincount(rows.y, rows.weights, len(classes))}

    def guess(totals: Arrays, products: Products) -> tuple[Array, Array]:
        shares = totals["classes"] / products.weight
        if not shares.all():
            raise FitError(
                f"class `{classes[shares.argmin()]}` of `{target}` has no training row "
                "with a weight: delete its rows, hold out fewer, or number the classes "
                "of arrays from 0 without gaps"
            )
        return _discriminate(products, shares, contrasts)

    def measure(logits: Any, y: Any) -> dict[str, Any]:
        losses = -jnp.take_along_axis(jax.nn.log_softmax(logits), y[:, None], 1)[:, 0]
        return {LOSS: losses, "accuracy": logits.argmax(1) == y}

    return Family(
        partial(likelihoods.cross_entropy, contrasts=contrasts),
        count,
        guess,
        predict=lambda scores: scores @ contrasts.T,
        measure=measure,
        separation=degeneracy.separate_classes(columns, contrasts),
        curvature=float(np.var(contrasts[:, 0])),
        reported=reported,
        classes=classes[-len(reported) :],
    )


def _discriminate(
    products: Products, shares: Array, contrasts: Array
) -> tuple[Array, Array]:
    """Returns the intercepts and weights that are exact for normal classes."""
    covariance, cross, ridge = (x / products.weight for x in products[1:])
    codes = contrasts - shares @ contrasts
    code_covariance = (codes.T * shares) @ codes
    slopes = np.linalg.solve(code_covariance, cross.T).T
    total = covariance + ridge / np.diag(code_covariance).mean()
    # Of classes that hardly overlap, the variance within would give weights too large.
    do_overlap = np.sum(solve(total, slopes) * cross) < 0.7
    weights = solve(total - do_overlap * slopes @ cross.T, slopes)
    logits = np.log(shares) - np.sum((slopes @ codes.T) * (weights @ codes.T), 0) / 2
    centered = contrasts - contrasts.mean(0)
    return np.linalg.lstsq(centered, logits - logits.mean())[0], weights
