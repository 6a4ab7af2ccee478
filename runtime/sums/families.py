"""What sets the regressions apart: the distribution of the target, given its scores."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.sums import Linear, Logistic, Poisson
from diamond.runtime.data.dataset import OFFSET
from diamond.runtime.data.table.values import Value, format_value, select_names
from diamond.runtime.sums import degeneracy, likelihoods, moments
from diamond.runtime.sums.contract import LOSS, Arrays, Columns, FitError, Rows
from diamond.runtime.sums.moments import Array, solve

RegressionTerm = Linear | Logistic | Poisson
Guess = tuple[Array, Array | None]
MAX_OFFSET = 50.0  # of a rate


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
        tally: `rows -> sums` that do not depend on the parameters.
        guess: `(totals, products) -> intercepts and weights` to start from. Without
            weights, the fit begins with the null model.
        assess: `(params, totals, their loss) -> the parameters that measure the fit`.
        predict: `scores [rows, outputs] -> predictions`, in JAX.
        measure: `(predictions, y) -> metrics of each row`, in JAX.
        separation: How coefficients grow without bound, if they can.
        is_least_squares: The loss is quadratic, and the residuals give the variance.
        curvature: That of every row at scores of zero.
        reported: `[sets, outputs]`, which gives the sets of coefficients to show.
        classes: The class of each set, if there are classes.
        ratio: What the exponential of a coefficient is, if anything.
        find_cancelled: `totals -> a loss` whose rounding errors a loss near 0 has too.
        notes: What a reader of the result must know.
    """

    differentiate: Callable[[Array, Array], likelihoods.Derivatives]
    tally: Callable[[Rows], Arrays]
    guess: Callable[[Arrays, Products], Guess]
    assess: Callable[[Arrays, Arrays, Any], Arrays]
    predict: Callable[[Any], Any]
    measure: Callable[[Any, Any], dict[str, Any]]
    separation: degeneracy.Separation | None = None
    is_least_squares: bool = False
    curvature: float = 1.0
    reported: Array = np.ones((1, 1))
    classes: tuple[str, ...] = ()
    ratio: str | None = None
    find_cancelled: Callable[[Arrays], Any] = lambda totals: 0.0
    notes: tuple[str, ...] = ()


def is_plain(term: RegressionTerm) -> bool:
    """Returns whether a model is `linear` or `logistic` with no setting but `l2`.

    Policies were written for the sums and passes of these, so they spend no more.
    """
    return term in (Linear(term.l2), Logistic(term.l2))


def get_offsets(rows: Rows) -> Array | None:
    """Returns what is added to the score of each row, if anything."""
    return getattr(rows, "roles", {}).get(OFFSET)


def make_gaussian(term: Linear, columns: Columns) -> Family:
    """Returns the family of `linear`."""
    sums_logs = not is_plain(term)
    caveat = "The log-likelihood and AIC hold only for rows without weights."

    def tally(rows: Rows) -> Arrays:
        sums: Arrays = {"rows": np.array(np.count_nonzero(rows.weights), float)}
        if sums_logs:
            sums["log_weights"] = np.log(rows.weights[rows.weights > 0]).sum()
        return sums

    def guess(totals: Arrays, products: Products) -> Guess:
        weight, scatter, cross, ridge = products
        return -totals["gradient"][0] / weight, solve(scatter + ridge, cross)

    def assess(params: Arrays, totals: Arrays, loss: Any) -> Arrays:
        gram, rows = moments.unpack_gram(totals["hessian"][0]), totals["rows"]
        slopes, likelihood = params["weights"][1:, 0], 0.0
        explained = slopes @ moments.find_scatter(gram, term.intercept) @ slopes
        has_residuals = loss and rows > np.count_nonzero(params["spread"])
        if has_residuals and (sums_logs or np.isclose(gram[0, 0], rows, rtol=1e-12)):
            entropy = rows * (np.log(2 * np.pi * loss / rows) + 1)
            likelihood = (totals.get("log_weights", 0.0) - entropy) / 2
        return _record_fit(rows, loss, loss + explained, likelihood)

    return Family(
        likelihoods.squared_error,
        tally,
        guess,
        assess,
        predict=lambda scores: scores[:, 0],
        measure=lambda values, y: {LOSS: (values - y) ** 2},
        is_least_squares=True,
        notes=() if sums_logs else (caveat,),
    )


