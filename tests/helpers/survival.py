"""Runs a model on the rows of a study, a whole site at a time, without the engine."""

from typing import Any

import numpy as np

from diamond.dsl.vocabulary import Scheme
from diamond.runtime.core.tasks.sums_contract import Columns, StudyRows
from diamond.runtime.extensions.statistics.build import make_sums
from tests.helpers.sums import Fit


def fit_study(
    term: Any,
    x: np.ndarray,
    y: np.ndarray,
    *,
    weights: Any = 1.0,
    site: Any = 0,
    min_rows: int = 1,
    columns: Columns | None = None,
    **roles: np.ndarray,
) -> Fit:
    columns = columns or Columns(tuple(f"x{i}" for i in range(x.shape[1])), "y")
    model, chunks = make_sums(Scheme("study", model=term), columns), []
    for own in np.unique(site)[:, None] == site + np.zeros(len(x)):
        chunks.append(rows := StudyRows(x[own], y[own], (weights * 1.0 * own)[own]))
        rows.roles = {name: 1.0 * values[own] for name, values in roles.items()}
        rows.min_rows = min_rows
    history = [model.init(0)]
    for _ in range(model.max_passes):
        sums = [model.statistics(history[-1], rows) for rows in chunks]
        totals = {name: sum(each[name] for each in sums) for name in sums[0]}
        history.append(after := model.update(history[-1], totals))
        assert all(np.isfinite(x).all() for x in (*totals.values(), *after.values()))
        if model.done(*history[-2:]):
            return Fit(model, after, history[1:])
    raise AssertionError("the model was not done within its bound")


def read_table(fit: Fit, name: str) -> Any:
    """Returns notes as one text, statistics as a dict, and else the records."""
    records = fit.model.tabulate_more(fit.params)[name]
    if name in ("fit", "log_rank"):
        return {row["statistic"]: row["value"] for row in records}
    return " ".join(row["note"] for row in records) if name == "notes" else records


def make_trial(count: int = 300) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Returns the features of `TRIAL`, days with many ties, and events."""
    random = np.random.default_rng(0)
    x = np.c_[random.normal(size=count), np.eye(3)[random.integers(3, size=count)]]
    days = np.floor(random.exponential(20 * np.exp(-x @ [0.5, 0, 0.4, -0.3])))
    return x, days, random.random(count) < 0.7


TRIAL = Columns(("age", "arm=a", "arm=b", "arm=c"), "days", (), {"arm": tuple("abc")})
