"""`factors`: factorizes a matrix of ratings by alternating least squares.

    minimize  sum_i w_i * ((r_i - u_i . v_i)^2 + l2 * (|u_i|^2 + |v_i|^2))

The table's two categorical columns name a user and an item. Row i has the rating r_i,
the weight w_i, and the *factors* u_i of its user and v_i of its item, which are learned
vectors of length `rank`. The setting `l2` is the strength of the penalty. One pass over
the rows solves for all users' factors with the items' held fixed, and the next pass
does the reverse. The penalty is inside the sum, so it grows with the number of ratings,
as in Zhou et al., "Large-scale parallel collaborative filtering for the Netflix prize"
(2008).

Each site, or holder of data, sends `max(users, items) * (rank + 1) * (rank + 2) / 2`
numbers a pass. Each sum covers the ratings of a single user or item, so whoever
receives the sums can learn about individual users.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.dsl.vocabulary.sums import Factors
from diamond.runtime.core.tasks.sums_contract import LOSS, Arrays, Columns, Rows, Sums
from diamond.runtime.extensions.statistics import moments

SIDES = ("users", "items")


def factors(term: Factors, columns: Columns, tolerance: float) -> Sums:
    """Builds the model, which needs exactly two categorical columns."""
    # The scheme lists two names, but one with a `*` may match several columns.
    if len(columns.categories) != 2:
        names = moments.name_columns(columns.categories)
        raise ValueError(f"`factors` needs two `categories`, but has {names}")
    rank, sizes = term.rank, [len(values) for values in columns.categories.values()]

    def init(seed: int) -> Arrays:
        # Ratings are mostly positive, and the leading singular vectors of a positive
        # matrix have positive entries. Positive initial values therefore start closer
        # to the solution than values of random sign.
        items = np.abs(np.random.default_rng(seed).normal(size=(sizes[1], rank)))
        return {
            "users": np.zeros((sizes[0], rank)),
            "items": items / np.linalg.norm(items, axis=1, keepdims=True),
            "is_rated": np.zeros((2, max(sizes))),
            "mean": np.zeros(()),
            # This is the index in `SIDES` of what the next pass solves for.
            "side": np.zeros(()),
            "is_done": np.zeros(()),
        }

    def statistics(params: Arrays, rows: Rows) -> Arrays:
        side, indices = int(params["side"]), rows.x.T.astype(np.intp)
        weights = rows.weights * (indices >= 0).all(0)
        own, other = np.maximum(indices[[side, 1 - side]], 0)
        fixed = np.ascontiguousarray(params[SIDES[1 - side]][other].T)
        weighted = fixed * weights

        def add_up(values: moments.Array) -> moments.Array:
            return np.bincount(own, values, max(sizes))

        errors = np.einsum("kn,nk->n", fixed, params[SIDES[side]][own]) - rows.y
        pairs = zip(*np.tril_indices(rank), strict=True)
        return {
            LOSS: errors**2 @ weights,
            "ratings": rows.y @ weights,
            "counts": add_up(weights),
            "right": np.stack([add_up(each * rows.y) for each in weighted]),
            "gram": np.stack([add_up(weighted[a] * fixed[b]) for a, b in pairs]),
        }

    def update(params: Arrays, totals: Arrays) -> Arrays:
        side, counts = int(params["side"]), totals["counts"]
        size, is_rated = sizes[side], params["is_rated"].copy()
        is_rated[side] = counts > 0
        ridge = term.l2 * np.where(counts > 0, counts, 1)[:size, None, None]
        gram = moments.unpack_gram(totals["gram"].T[:size]) + ridge * np.eye(rank)
        solved = np.linalg.solve(gram, totals["right"].T[:size, :, None])[..., 0]
        change = solved - params[SIDES[side]]
        # This is how much the objective falls in this update.
        fall = np.einsum("na,nab,nb->", change, gram, change)
        return params | {
            SIDES[side]: solved,
            "is_rated": is_rated,
            "mean": np.asarray(totals["ratings"] / counts.sum()),
            "side": 1 - params["side"],
            "is_done": np.array(side and fall <= tolerance * totals[LOSS], float),
        }

    def predict(params: Any, x: jax.Array) -> jax.Array:
        """Predicts ratings.

        If the user or the item had no training rows, the prediction is the mean of all
        training ratings.
        """
        user, item = jnp.asarray(x).astype(int).T
        users, items, is_rated = (jnp.asarray(params[k]) for k in (*SIDES, "is_rated"))
        is_known = (x >= 0).all(1) & (is_rated[0, user] * is_rated[1, item] > 0)
        return jnp.where(
            is_known, jnp.sum(users[user] * items[item], 1), params["mean"]
        )

    def measure(params: Any, batch: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        errors = predict(params, batch["x"]) - batch["y"]
        return moments.weigh_loss(errors**2, batch)

    return Sums(
        init,
        statistics,
        update,
        lambda _, params: bool(params["is_done"]),
        predict,
        measure,
        report=lambda means: means | {"rmse": means[LOSS] ** 0.5},
        export=lambda params: {name: params[name] for name in (*SIDES, "mean")},
    )
