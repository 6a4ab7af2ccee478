"""`kmeans`: clusters rows by Lloyd's algorithm, without using a row as a start.

    center_k <- mean of the rows that are nearest to center_k

The usual initializations take rows as the first centers, and those rows would have to
leave their site, the holder of the data. Here the first pass over the rows finds the
mean and standard deviation of each column, and the centers start at random points
around that mean. A center without rows moves next to the center of the cluster with the
largest squared error, and so splits that cluster (Linde, Buzo and Gray, "An algorithm
for vector quantizer design", 1980).

A site sends `clusters * (features + 2) + features + 1` numbers a pass. If its policy
demands several rows behind each sum, the site *closes* the clusters in which it has
fewer, and counts their rows for the nearest open one (`close_small_clusters`).
"""

from collections.abc import Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.sums import KMeans
from diamond.runtime.core.tasks.sums_contract import LOSS, Arrays, Columns, Rows, Sums
from diamond.runtime.core.training.engine import FitError
from diamond.runtime.extensions.statistics import moments

# The first centers are normally distributed around the mean, with this fraction of each
# column's standard deviation. A center that starts further out is often nearest to no
# row at all.
RADIUS = 0.3
# A site adds a mask of its closed clusters to its own copy of the parameters, under
# this key. The mask is neither sent nor saved.
CLOSED = "is_closed"


def kmeans(term: KMeans, columns: Columns, tolerance: float) -> Sums:
    """Builds the model, which is done when all centers have rows and stop moving."""
    shape = (term.clusters, len(columns.features))

    def init(seed: int) -> Arrays:
        return {
            "mean": np.zeros(shape[1]),
            "centers": np.zeros(shape),  # relative to the mean
            "sizes": np.zeros(shape[0]),
            "directions": np.random.default_rng(seed).normal(size=shape),
            "has_started": np.zeros(()),
            "is_done": np.zeros(()),
        }

    def statistics(params: Arrays, rows: Rows) -> Arrays:
        centers, x = params["centers"], rows.x - params["mean"]
        nearest = _find_nearest(params, x)
        offsets = x - centers[nearest]
        weighted = offsets * rows.weights[:, None]
        squares = weighted * offsets
        return {
            LOSS: squares.sum(),
            "sizes": np.bincount(nearest, rows.weights, shape[0]),
            "offsets": np.stack(
                [np.bincount(nearest, x, shape[0]) for x in weighted.T], 1
            ),
            "errors": np.bincount(nearest, squares.sum(1), shape[0]),
            "squares": squares.sum(0),
        }

    def update(params: Arrays, totals: Arrays) -> Arrays:
        sizes = totals["sizes"]
        # Until the centers are placed they all equal the mean, so every row falls in
        # the first cluster, whose sums thus cover all rows.
        if not params["has_started"]:
            mean, spread, is_accurate = moments.find_moments(
                params["mean"], sizes[0], totals["offsets"][0], totals["squares"]
            )
            centers = RADIUS * spread * params["directions"] * is_accurate
            return params | {
                "mean": mean,
                "centers": centers,
                "has_started": np.array(is_accurate, float),
            }
        moves = totals["offsets"] / np.where(sizes > 0, sizes, 1)[:, None]
        centers = params["centers"] + moves
        radius = np.sqrt(totals[LOSS] / sizes.sum())
        rounding = moments.ROUNDING * np.abs(centers).max()
        is_still = np.abs(moves).max() <= tolerance * radius + rounding
        errors = totals["errors"] - np.sum(moves * totals["offsets"], 1)
        is_wide = errors > 1e-9 * totals["errors"] + sizes * rounding**2
        empty = np.flatnonzero(sizes == 0)
        wide = np.argsort(-errors * is_wide)[: is_wide.sum()]
        if len(empty) and not len(wide) and is_still:
            raise FitError(
                f"the rows have only {shape[0] - len(empty):,} distinct values of "
                f"{moments.name_columns(columns.features)}, too few for {shape[0]:,} "
                "clusters: lower `clusters`"
            )
        for new, old in zip(empty, wide, strict=False):
            direction = params["directions"][new] * np.sqrt(totals["squares"])
            length = 0.1 * np.sqrt(errors[old] / sizes[old])
            nudge = length * direction / np.linalg.norm(direction)
            centers[new], centers[old] = centers[old] + nudge, centers[old] - nudge
        is_done = np.array(is_still and not len(empty), float)
        return params | {"centers": centers, "sizes": sizes, "is_done": is_done}

    def predict(params: Any, x: jax.Array) -> jax.Array:
        centers, x = params["centers"], x - params["mean"]
        return jnp.argmin(jnp.sum(centers**2, 1) / 2 - x @ centers.T, 1)

    def measure(params: Any, batch: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        nearest = jnp.asarray(params["centers"])[predict(params, batch["x"])]
        offsets = batch["x"] - params["mean"] - nearest
        return moments.weigh_loss(jnp.sum(offsets**2, 1), batch)

    def export(params: Arrays) -> Arrays:
        shift, scale = moments.get_units(columns)
        centers = shift + scale * (params["mean"] + params["centers"])
        return {"centers": centers, "sizes": params["sizes"]}

    def tabulate(params: Arrays) -> list[dict[str, Any]]:
        values = np.c_[params["sizes"], export(params)["centers"]]
        clusters = {f"cluster_{k}": row for k, row in enumerate(values)}
        return moments.make_table(("(size)", *columns.features), clusters)

    return Sums(
        init,
        statistics,
        update,
        lambda _, params: bool(params["is_done"]),
        predict,
        measure,
        tabulate=tabulate,
        export=export,
    )


def close_small_clusters(
    params: Arrays, chunks: Iterable[Rows], min_rows: int
) -> Arrays | None:
    """Returns parameters under which no cluster has only a few of a site's rows.

    The result is None if that already holds for `params`. `chunks` are all the site's
    training rows, of which there are at least `min_rows`.

    The rows of a small cluster are moved and not left out, because the first pass sends
    the sum of all rows, from which the sum of the omitted ones could be computed. This
    protects each pass by itself. The difference between two passes can still reveal a
    row that has changed its cluster, so a written policy refuses the model.
    """
    if not params["has_started"]:  # All rows are still in the first cluster.
        return None
    counts = np.zeros(len(params["centers"]), int)
    for rows in chunks:
        nearest = _find_nearest(params, rows.x - params["mean"])
        counts += np.bincount(nearest[rows.weights > 0], minlength=len(counts))
        # For most data, the first chunk settles it, and the rest need not be read.
        if counts.min() >= min_rows:
            return None
    # Empty clusters are closed too, or the moved rows could form a small one there.
    is_closed = counts < min_rows
    if not counts[is_closed].any():
        return None
    # If all clusters are small, the largest stays open and gets all rows.
    is_closed[counts.argmax()] = False
    return params | {CLOSED: is_closed}


def _find_nearest(params: Arrays, x: moments.Array) -> moments.Array:
    """Returns the index of each row's nearest open center, given `rows.x - mean`."""
    centers = params["centers"]
    norms = np.where(params.get(CLOSED, False), np.inf, np.sum(centers**2, 1) / 2)
    return np.asarray((norms - x @ centers.T).argmin(1))
