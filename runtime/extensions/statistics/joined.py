"""Fits two models in the same passes over the rows.

A regression's setting `also` names further models to compute from the same data, such
as descriptive statistics. Their sums travel together with the regression's.
"""

import numpy as np

from diamond.runtime.core.tasks.sums_contract import Arrays, Records, StudyRows, Sums


def join_sums(main: Sums, name: str, other: Sums) -> Sums:
    """Returns a model that fits both `main` and `other`, and has the tables of both.

    Its predictions and its exported parameters are those of `main` alone. The
    parameters and sums of `other` get `name` as a prefix. A regression may begin with
    passes that read only a sample of the rows. `other` needs all rows, so its sums are
    zeros in those passes, and again once it is done. The sums of `main` are computed in
    every pass, even after it is done, since the run logs its loss.
    """
    prefix, done_key = f"{name}_", f"done_beside_{name}"
    zeros: Arrays = {}

    def add_prefix(arrays: Arrays) -> Arrays:
        return {prefix + key: x for key, x in arrays.items()}

    def select(arrays: Arrays) -> Arrays:
        keys = [key for key in arrays if key.startswith(prefix)]
        return {key.removeprefix(prefix): arrays[key] for key in keys}

    def is_active(params: Arrays) -> bool:
        return not (params[done_key][1] or main.is_rough(params))

    def init(seed: int) -> Arrays:
        return main.init(seed) | add_prefix(other.init(seed)) | {done_key: np.zeros(2)}

    def statistics(params: Arrays, rows: StudyRows) -> Arrays:
        # `Passes` first calls this function with a single dummy row, only to find the
        # shapes of the sums. Every later call must return the same shapes, so zeros of
        # those shapes are kept for the passes in which `other` computes nothing.
        if not zeros:
            probe = other.statistics(select(params), rows)
            zeros.update({key: np.zeros(np.shape(x)) for key, x in probe.items()})
        sums = other.statistics(select(params), rows) if is_active(params) else zeros
        return main.statistics(params, rows) | add_prefix(sums)

    def update(params: Arrays, totals: Arrays) -> Arrays:
        after, done = dict(params), params[done_key].copy()
        if not done[0]:
            after |= main.update(params, totals)
            done[0] = main.done(params, after)
        if is_active(params):
            after |= add_prefix(other.update(select(params), select(totals)))
            done[1] = other.done(select(params), select(after))
        return after | {done_key: done}

    def needs_whole_site(params: Arrays) -> bool:
        is_needed = is_active(params) and other.needs_whole_site(select(params))
        return is_needed or main.needs_whole_site(params)

    def tabulate_more(params: Arrays) -> dict[str, Records]:
        tables = main.tabulate_more(params)
        more = other.tabulate_more(select(params)) if params[done_key][1] else {}
        return tables | {key: tables.get(key, []) + x for key, x in more.items()}

    return main._replace(
        init=init,
        statistics=statistics,
        update=update,
        done=lambda _, params: bool(params[done_key].all()),
        max_passes=main.max_passes and max(main.max_passes, other.max_passes or 0),
        needs_whole_site=needs_whole_site,
        tabulate_more=tabulate_more,
    )
