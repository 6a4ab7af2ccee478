"""Joins a model and those of its `also` into one, so that they share their passes."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from diamond.runtime.sums.contract import Arrays, Records, StudyRows, Sums

_DONE = "done_parts"


def join_sums(main: Sums, others: Mapping[str, Sums]) -> Sums:
    """Returns a model that predicts and exports as `main`, and has the tables of all.

    The arrays of the others have their name as a prefix. A part sends zeros once it is
    done, and the others also while `main` reads only a sample.
    """
    parts = {"": main} | {f"{name}_": part for name, part in others.items()}
    keys = {prefix: list(part.init(0)) for prefix, part in parts.items()}
    zeros: dict[str, Arrays] = {}

    def select(arrays: Any, prefix: str = "") -> Arrays:
        return {key: arrays[prefix + key] for key in keys[prefix]}

    def rename(arrays: Arrays, prefix: str) -> Arrays:
        return {prefix + key: x for key, x in arrays.items()}

    def is_rough(params: Arrays) -> bool:
        return not params[_DONE][0] and main.is_rough(select(params))

    def list_active(params: Arrays) -> list[str]:
        active = [prefix for i, prefix in enumerate(parts) if not params[_DONE][i]]
        return active[:1] if is_rough(params) else active

    def init(seed: int) -> Arrays:
        params = {_DONE: np.zeros(len(parts))}
        for prefix, part in parts.items():
            params |= rename(part.init(seed), prefix)
        return params

    def statistics(params: Arrays, rows: StudyRows) -> Arrays:
        totals: Arrays = {}
        for prefix, part in parts.items():
            is_active = prefix in list_active(params)
            # The first call is the one for the shapes, with a single row.
            if is_active or prefix not in zeros:
                sums = part.statistics(select(params, prefix), rows)
                zeros[prefix] = {key: np.zeros(np.shape(x)) for key, x in sums.items()}
            totals |= rename(sums if is_active else zeros[prefix], prefix)
        return totals

    def update(params: Arrays, totals: Arrays) -> Arrays:
        result = params | {_DONE: params[_DONE].copy()}
        for prefix in list_active(params):
            part, before = parts[prefix], select(params, prefix)
            after = part.update(before, {k: totals[prefix + k] for k in zeros[prefix]})
            result |= rename(after, prefix)
            result[_DONE][list(parts).index(prefix)] = part.done(before, after)
        return result

    def tabulate_more(params: Arrays) -> dict[str, Records]:
        tables = main.tabulate_more(select(params))
        for i, (prefix, part) in enumerate(parts.items()):
            if part is not main and params[_DONE][i]:
                for name, records in part.tabulate_more(select(params, prefix)).items():
                    tables[name] = [*tables.get(name, []), *records]
        return tables

    limits = [part.max_passes or 0 for part in parts.values()]
    wait = limits[0] if main.is_rough(main.init(0)) else 0
    return main._replace(
        init=init,
        statistics=statistics,
        update=update,
        done=lambda _, params: bool(params[_DONE].all()),
        max_passes=max(limits[0], wait + max(limits[1:])) if all(limits) else None,
        export=lambda params: main.export(select(params)),
        is_rough=is_rough,
        needs_whole_site=lambda params: any(
            parts[prefix].needs_whole_site(select(params, prefix))
            for prefix in list_active(params)
        ),
        tabulate_more=tabulate_more,
    )