def make_categorical(term: Logistic, columns: Columns) -> Family:
    """Returns the family of `logistic`, which predicts a logit for each class."""
    classes, target = columns.classes, columns.target
    if len(classes) < 2:
        raise ValueError(f"`logistic` needs two classes, but `{target}` has one")
    moments.check_unknowns((1 + len(columns.features)) * (len(classes) - 1))
    contrasts = likelihoods.make_contrasts(len(classes))
    is_binary, notes = len(classes) == 2, []
    reported = contrasts[1:] if is_binary else contrasts
    if term.baseline is not None:
        baseline = _find_baseline(term.baseline, columns)
        reported = contrasts - contrasts[baseline]
        notes.append(f"Odds are those of a class against `{classes[baseline]}`.")
    elif not is_binary:
        notes.append("Coefficients add up to 0. Set `baseline` for odds ratios.")
    if term.firth:
        notes.append("The fit has Firth's penalty, which deviance and AIC leave out.")

    def check_binary(setting: str) -> None:
        if not is_binary:
            raise ValueError(
                f"{setting} is not built yet for the {len(classes)} classes of "
                f"`{target}`: remove it, or keep two classes with `where`"
            )

    if term.firth or term.auroc:
        check_binary("`firth`" if term.firth else "`auroc`")

    def tally(rows: Rows) -> Arrays:
        sums: Arrays = {"classes": np.bincount(rows.y, rows.weights, len(classes))}
        if (offsets := get_offsets(rows)) is not None:
            check_binary("an offset")
            sums["offsets"] = offsets @ rows.weights
        return sums

    def guess(totals: Arrays, products: Products) -> Guess:
        shares = totals["classes"] / products.weight
        if not shares.all():
            raise FitError(
                f"class `{classes[shares.argmin()]}` of `{target}` has no training row "
                "with a weight: delete its rows, hold out fewer, or number the classes "
                "of arrays from 0 without gaps"
            )
        if "offsets" in totals or term.firth or not term.intercept:
            offset = totals.get("offsets", 0.0) / products.weight
            return np.log(shares[1] / shares[0]) - offset, None
        return _discriminate(products, shares, contrasts)

    def assess(params: Arrays, totals: Arrays, loss: Any) -> Arrays:
        sizes = totals["classes"]
        null = params["null_deviance"] or -2 * sizes @ np.log(sizes / sizes.sum())
        fit = _record_fit(columns.num_rows, 2 * loss, null, -loss)
        return fit | ({"log_odds": np.log(sizes[1] / sizes[0])} if term.auroc else {})

    def measure(logits: Any, y: Any) -> dict[str, Any]:
        losses = -jnp.take_along_axis(jax.nn.log_softmax(logits), y[:, None], 1)[:, 0]
        return {LOSS: losses, "accuracy": logits.argmax(1) == y}

    return Family(
        partial(likelihoods.cross_entropy, contrasts=contrasts),
        tally,
        guess,
        assess,
        predict=lambda scores: scores @ contrasts.T,
        measure=measure,
        separation=None
        if term.firth
        else degeneracy.separate_classes(columns, contrasts),
        curvature=float(np.var(contrasts[:, 0])),
        reported=reported,
        classes=classes[-len(reported) :],
        ratio="odds_ratio" if is_binary or term.baseline is not None else None,
        notes=tuple(notes),
    )


def make_poisson(term: Poisson, columns: Columns) -> Family:
    """Returns the family of `poisson`, which predicts the mean count."""
    from scipy.special import gammaln  # Other models start without SciPy.

    def tally(rows: Rows) -> Arrays:
        (_, y, weights), offsets = rows, get_offsets(rows)
        if (y < 0).any():
            raise FitError(f"`{columns.target}` has a negative count: correct it")
        if offsets is not None and (np.abs(offsets) > MAX_OFFSET).any():
            raise FitError(
                f"an `offset` is beyond {MAX_OFFSET:.0f}, and so no logarithm: give a "
                "time at risk or a population as `exposure`"
            )
        return {
            "counts": y @ weights,
            "exposure": weights.sum() if offsets is None else np.exp(offsets) @ weights,
            # The log-likelihood if each count were its own mean.
            "saturated": (y * np.log(y + (y == 0)) - y - gammaln(y + 1)) @ weights,
        }

    def guess(totals: Arrays, products: Products) -> Guess:
        if not totals["counts"]:
            raise FitError(
                f"`{columns.target}` is 0 in all training rows, so no rate can be "
                "estimated: check `target` and `where`"
            )
        return np.log(totals["counts"] / totals["exposure"]), None

    def assess(params: Arrays, totals: Arrays, loss: Any) -> Arrays:
        null, likelihood = params["null_deviance"], totals["saturated"] - loss
        return _record_fit(columns.num_rows, 2 * loss, null, likelihood)

    return Family(
        likelihoods.poisson_deviance,
        tally,
        guess,
        assess,
        predict=lambda scores: jnp.exp(scores[:, 0]),
        measure=lambda means, y: {LOSS: jax.scipy.special.kl_div(y, means)},
        separation=degeneracy.separate_zeros(columns),
        ratio="rate_ratio",
        find_cancelled=lambda totals: 1e-3 * totals["counts"],
    )


def _record_fit(rows: Any, deviance: Any, null: Any, likelihood: Any) -> Arrays:
    return {
        "num_rows": np.array(rows, float),
        "deviance": np.array(deviance, float),
        "null_deviance": np.array(null, float),
        "log_likelihood": np.array(likelihood, float),
    }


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
