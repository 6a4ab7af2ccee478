"""Defines what all regressions share: their parameters, scores and predictions.

A row's *score* is its linear predictor. It is computed in coordinates that keep sums of
products accurate:

    design = basis @ [1, x - center]
    scores = weights^T design + offset

`offset` is a known term that the data may give for each row. `center` is near the
columns' means. `basis` is the identity unless columns are nearly collinear, and then it
decorrelates, or *whitens*, them (`whitening.py`). The parameter `weights` holds the
coefficients in these coordinates, and is not to be confused with the weights of the
rows. `map_to_units` converts back to the table's own units.

A model has one *output*, or score for each row, except that K classes have K - 1. The
coefficients are reported in *sets*, each with one coefficient for each feature. Most
models have a single set. A logistic regression has one for each class if there are more
than two classes, or if its setting `baseline` names a class with which to compare the
others.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.runtime.core.data.dataset import OFFSET
from diamond.runtime.core.tasks.sums_contract import Arrays, Columns, Rows, StudyRows
from diamond.runtime.extensions.statistics import moments
from diamond.runtime.extensions.statistics.moments import Array

# The solver stores this huge value if it does not know the objective, its penalized
# loss. Whatever value the next pass finds then counts as an improvement.
NO_OBJECTIVE = 1e300


class Products(NamedTuple):
    """The centered sums of products from the first pass, for the fitted columns."""

    weight: float
    scatter: Array  # [columns, columns]
    cross: Array  # [columns, outputs], with the target
    ridge: Array  # [columns, columns]: the penalty


class Guess(NamedTuple):
    """The coefficients at which Newton's method starts.

    They count as a step from a model that has only the intercept `origin` and whose
    loss is `loss`. If the guess turns out to be worse, the solver moves back towards
    that model.
    """

    intercepts: Any
    slopes: Any
    loss: Any
    origin: Any = 0.0


class LinearModel(ABC):
    """A model whose scores are linear in the columns. Subclasses add a likelihood."""

    # Least squares estimates the variance of the target from the residuals.
    is_least_squares = False
    # A Cox model multiplies `exp(score)` by an arbitrary function of time, its
    # *baseline*. Adding a constant to all scores would only rescale that function, so a
    # model with a baseline has no intercept.
    has_baseline = False
    # This is the second derivative of every row's loss when all scores are zero.
    # Dividing the first pass's Hessian by it gives the columns' sums of products.
    curvature = 1.0
    # This matrix, `[sets, outputs]`, maps the outputs to the reported coefficients.
    reported: Array = np.ones((1, 1))
    # These are the names of the classes to which the sets belong.
    classes: tuple[str, ...] = ()
    # This names the exponential of a coefficient, such as `odds_ratio`.
    ratio: str | None = None
    # These are the indices of the features that are tested together, such as the levels
    # of one category, by the name of their *term*.
    terms: Mapping[str, Sequence[int]] = {}

    def __init__(self, term: Any, columns: Columns) -> None:
        self.term, self.columns = term, columns
        self.l2: float = getattr(term, "l2", 0.0)
        self.has_intercept: bool = getattr(term, "intercept", False)
        if not columns.features and not self.has_intercept:
            raise ValueError("the model has no intercept: add `inputs` or `categories`")
        moments.check_unknowns(1 + len(columns.features))

    @abstractmethod
    def statistics(self, params: Arrays, rows: StudyRows) -> Arrays:
        """Sums the loss, its `gradient` and the triangles of its `hessian`."""

    @abstractmethod
    def find_row_gradients(self, params: Arrays, rows: StudyRows) -> Array:
        """Returns each row's unweighted gradient, as `[coefficients, rows]`."""

    @abstractmethod
    def survey(self, totals: Arrays) -> Arrays:
        """Checks the first pass's sums, and returns parameters to keep from them.

        All coefficients are zero in that pass.
        """

    @abstractmethod
    def guess(self, totals: Arrays, products: Products) -> Guess:
        """Returns a start for Newton's method, from the sums of the first pass."""

    @abstractmethod
    def measure_fit(self, params: Arrays) -> dict[str, Any]:
        """Returns the goodness-of-fit statistics of a finished, unpenalized fit."""

    def assess(self, params: Arrays, totals: Arrays, loss: Any) -> Arrays:
        """Returns the parameters that `measure_fit` reads, given the latest `loss`."""
        return {"deviance": 2 * loss, "num_rows": np.array(1.0 * self.columns.num_rows)}

    def explain_separation(self, names: str, totals: Arrays) -> str:
        """Returns the message if the coefficients of columns grow without bound."""
        # The coefficients of least squares are always finite, so it needs no message.
        # All other models override this method.
        raise NotImplementedError

    def iter_notes(self, params: Arrays) -> Iterator[str]:
        """Yields the model's caveats, which are printed below its results."""
        yield from ()

    def convert_scores(self, scores: Any) -> Any:
        """Converts scores of shape `[rows, outputs]` to predictions, in JAX."""
        return scores[:, 0]

    def init(self, seed: int) -> Arrays:
        """Returns the parameters before the first pass."""
        size = 1 + len(self.columns.features)
        num_sets, outputs = self.reported.shape
        shapes: dict[str, Any] = {
            "center": size - 1,
            "spread": size,  # 1 for the intercept, and 0 for a column that is left out
            # The coefficients apply to the design that `make_design` returns.
            "weights": (size, outputs),
            "step": (size, outputs),  # the last change of the weights
            # The standard errors are in the columns' units, and 0 if there are none.
            "errors": (size, num_sets),
            # The objective is the value from before the last step.
            "objective": (),
            # The descent is how much the gradient predicted that the last step would
            # lower the objective.
            "descent": (),
            "num_steps": (),
            "is_done": (),
            # A stored run may lack all parameters from here on, and has zeros then.
            # The basis is a lower triangle, and zero unless the columns are whitened.
            "basis": moments.count_pairs(size),
            # This is the lower triangle of the covariance of `weights`.
            "covariance": moments.count_pairs(size * outputs),
            # Moving `center` shifts all scores, and only an intercept can make up for
            # that. So a model without one leaves `center` alone, and stores here the
            # columns' means minus `center`.
            "off_center": size - 1,
            "num_rows": (),
            "deviance": (),
            "null_deviance": (),  # 0 if unknown
            "saturated": (),  # the part of the log-likelihood that no fit changes
        }
        params = {name: np.zeros(shape) for name, shape in shapes.items()}
        # Without an intercept, the score must be zero where the columns are zero in
        # their original units. If they were standardized, `center` is set to that
        # point.
        if not self.has_intercept:
            params["center"] -= np.divide(*moments.get_units(self.columns))
        return params

    def get_basis(self, params: Arrays) -> Array:
        """Returns the matrix by which `make_design` mixes the columns."""
        if not is_whitened(params):
            return np.eye(len(params["spread"]))
        return np.tril(moments.unpack_gram(params["basis"]))

    def make_design(self, params: Arrays, rows: Rows) -> tuple[Array, Array]:
        """Returns the design, `[1 + features, rows]`, and scores, `[outputs, rows]`."""
        design = moments.augment(rows.x, params["center"])
        if is_whitened(params):
            design = self.get_basis(params) @ design
        scores, offsets = params["weights"].T @ design, get_offsets(rows)
        return design, scores if offsets is None else scores + offsets

    def map_to_units(self, params: Arrays) -> Array:
        """Returns the matrix that converts weights to the columns' own units."""
        shift, scale = moments.get_units(self.columns)
        matrix = np.diag(np.r_[1, 1 / scale])
        matrix[0, 1:] = -params["center"] - shift / scale
        return matrix @ self.get_basis(params).T if is_whitened(params) else matrix

    def find_coefficients(self, params: Arrays) -> Array:
        """Returns `[1 + features, sets]`, in the columns' own units."""
        weights = self.map_to_units(params) @ params["weights"]
        return np.asarray(weights @ self.reported.T)

    def store_covariance(self, params: Arrays, covariance: Array) -> Arrays:
        """Returns the parameters that store this covariance and its standard errors."""
        reported, to_units = self.reported, self.map_to_units(params)
        blocks = covariance.reshape(2 * params["weights"].shape)
        by_class = np.einsum("iajb,ka,kb->kij", blocks, reported, reported)
        variances = np.sum((to_units @ by_class) * to_units, -1).T
        errors = np.sqrt(np.maximum(variances, 0))
        return {"errors": errors, "covariance": moments.pack_triangle(covariance)}

    def predict(self, params: Any, x: jax.Array, offsets: Any = 0.0) -> jax.Array:
        """Returns a number for each row, or a logit for each row and class."""
        weights, size = params["weights"], len(params["weights"])
        basis = jnp.zeros((size, size)).at[jnp.tril_indices(size)].set(params["basis"])
        weights = jnp.where(is_whitened(params), basis.T @ weights, weights)
        scores = (x - params["center"]) @ weights[1:] + weights[0]
        return jnp.asarray(self.convert_scores(scores + offsets))

    def export(self, params: Arrays) -> Arrays:
        """Returns the coefficients as scikit-learn lays them out."""
        weights = self.find_coefficients(params)
        intercept = {} if self.has_baseline else {"intercept": weights[0]}
        return intercept | {"coefficients": weights[1:].T}


def get_offsets(rows: Rows) -> Array | None:
    """Returns what is added to the score of each row, if anything."""
    return getattr(rows, "roles", {}).get(OFFSET)


def is_whitened(params: Arrays) -> Any:
    """Returns whether the design is decorrelated by a basis other than the identity."""
    return params["basis"][0] != 0


def count_coefficients(params: Arrays) -> int:
    """Returns the number of estimated coefficients, without the columns left out."""
    return int(np.count_nonzero(params["spread"]) * params["weights"].shape[1])
