"""Row-sparse tables in the reference engine, which keeps them whole.

The optimizer takes its usual dense step. Then every row that neither a member nor its
synchronous peers have looked up gets back its old value and its old optimizer state,
unless replicas need the gradients of whole tables. That changes nothing under SGD
and Adagrad, and makes Adam lazy. The task says which rows those are, as it does for a
program, so only a comparison with the dense table can judge that.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.legality.parallelism.rows import find_row_exchanges
from diamond.dsl.vocabulary import Rows, Scheme, Zero
from diamond.runtime.core.reference.batches import Batch, split_batch
from diamond.runtime.core.reference.coded import assign_batch_shards
from diamond.runtime.core.reference.shards import (
    count_batch_shards,
    find_strategy,
)
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.timeline import ReplicaAxis
from diamond.runtime.core.reference.vectors import get_layout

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


def make_row_restorer(
    scheme: Scheme, task: Task, axes: Sequence[ReplicaAxis]
) -> Restore:
    """Returns `(old state, new state, batch) -> new state, with untouched rows old`."""
    if find_strategy(scheme, Rows) is None:
        return lambda old, new, batch: new
    find_rows = make_row_finder(scheme, task, evaluates=False)
    num_parts = count_batch_shards(scheme, Rows, Zero) * scheme.train.accumulate

    def restore(
        old: ReferenceState, new: ReferenceState, batch: Batch
    ) -> ReferenceState:
        shards = assign_batch_shards(batch, axes)
        parts = [list(map(find_rows, split_batch(x, num_parts))) for x in shards]
        if find_row_exchanges(scheme) is None:
            return new
        for group in (g for axis in axes if axis.sent_by_rows for g in axis.groups):
            union = [part for member in group for part in parts[member]]
            parts = [union if i in group else x for i, x in enumerate(parts)]
        params, optimizer = jax.tree.map_with_path(
            functools.partial(_merge_rows, parts, set(get_layout(old.params[0]).paths)),
            (old.params, old.optimizer),
            (new.params, new.optimizer),
        )
        return new._replace(params=params, optimizer=optimizer)

    return restore


def _merge_rows(parts: Any, names: set[str], path: Any, old: Any, new: Any) -> Any:
    # The last keys of dicts name a parameter, also within the state of an optimizer.
    keys = [str(k.key) for k in path if isinstance(k, jax.tree_util.DictKey)]
    endings = ("/".join(keys[i:]) for i in range(len(keys)))
    name, touched = next((x for x in endings if x in names), None), parts[path[1].idx]
    if name not in touched[0]:
        return new
    merged, ids = np.array(old), np.concatenate([part[name] for part in touched])
    merged[ids] = np.asarray(new)[ids]
    return merged
