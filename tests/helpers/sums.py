"""Runs a model that learns by sums on arrays, without the engine."""

from typing import Any, NamedTuple

import numpy as np

from diamond.runtime.core.tasks.sums_contract import Arrays, Columns, Rows, Sums
from diamond.runtime.extensions.statistics.build import MODELS


class Fit(NamedTuple):
    model: Sums
    params: Arrays
    history: list[Arrays]  # the parameters after each pass

    @property
    def arrays(self) -> Arrays:
        return self.model.export(self.params)

    def column(self, key: str) -> np.ndarray:
        return np.array([row[key] for row in self.model.tabulate(self.params)], float)


def fit(
    term: Any,
    x: np.ndarray,
    y: np.ndarray | None = None,
    weights: np.ndarray | None = None,
    *,
    sites: int = 1,
    seed: int = 0,
    passes: int | None = None,
    start: Arrays | None = None,
    **columns: Any,
) -> Fit:
    """Passes over the rows until the model is done, or exactly `passes` times."""
    y = np.zeros(len(x)) if y is None else y
    weights = np.ones(len(x)) if weights is None else weights
    classes = tuple(map(str, range(y.max() + 1))) if y.dtype.kind == "i" else ()
    names = tuple(f"x{i}" for i in range(x.shape[1]))
    described = Columns(names, "y", classes, num_rows=len(x))._replace(**columns)
    model = MODELS[type(term)](term, described, 1e-10)
    chunks = np.array_split(np.arange(len(x)), sites)
    history = [model.init(seed) | (start or {})]
    for _ in range(passes or model.max_passes or 300):
        params = history[-1]
        sums = [model.statistics(params, Rows(x[i], y[i], weights[i])) for i in chunks]
        totals = {name: sum(each[name] for each in sums) for name in sums[0]}
        history.append(after := model.update(params, totals))
        assert all(np.isfinite(array).all() for array in after.values())
        assert all(np.shape(after[name]) == np.shape(params[name]) for name in params)
        if model.done(params, after):
            break
    else:
        assert passes, "the model was not done within its bound"
    return Fit(model, history[-1], history[1:])
