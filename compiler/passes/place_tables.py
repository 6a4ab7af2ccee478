"""Shards embedding tables by row."""

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diamond.compiler.parallelism import rows
from diamond.compiler.plan import Plan, TableSpec
from diamond.compiler.step.lookups import count_lookups, select_tables
from diamond.compiler.step.task import BatchShapes, Task, make_zeros, resize_batch
from diamond.dsl.legality.finding import format_near_multiples
from diamond.dsl.legality.parallelism.rows import OPTIMIZER_ADVICE, find_row_exchanges
from diamond.dsl.vocabulary import Rows, Scheme
from diamond.dsl.vocabulary.parallelism import MAX_ROWS


def place_tables(
    scheme: Scheme, plan: Plan, task: Task, batch_shard: BatchShapes
) -> Plan:
    """Returns `plan` with its `tables` and their sharding, if an axis has `rows`.

    Raises:
        ValueError: If the model cannot go by rows.
    """
    axis = rows.find_rows_axis(plan.axes)
    if axis is None:
        return plan
    assert isinstance(axis.strategy, Rows)
    exchanges = find_row_exchanges(scheme)
    synchronous = tuple(exchanges or ())
    weighted = tuple(a for a, x in (exchanges or {}).items() if x.weights != "equal")
    zero = [axis.size for axis in plan.axes if axis.zero]
    copies = math.prod(zero + [plan.axis(name).size for name in synchronous])
    paths = select_tables(task.tables, axis.strategy)
    microbatch = resize_batch(batch_shard, plan.accumulate, 1)
    tensors, tables = list(plan.tensors), []
    for path, count in zip(paths, count_lookups(task, paths, microbatch), strict=True):
        leaf = [tensor.path for tensor in tensors].index(path)
        num_rows, lookups = tensors[leaf].shape[0], count * plan.accumulate
        if num_rows > MAX_ROWS:
            raise ValueError(
                f"`{path}` has {num_rows:,} rows, but `rows` numbers at most "
                f"{MAX_ROWS:,}: split it into several tables"
            )
        if num_rows % axis.size:
            raise ValueError(
                f"`rows over {axis.name}` cannot deal the {num_rows:,} rows of "
                f"`{path}` evenly to {axis.size} devices: give it "
                f"{format_near_multiples(num_rows, axis.size)} rows, or write "
                f'`rows(exclude = ["{path}"])` to keep it dense'
            )
        shard = num_rows // axis.size
        # Rounding first keeps 7 % of 100 from becoming 8.
        capacity = math.ceil(round(axis.strategy.capacity * lookups, 6))
        capacity = min(max(capacity, 1), shard)
        owned = min(axis.size * capacity, shard)
        updated = 0 if exchanges is None else min(copies * owned, shard)
        tables.append(
            TableSpec(
                path=path,
                leaf=leaf,
                rows=num_rows,
                lookups=lookups,
                capacity=capacity,
                owned=owned,
                updated=updated,
                synchronous=synchronous,
                weighted=weighted,
            )
        )
        cuts = ((axis.name,), ()) if axis.size > 1 else ()  # No other strategy cuts it.
        tensors[leaf] = replace(tensors[leaf], cuts=cuts)
    return replace(plan, tensors=tuple(tensors), tables=tuple(tables))


def check_row_updates(plan: Plan, task: Task) -> None:
    """Tries an elementwise optimizer on a row without a gradient, which steps skip.

    Raises:
        ValueError: If that row would change, or any of its state but Adam's moments.
    """
    tables = {t.leaf: replace(t, updated=2) for t in plan.tables if t.updated}
    if not tables:
        return
    optimizer = task.optimizer
    shapes = rows.shorten_tables(task.abstract_params(), tables, 1)

    def find_changes(step: jax.Array) -> dict[str, Any]:
        zeros = make_zeros(shapes)
        state = optimizer.init(zeros)
        arrays = rows.find_row_arrays(list(tables.values()), zeros, state)
        params, used = rows.map_leaves(lambda x, _: x + 1, (zeros, state), arrays)
        # With moments of zero, Adam is at rest. Integers count the steps.
        adam = optax.ScaleByAdamState
        state = jax.tree.map(
            lambda x, y: x if isinstance(x, adam) else y + step * (y.dtype == "int32"),
            state,
            jax.tree.map(jnp.asarray, used),
            is_leaf=lambda x: isinstance(x, adam),
        )
        updates, new = optimizer.update(zeros, state, params)
        before, after = map(jax.tree.leaves, ((zeros, state), (updates, new)))
        changes = {table.path: False for table in tables.values()}
        for i, table in arrays.items():
            changes[table.path] |= (before[i] != after[i]).any()
        return changes

    # A schedule may hide a decay at some steps, as a warm-up does at the first.
    steps = np.linspace(0, plan.steps, 64).astype(np.int32)
    for path, changes in jax.jit(jax.vmap(find_changes))(steps).items():
        if changes.any():
            raise ValueError(
                "`rows` updates only the rows of a batch, but the optimizer changes "
                f"the other rows of `{path}` too, as momentum and weight decay do: "
                f"{OPTIMIZER_ADVICE}"
            )


def write_tables(plan: Plan) -> Iterator[str]:
    """Yields what a step does with the rows of each table."""
    if (axis := rows.find_rows_axis(plan.axes)) is None:
        return
    for table in plan.tables:
        yield (f"of the {table.rows:,} rows of {table.path}, x has those of the batch:")
        yield (
            f"  {table.lookups:,} look-ups on a device, of at most {table.capacity:,} "
            "distinct rows from each owner"
        )
    if axis.size > 1:
        yield f"g <- mean over {axis.name} of g, a row's at its owner"
    for name in plan.tables[0].synchronous:
        yield f"g <- exact mean over {name} of g, for the rows that any member has"
    if not plan.tables[0].updated:
        yield "g <- 0 for all other rows: whole tables are exchanged and updated"
    elif any(t.path.endswith(f"/nu/{table.path}") for t in plan.optimizer_tensors):
        yield "Adam is lazy: other rows keep their values and their moments"
