"""`components`: finds principal components, the covariance's leading eigenvectors.

One pass over the rows sums the products from which the covariance matrix follows. If a
column's mean is far larger than its spread, those sums lose precision, so the pass is
repeated with the means subtracted from the rows. Each site, or holder of data, sends
`(features + 1) * (features + 2) / 2` numbers a pass. As in scikit-learn, the sign of a
component is chosen so that its largest entry is positive.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.sums import Components
from diamond.runtime.core.tasks.sums_contract import Arrays, Columns, Rows, Sums
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics import moments


def components(term: Components, columns: Columns, tolerance: float) -> Sums:
    """Builds `components`, which does not iterate and so ignores `tolerance`."""
    rank, width = term.rank, len(columns.features)
    moments.check_unknowns(width)
    if rank > width:
        raise ValueError(f"`rank = {rank}` exceeds the {width} input columns: lower it")

    def init(seed: int) -> Arrays:
        shapes: dict[str, Any] = {
            "mean": width,
            "components": (rank, width),
            "variances": rank,
            "shares": rank,
        }
        return {name: np.zeros(shape) for name, shape in shapes.items()}

    def statistics(params: Arrays, rows: Rows) -> Arrays:
        design = moments.augment(rows.x, params["mean"])
        return {"gram": moments.pack_gram(design, rows.weights)}

    def update(params: Arrays, totals: Arrays) -> Arrays:
        gram = moments.unpack_gram(totals["gram"])
        (mean, spread, is_accurate), scatter = moments.split_gram(params["mean"], gram)
        if not is_accurate:
            return params | {"mean": mean}
        if not spread.any():
            names = moments.name_columns(columns.features)
            raise FitError(f"all rows have the same {names}: choose other `inputs`")
        # NumPy's eigensolver (LAPACK) computes small eigenvalues more accurately if the
        # columns with the largest standard deviation come first.
        order = np.argsort(-spread)
        values, vectors = np.linalg.eigh(scatter[np.ix_(order, order)])
        values = np.maximum(values[::-1], 0)
        vectors = vectors[np.argsort(order), ::-1].T[:rank]
        largest = vectors[np.arange(rank), np.abs(vectors).argmax(1)]
        # The unbiased variance divides by n - 1. A row of weight w counts as w rows, so
        # n is the total weight. Small weights could bring that total down to 1 or less,
        # so n is never taken below the number of rows.
        count = max(columns.num_rows, gram[0, 0])
        unbiased = count / max(count - 1, 1)
        return {
            "mean": mean,
            "components": vectors * np.sign(largest)[:, None],
            "variances": values[:rank] / gram[0, 0] * unbiased,
            "shares": values[:rank] / values.sum(),
        }

    def predict(params: Any, x: jax.Array) -> jax.Array:
        return jnp.asarray((x - params["mean"]) @ params["components"].T)

    def measure(params: Any, batch: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        restored = predict(params, batch["x"]) @ params["components"]
        offsets = batch["x"] - params["mean"] - restored
        return moments.weigh_loss(jnp.sum(offsets**2, 1), batch)

    def export(params: Arrays) -> Arrays:
        shift, scale = moments.get_units(columns)
        return params | {"mean": shift + scale * params["mean"], "scale": scale}

    def tabulate(params: Arrays) -> list[dict[str, Any]]:
        values = np.c_[params["variances"], params["shares"], params["components"]]
        names = ("(variance)", "(share of variance)", *columns.features)
        return moments.make_table(
            names, {f"component_{k}": x for k, x in enumerate(values)}
        )

    return Sums(
        init,
        statistics,
        update,
        lambda _, params: bool(params["shares"].any()),
        predict,
        measure,
        max_passes=4,
        tabulate=tabulate,
        export=export,
    )
