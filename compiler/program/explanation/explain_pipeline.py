"""The section of `diamondc explain` that draws a pipeline."""

from diamond.compiler.parallelism.stages.schedules import make_table
from diamond.compiler.parallelism.stages.table import draw_table
from diamond.compiler.plan import MeshAxis
from diamond.dsl import vocabulary
from diamond.dsl.syntax.printer import format_term


def describe_pipeline(axis: MeshAxis) -> list[str]:
    """Draws a pipeline's schedule, and reports its bubble and stored activations."""
    if not isinstance(axis.strategy, vocabulary.Pipeline) or axis.size == 1:
        return []
    table = make_table(axis.strategy, axis.size)
    max_inputs = [
        str(table.max_live_inputs(stage)) for stage in range(table.num_stages)
    ]
    return [
        format_term(axis.strategy),
        *draw_table(table),
        f"{len(table.ticks)} ticks, in {table.bubble:.1%} of which a stage is idle on "
        "average (all ticks count the same)",
        f"chunk inputs kept at once, by stage: {', '.join(max_inputs)} of "
        f"{table.num_microbatches * table.num_chunks}",
        "each device also holds the embedding, the head and all of the batch",
    ]
