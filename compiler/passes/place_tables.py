"""Deals out the rows of a model's tables, and sizes the messages that carry them."""

import math
from collections.abc import Iterator
from dataclasses import replace

from diamond.compiler.parallelism.rows import find_rows_axis
from diamond.compiler.plan import Plan, TableSpec
from diamond.compiler.step.lookups import count_lookups, select_tables
from diamond.compiler.step.task import BatchShapes, Task, resize_batch
from diamond.dsl.legality.finding import format_near_multiples
from diamond.dsl.vocabulary import Rows
from diamond.dsl.vocabulary.parallelism import MAX_ROWS


def place_tables(plan: Plan, task: Task, batch_shard: BatchShapes) -> Plan:
    """Returns `plan` with its `tables` and their sharding, if an axis has `rows`.

    Raises:
        ValueError: If the model or the optimizer cannot go by rows.
    """
    axis = find_rows_axis(plan.axes)
    if axis is None:
        return plan
    assert isinstance(axis.strategy, Rows)
    if plan.optimizer is None:
        raise ValueError(
            "`rows` updates only the rows of a batch, and cannot tell whether that "
            "suits an optimizer from Python: name `sgd`, `adagrad` or `adam` in the "
            "scheme's `train`"
        )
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
        tables.append(TableSpec(path, leaf, num_rows, lookups, capacity, owned))
        if axis.size > 1:
            tensors[leaf] = replace(tensors[leaf], cuts=((axis.name,), ()))
    return replace(plan, tensors=tuple(tensors), tables=tuple(tables))


def write_tables(plan: Plan) -> Iterator[str]:
    """Yields what a step does with the rows of each table."""
    if (axis := find_rows_axis(plan.axes)) is None:
        return
    for table in plan.tables:
        yield (f"of the {table.rows:,} rows of {table.path}, x has those of the batch:")
        yield (
            f"  {table.lookups:,} look-ups on a device, of at most {table.capacity:,} "
            "distinct rows from each owner"
        )
    if axis.size > 1:
        yield f"g <- mean over {axis.name} of g, a row's at its owner"
    if plan.optimizer is not None and plan.optimizer.name == "adam":
        yield "Adam is lazy: other rows keep their values and their moments"
