"""Row-sparse tables in the reference engine, which keeps them whole.

The optimizer takes its usual dense step. Then every row that the batch has not looked
up gets back its old value and its old optimizer state. That changes nothing under SGD
and Adagrad, and makes Adam lazy. The task says which rows those are, as it does for a
program, so only a comparison with the dense table can judge that.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import Rows, Scheme
from diamond.runtime.reference.batches import Batch, split_batch
from diamond.runtime.reference.shards import count_devices, find_strategy
from diamond.runtime.reference.state import ReferenceState

Restore = Callable[[ReferenceState, ReferenceState, Batch], ReferenceState]


def make_row_finder(
    scheme: Scheme, task: Task, *, evaluates: bool
) -> Callable[[Batch], dict[str, Any]]:
    """Returns `batch -> rows by table`, which raises if a row does not exist."""
    strategy = find_strategy(scheme, Rows)
    if strategy is None:
        return lambda batch: {}
    if task.row_finder is None:
        raise ValueError("`rows` deals out tables, but the model has no `nnx.Embed`")
    return task.row_finder(task, strategy, evaluates=evaluates)


def make_row_restorer(scheme: Scheme, task: Task) -> Restore:
    """Returns `(old state, new state, batch) -> new state, with untouched rows old`."""
    if find_strategy(scheme, Rows) is None:
        return lambda old, new, batch: new
    find_rows = make_row_finder(scheme, task, evaluates=False)
    num_parts = count_devices(scheme, Rows) * scheme.train.accumulate

    def restore(
        old: ReferenceState, new: ReferenceState, batch: Batch
    ) -> ReferenceState:
        parts = [find_rows(part) for part in split_batch(batch, num_parts)]
        touched = {path: np.concatenate([x[path] for x in parts]) for path in parts[0]}
        params, optimizer = jax.tree.map_with_path(
            functools.partial(_merge_rows, touched),
            (old.params, old.optimizer),
            (new.params, new.optimizer),
        )
        return new._replace(params=params, optimizer=optimizer)

    return restore


def _merge_rows(touched: dict[str, Any], path: Any, old: Any, new: Any) -> Any:
    # The keys of dicts name a parameter, also within the state of an optimizer.
    name = "/".join(k.key for k in path if isinstance(k, jax.tree_util.DictKey))
    if name not in touched:
        return new
    merged = np.array(old)
    merged[touched[name]] = np.asarray(new)[touched[name]]
    return merged
