"""Robust and clustered standard errors, from a pass at the solution.

    covariance = factor * H^-1 (sum_g s_g s_g^T) H^-1

H is the Hessian, and s_g the gradient of cluster g. For robust errors each row is a
cluster. With G clusters the factor is G / (G - 1), and for least squares with n rows
and k coefficients (n - 1) / (n - k) times that: the defaults of R's `sandwich::vcovCL`.
"""

import numpy as np

from diamond.runtime.data.dataset import CLUSTER
from diamond.runtime.sums import moments
from diamond.runtime.sums.contract import Arrays, FitError, StudyRows
from diamond.runtime.sums.linear_model import LinearModel, count_coefficients
from diamond.runtime.sums.moments import Array
from diamond.runtime.sums.newton import unpack_hessian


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


def sum_sandwich(model: LinearModel, params: Arrays, rows: StudyRows) -> Arrays:
    """Returns those sums for a regression."""
    design, scores = model.make_design(params, rows)
    gradients = design[:, None] * model.family.differentiate(scores, rows.y).slopes
    return sum_gradient_products(np.concatenate(gradients), rows)


def find_sandwich(model: LinearModel, params: Arrays, totals: Arrays) -> Arrays:
    """Returns the parameters that hold the covariance."""
    weights, count = params["weights"], totals["clusters"]
    if count < 2:
        raise FitError(
            f"`errors = {model.term.errors}` needs several rows or groups, but there "
            "is one: check the table's `group`, or remove `errors`"
        )
    factor = count / (count - 1)
    if model.family.is_least_squares:
        freedom = params["num_rows"] - count_coefficients(params)
        factor *= (params["num_rows"] - 1) / freedom if freedom > 0 else 0
    hessian = unpack_hessian(totals).reshape(weights.size, -1)
    inverse = moments.invert(hessian, np.repeat(params["spread"] > 0, weights.shape[1]))
    covariance = inverse @ moments.unpack_gram(totals["gradient_products"]) @ inverse
    return model.store_covariance(params, factor * covariance) | {"clusters": count}
