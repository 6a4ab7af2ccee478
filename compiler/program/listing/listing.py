"""Puts the listing of a program together from its sections.

A header says how to read it, the mesh and the specs follow, and then comes the traced
step. Comments at the step's top name what a trace cannot show, such as the collectives
of XLA's partitioner. A population's `copy_member` is written from the plan.
"""

from collections import defaultdict
from collections.abc import Iterator

from jax.sharding import AbstractDevice

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import make_abstract_mesh
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges, list_step_variants
from diamond.compiler.plan.scopes import name_strategy_scope
from diamond.compiler.program.estimation.estimates import trace_step_in
from diamond.compiler.program.explanation.roles import describe_role
from diamond.compiler.program.listing.folding import fold
from diamond.compiler.program.listing.nodes import Body, Collective, Statement
from diamond.compiler.program.listing.read_trace import read_step
from diamond.compiler.program.listing.rounds import join_steps
from diamond.compiler.program.listing.spec_lines import write_mesh, write_specs
from diamond.compiler.program.listing.step_lines import (
    INDENT,
    Line,
    Locate,
    StepWriter,
    align_lines,
    quote,
)
from diamond.compiler.step.context import make_context
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.diagnostics.wording import escape_text


@pause_collector()
def format_listing(
    plan: Plan,
    task: Task,
    batch_shapes: BatchShapes,
    locate: Locate = lambda path: "",
    device: AbstractDevice | None = None,
    *,
    sends_sums: bool = False,
) -> str:
    """Returns the program of a plan as it would be written in JAX.

    The step is traced for the whole mesh from shapes alone, so no device is needed.

    Args:
        plan: The plan of the scheme.
        task: The model, loss and optimizer.
        batch_shapes: Shapes and dtypes of a global batch.
        locate: Says where a part of the scheme is written.
        device: The kind of device to trace for, by default this machine's.
        sends_sums: Whether the model is a statistical one, which learns by sums.
    """
    context = make_context(plan, task, make_abstract_mesh(plan.mesh_shape, device))

    def read(due: DueExchanges) -> Body:
        return read_step(trace_step_in(context, batch_shapes, due).jaxpr, plan)

    writer = StepWriter(plan, locate)
    step = fold(join_steps(plan, read))
    sections = [
        list(_write_header(plan)),
        [write_mesh(context)],
        *write_specs(context, batch_shapes),
        [
            Line(""),
            Line("@jax.jit"),
            Line(
                "@jax.shard_map(mesh=mesh, in_specs=(state_specs, batch_specs), "
                "out_specs=state_specs)"
            ),
            Line("def train_step(state, batch):"),
            *writer.write((*_list_caveats(plan, sends_sums), *step)),
            Line(f"{INDENT}return State(params, opt_state)"),
        ],
        list(_write_copy(plan, writer)),
    ]
    return "".join(f"{text}\n" for lines in sections for text in align_lines(lines))


def _write_header(plan: Plan) -> Iterator[Line]:
    """Yields the comments that say how to read the listing, and what the axes shard."""
    count = plan.num_devices
    whose = f"each of {count:,} devices" if count > 1 else "one device"
    name = escape_text(plan.name)
    summary = f"{name}: a summary of the traced step of {whose}, on the mesh engine."
    if count > 1:
        summary += (
            " `x` is an activation, and `dx` its gradient. Sizes are those of one "
            "device's operands."
        )
    yield Line("", (summary,))
    names_by_role = defaultdict(list)
    for axis in plan.axes:
        if axis.strategy is not None and axis.size > 1:
            names_by_role[describe_role(plan, axis)].append(quote(axis.name))
    for role, names in names_by_role.items():
        yield Line("", (f"Over {' and '.join(names)}, {role}",))


def _list_caveats(plan: Plan, sends_sums: bool) -> Iterator[Statement]:
    """Yields comments on how a run differs from the one function that is listed."""
    if (count := len(list_step_variants(plan))) > 1:
        yield Statement(
            "",
            f"`step` counts from 0, and selects one of {count} compiled variants.",
        )
    if names := [x.name for x in plan.axes if x.name in plan.partitioned_axes]:
        yield Statement(
            "",
            f"XLA's partitioner inserts the model's collectives over "
            f"{', '.join(map(quote, names))} when it compiles. `explain --certify` "
            "lists them.",
        )
    if plan.update_axes:
        yield Statement(
            "",
            "The optimizer gets whole parameters, and XLA's partitioner inserts its "
            f"collectives over {', '.join(map(quote, plan.update_axes))}.",
        )
    if sends_sums:
        yield Statement(
            "",
            "The model is fitted from sums, which each host takes over its own rows. "
            "This step only adds them up, as its `grads`, and the hosts then fit the "
            "model.",
        )
    if plan.example_clip is not None:
        yield Statement("", "Under `privacy`, `grads` is a clipped sum with noise.")
    if axis := plan.client_axis:
        yield Statement(
            "",
            f"For each round, the host loads {axis.size:,} of {axis.clients:,} clients "
            f"along {quote(axis.name)}.",
        )
    if plan.offload != "none":
        yield Statement(
            "",
            f"With `offload = {plan.offload}`, this runs as several programs, between "
            "which arrays are copied to and from host memory.",
        )


def _write_copy(plan: Plan, writer: StepWriter) -> Iterator[Line]:
    """Yields the function by which a population replaces a member, between steps."""
    if not plan.copies:
        return
    axis, message = plan.axes[0], plan.copies[0]
    copy = Collective(
        function="psum",
        axes=(axis.name,),
        scope=name_strategy_scope(axis),
        phase="",
        operand="bits",
        result="bits",
        dtype=message.dtype,
        shape=(message.elements,),
        num_bytes=message.operand_bytes,
    )
    yield Line("")
    yield Line("def copy_member(state, is_source, is_target):")
    yield from writer.write(
        (
            Statement("bits = where(is_source, state, 0)"),
            copy,
            Statement("return where(is_target, bits, state)"),
        )
    )
