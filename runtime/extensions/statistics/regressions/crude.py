"""Fits the *crude* regressions, each of which has one column of the full regression.

A paper sets a column's crude ratio beside the one that is *adjusted* for the other
columns. All these fits use the same rows and share their passes. Their parameters are
packed into one vector, and so are their sums, since a checkpoint is slow to write if it
has hundreds of small arrays.
"""

from collections.abc import Callable, Sequence

import numpy as np

from diamond.runtime.core.tasks.sums_contract import (
    Arrays,
    Columns,
    Records,
    StudyRows,
    Sums,
)
from diamond.runtime.extensions.statistics.moments import Array
from diamond.runtime.extensions.statistics.regressions.design import (
    Design,
    take_features,
)
from diamond.runtime.extensions.statistics.regressions.regression_tables import (
    INTERCEPT,
)


def fit_crude(design: Design, make: Callable[[Columns], Sums]) -> Sums:
    """Returns the crude regressions of a design's features, which `make` builds.

    A column keeps its transform, such as a spline. An interaction has no crude fit.
    """
    indices = [design.terms[name] for name in design.variables]
    fits = [make(take_features(design.columns, own)) for own in indices]
    starts = [fit.init(0) for fit in fits]
    # These are zeros in the shapes of each fit's sums, which it sends once it is done.
    zeros: list[Arrays] = []

    def statistics(params: Arrays, rows: StudyRows) -> Arrays:
        states = _unpack(params["fits"], starts)
        parts = [
            zeros[i]
            if zeros and params["is_done"][i]
            else fit.statistics(states[i], rows.with_features(rows.x[:, indices[i]]))
            for i, fit in enumerate(fits)
        ]
        if not zeros:
            zeros[:] = [
                {k: np.zeros_like(x) for k, x in each.items()} for each in parts
            ]
        return {"regressions": _pack(parts, zeros)}

    def update(params: Arrays, totals: Arrays) -> Arrays:
        states, is_done = _unpack(params["fits"], starts), params["is_done"].copy()
        for i, own in enumerate(_unpack(totals["regressions"], zeros)):
            if not is_done[i]:
                after = fits[i].update(states[i], own)
                is_done[i], states[i] = fits[i].done(states[i], after), after
        return {"fits": _pack(states, starts), "is_done": is_done}

    def needs_whole_site(params: Arrays) -> bool:
        pairs = zip(fits, _unpack(params["fits"], starts), strict=True)
        return any(fit.needs_whole_site(state) for fit, state in pairs)

    def tabulate_more(params: Arrays) -> dict[str, Records]:
        pairs = zip(fits, _unpack(params["fits"], starts), strict=True)
        records = (row for fit, state in pairs for row in fit.tabulate(state))
        note = "A crude estimate is that of the same model and rows with one column."
        crude = [row for row in records if row["column"] != INTERCEPT]
        return {"crude": crude, "notes": [{"note": note}]}

    return Sums(
        lambda seed: {"fits": _pack(starts, starts), "is_done": np.zeros(len(fits))},
        statistics,
        update,
        lambda _, params: bool(params["is_done"].all()),
        needs_whole_site=needs_whole_site,
        tabulate_more=tabulate_more,
    )


def _pack(parts: Sequence[Arrays], forms: Sequence[Arrays]) -> Array:
    """Joins dicts of arrays into one vector, in the order of the keys of `forms`."""
    pairs = zip(parts, forms, strict=True)
    return np.concatenate([part[key] for part, form in pairs for key in form], None)


def _unpack(vector: Array, forms: Sequence[Arrays]) -> list[Arrays]:
    """Cuts the result of `_pack` into dicts with the keys and shapes of `forms`."""
    ends = np.cumsum([x.size for form in forms for x in form.values()])
    arrays = iter(np.split(vector.copy(), ends))
    return [
        {k: next(arrays).reshape(x.shape) for k, x in form.items()} for form in forms
    ]
