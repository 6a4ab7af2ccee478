"""Robust and clustered standard errors, from a pass at the solution.

    covariance = factor * H^-1 (sum_g s_g s_g^T) H^-1

H is the Hessian, and s_g the gradient of cluster g. For robust errors each row is a
cluster. With G clusters the factor is G / (G - 1), and for least squares with n rows
and k coefficients (n - 1) / (n - k) times that: the defaults of R's `sandwich::vcovCL`.
"""

from collections.abc import Iterator

import numpy as np

from diamond.runtime.data.dataset import CLUSTER
from diamond.runtime.sums import moments
from diamond.runtime.sums.contract import Arrays, FitError, StudyRows
from diamond.runtime.sums.linear_model import LinearModel, count_coefficients
from diamond.runtime.sums.moments import Array
from diamond.runtime.sums.newton import unpack_hessian

FEW_CLUSTERS = 30


def sum_gradient_products(gradients: Array, rows: StudyRows) -> Arrays:
    """Sums the outer products of the clusters' gradients, and counts the clusters.

    Args:
        gradients: `[weights, rows]`, before the rows' weights.
        rows: All of a site, if they have the role `CLUSTER`.

    Raises:
        FitError: If the site's policy asks for more clusters.
    """
    has_weight = rows.weights > 0
    gradients = (gradients * rows.weights)[:, has_weight]
    if CLUSTER in rows.roles:
        names, codes = np.unique(rows.roles[CLUSTER][has_weight], return_inverse=True)
        if 0 < len(names) < rows.min_rows:
            raise FitError(
                f"a site has fewer than the {rows.min_rows} groups that its policy's "
                "`rows` asks for behind a sum: use a finer `group` or `errors = robust`"
            )
        gradients = np.stack([np.bincount(codes, x) for x in gradients])
    return {
        "gradient_products": moments.pack_triangle(gradients @ gradients.T),
        "clusters": np.array(gradients.shape[1], float),
    }


def wrap_products(inverse: Array, totals: Arrays, errors: str) -> Array:
    """Returns the covariance without a factor, given the inverse of the Hessian."""
    if totals["clusters"] < 2:
        raise FitError(
            f"`errors = {errors}` needs several rows or groups, but there "
            "is one: check the table's `group`, or remove `errors`"
        )
    products = moments.unpack_gram(totals["gradient_products"])
    return np.asarray(inverse @ products @ inverse)


def iter_notes(clusters: Array, num_coefficients: float) -> Iterator[str]:
    """Yields what a reader of clustered errors must know."""
    yield (
        "Each site forms its own clusters. A `group` with rows at several sites "
        "counts as several clusters, which can make the errors too small."
    )
    if 0 < clusters <= max(FEW_CLUSTERS, num_coefficients):
        yield f"With {clusters:.0f} clusters, the errors are unreliable."


def sum_sandwich(model: LinearModel, params: Arrays, rows: StudyRows) -> Arrays:
    """Returns `sum_gradient_products` for a regression."""
    design, scores = model.make_design(params, rows)
    gradients = design[:, None] * model.family.differentiate(scores, rows.y).slopes
    return sum_gradient_products(np.concatenate(gradients), rows)


def find_sandwich(model: LinearModel, params: Arrays, totals: Arrays) -> Arrays:
    """Returns the parameters that hold the covariance."""
    weights, count = params["weights"], totals["clusters"]
    hessian = unpack_hessian(totals).reshape(weights.size, -1)
    inverse = moments.invert(hessian, np.repeat(params["spread"] > 0, weights.shape[1]))
    covariance = wrap_products(inverse, totals, model.term.errors)
    factor = count / (count - 1)
    if model.family.is_least_squares:
        freedom = params["num_rows"] - count_coefficients(params)
        factor *= (params["num_rows"] - 1) / freedom if freedom > 0 else 0
    return model.store_covariance(params, factor * covariance) | {"clusters": count}
