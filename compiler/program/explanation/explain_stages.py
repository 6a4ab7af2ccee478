"""Draws the schedule of a pipeline on a mesh, for `diamondc explain`."""

import statistics
from collections.abc import Sequence

from diamond.compiler.parallelism.stages.schedules import make_table
from diamond.compiler.parallelism.stages.slots import assign_slots
from diamond.compiler.parallelism.stages.stacked_blocks import order_stacked_blocks
from diamond.compiler.parallelism.stages.table import draw_table
from diamond.compiler.plan import Plan, iter_strategy_axes
from diamond.dsl import vocabulary
from diamond.dsl.syntax.printer import format_term


def describe_pipelines(plan: Plan) -> dict[str, list[str]]:
    """Returns the section on the plan's pipeline, if it has one, by its title."""
    return {
        f"pipeline over {axis.name}": _describe_pipeline(plan, pipeline, axis.size)
        for axis, pipeline in iter_strategy_axes(plan.axes, vocabulary.Pipeline)
    }


def _describe_pipeline(
    plan: Plan, pipeline: vocabulary.Pipeline, num_stages: int
) -> list[str]:
    """Draws a pipeline's schedule, and reports its bubble and stored activations."""
    table = make_table(pipeline, num_stages)
    ticks = f"{table.num_ticks} ticks"
    idle_by_stage = []
    if plan.partitioned_axes:
        ticks += "; under XLA's partitioner, each stage computes all passes of a tick"
    elif plan.idle_shares:
        mean = statistics.fmean(plan.idle_shares)
        ticks += f", weighed by their FLOPs; a stage idles {mean:.1%} of the time"
        shares = ", ".join(f"{share:.1%}" for share in plan.idle_shares)
        idle_by_stage = [f"idle time by stage, with the head on the last: {shares}"]
    return [
        format_term(pipeline),
        *_describe_cut(plan.stage_blocks, pipeline.chunks),
        *draw_table(table),
        ticks,
        *idle_by_stage,
        f"a stage keeps up to {assign_slots(table).num_inputs} of its "
        f"{table.num_microbatches * table.num_chunks} chunk inputs at once",
        "each device also holds the embedding, the head and all of the batch",
    ]


def _describe_cut(chunk_blocks: Sequence[int], num_chunks: int) -> list[str]:
    """Lists the blocks of each stage as a sum over its chunks, if any chunks differ."""
    if not chunk_blocks:
        return []
    num_stages = len(chunk_blocks) // num_chunks
    sums = ("+".join(map(str, chunk_blocks[i::num_stages])) for i in range(num_stages))
    num_rows = len(order_stacked_blocks(chunk_blocks, num_chunks)) // num_stages
    return [f"blocks by stage: {', '.join(sums)}; each has memory for {num_rows}"]
