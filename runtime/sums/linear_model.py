"""A generalized linear model: its parameters, and what they mean for rows."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.runtime.data.dataset import OFFSET
from diamond.runtime.sums import moments
from diamond.runtime.sums.contract import LOSS, Arrays, Columns, Rows
from diamond.runtime.sums.families import Family, RegressionTerm, get_offsets
from diamond.runtime.sums.moments import Array


@dataclass(frozen=True)
class LinearModel:
    """Scores that are linear in the columns, for a target of some family."""

    term: RegressionTerm
    columns: Columns
    family: Family

    def init(self, seed: int) -> Arrays:
        """Returns the parameters before the first pass."""
        size = 1 + len(self.columns.features)
        num_sets, outputs = self.family.reported.shape
        shapes: dict[str, Any] = {
            "center": size - 1,
            "spread": size,  # 1 for the intercept, and 0 for a column that is left out
            "weights": (size, outputs),  # of the rows of `make_design`
            "step": (size, outputs),  # the last change of the weights
            "errors": (size, num_sets),  # in the columns' units; 0 if none
            "objective": (),  # before that step
            "descent": (),  # its fall, if it were linear in the step
            "num_steps": (),
            "is_done": (),
            # The rest stay zero in a run that ended in format 2.
            "basis": moments.count_pairs(size),  # a triangle, if columns are whitened
            "covariance": moments.count_pairs(size * outputs),  # that of the weights
            "fits_null": (),  # whether only the intercept moves as yet
            "num_rows": (),
            "deviance": (),
            "null_deviance": (),
            "log_likelihood": (),  # 0 if unknown
        }
        params = {name: np.zeros(shape) for name, shape in shapes.items()}
        if not self.term.intercept:  # The origin is that of the unscaled columns.
            params["center"] -= np.divide(*moments.get_units(self.columns))
        return params

    def get_basis(self, params: Arrays) -> Array:
        """Returns the matrix by which `make_design` mixes the columns."""
        if not is_whitened(params):
            return np.eye(len(params["spread"]))
        return np.tril(moments.unpack_gram(params["basis"]))

    def make_design(self, params: Arrays, rows: Rows) -> tuple[Array, Array]:
        """Returns `[1 + features, rows]`, and the scores as `[outputs, rows]`."""
        design = moments.augment(rows.x, params["center"])
        if is_whitened(params):
            design = self.get_basis(params) @ design
        scores, offsets = params["weights"].T @ design, get_offsets(rows)
        # The start needs all rows to curve alike.
        may_shift = params["num_steps"] or self.family.is_least_squares
        return design, scores + offsets if offsets is not None and may_shift else scores

    def map_to_units(self, params: Arrays) -> Array:
        """Returns the matrix that converts weights to the columns' own units."""
        shift, scale = moments.get_units(self.columns)
        matrix = np.diag(np.r_[1, 1 / scale])
        matrix[0, 1:] = -params["center"] - shift / scale
        return matrix @ self.get_basis(params).T if is_whitened(params) else matrix

    def find_coefficients(self, params: Arrays) -> Array:
        """Returns `[1 + features, sets]`, in the columns' own units."""
        weights = self.map_to_units(params) @ params["weights"]
        return np.asarray(weights @ self.family.reported.T)

    def store_covariance(self, params: Arrays, covariance: Array) -> Arrays:
        """Returns the parameters that follow from the weights' covariance."""
        reported, to_units = self.family.reported, self.map_to_units(params)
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
        return jnp.asarray(self.family.predict(scores + offsets))

    def measure(
        self, params: Any, batch: Mapping[str, jax.Array]
    ) -> dict[str, jax.Array]:
        """Returns the metrics of each held-out row."""
        offsets = batch[OFFSET][:, None] if OFFSET in batch else 0.0
        predictions = self.predict(params, batch["x"], offsets)
        metrics = self.family.measure(predictions, batch["y"])
        return metrics | moments.weigh_loss(metrics[LOSS], batch)

    def export(self, params: Arrays) -> Arrays:
        """Returns the coefficients as scikit-learn lays them out."""
        weights = self.find_coefficients(params)
        return {"intercept": weights[0], "coefficients": weights[1:].T}


def is_whitened(params: Arrays) -> Any:
    """Returns whether the weights are those of mixes of the columns."""
    return params["basis"][0] != 0


def count_coefficients(params: Arrays) -> int:
    """Returns how many are estimated."""
    return int(np.count_nonzero(params["spread"]) * params["weights"].shape[1])
