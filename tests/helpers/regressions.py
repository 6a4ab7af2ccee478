"""Fits a regression to arrays with roles, without the engine."""

from typing import Any

import numpy as np

from diamond.runtime.core.tasks.sums_contract import Columns, StudyRows
from diamond.runtime.extensions.statistics.regressions.regression import regression
from tests.helpers.sums import Fit


class Study(Fit):
    def more(self, name: str) -> list[dict[str, Any]]:
        return self.model.tabulate_more(self.params)[name]

    @property
    def measures(self) -> dict[str, Any]:
        return {row["statistic"]: row["value"] for row in self.more("fit")}

    @property
    def notes(self) -> str:
        return " ".join(row["note"] for row in self.more("notes"))


def make_rows(x, y, weights, min_rows: int = 1, **roles: np.ndarray) -> StudyRows:
    rows = StudyRows(x, y, weights)
    rows.roles, rows.min_rows = roles, min_rows
    return rows


def study(term, x, y, weights=None, *, sites=1, roles=None, min_rows=1, **columns):
    """Deals out the rows or the clusters, and halves a site where the model allows."""
    weights, roles = np.ones(len(x)) if weights is None else weights, roles or {}
    classes = tuple(map(str, range(y.max() + 1))) if y.dtype.kind == "i" else ()
    names = tuple(f"x{i}" for i in range(x.shape[1]))
    described = Columns(names, "y", classes, num_rows=len(x))._replace(**columns)
    model = regression(term, described, 1e-10)
    homes = roles.get("cluster", np.arange(len(x))) % sites
    history = [model.init(0)]
    for _ in range(model.max_passes):
        params, sums = history[-1], []
        num_chunks = 1 if model.needs_whole_site(params) else 2
        for site in range(sites):
            for i in np.array_split(np.flatnonzero(homes == site), num_chunks):
                own = {role: values[i] for role, values in roles.items()}
                rows = make_rows(x[i], y[i], weights[i], min_rows, **own)
                sums.append(model.statistics(params, rows))
        totals = {name: sum(each[name] for each in sums) for name in sums[0]}
        history.append(after := model.update(params, totals))
        assert after.keys() == params.keys()
        for name, array in after.items():
            assert np.isfinite(array).all() and np.shape(array) == params[name].shape
        if model.done(params, after):
            return Study(model, after, history[1:])
    raise AssertionError("the model was not done within its bound")
