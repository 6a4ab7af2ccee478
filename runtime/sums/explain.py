"""Describes learning by sums, for `diamondc explain` and for a site that joins."""

from dataclasses import replace

from diamond.compiler.plan import Plan
from diamond.dsl.diagnostics.wording import format_bytes, format_count, format_table
from diamond.runtime.sums.passes import Passes


def rewrite_equations(plan: Plan) -> Plan:
    """Returns the plan with the step as a whole, and not as its compiled part."""
    axes = [axis.name for axis in reversed(plan.axes) if axis.size > 1]
    equations = (
        "s = the statistics at x, summed over a device's rows on its host",
        *(f"s <- sum over {axis} of s, by one all-reduce" for axis in axes),
        "x <- the model's update, given s; the run ends once the model is done",
    )
    return replace(plan, equations=equations, optimizer=None)


def describe_passes(passes: Passes, plan: Plan) -> str:
    """Returns the length of the run, its step, and what each device sends."""
    devices = format_count(plan.num_devices, "device")
    heading = (
        f"{plan.name}: {devices}, at most {count_passes(plan.steps)} over "
        f"{passes.columns.num_rows:,} rows of "
        f"{format_count(len(passes.columns.features), 'feature')}, fp64"
    )
    seconds = plan.wire_seconds()
    sent = [
        [
            name,
            f"{format_bytes(size)} a pass",
            f"{format_bytes(size * plan.steps)} at most",
            f"{seconds[name] * 1e3:,.1f} ms a pass on its link"
            if name in seconds
            else "",
        ]
        for name, size in plan.wire_bytes().items()
        if size
    ]
    sections = {
        "one step": plan.equations,
        "what leaves a site in each pass": describe_sums(passes) if sent else [],
        "bytes sent per device": format_table(sent),
    }
    paragraphs = ["\n  ".join([name, *body]) for name, body in sections.items() if body]
    return "\n\n".join([heading, *paragraphs])


def describe_sums(passes: Passes) -> list[str]:
    """Lists the sums of a pass."""
    size = passes.data.shape[1]
    rows = [
        [f"`{name}`", " x ".join(map(str, shape)) or "1"]
        for name, shape in passes.shapes.items()
    ]
    return [
        f"{size:,} sums over its rows, {format_bytes(8 * size)} in fp64:",
        *(f"  {line}" for line in format_table([*rows, ["the rows' weight", "1"]])),
    ]


def count_passes(count: int) -> str:
    """Formats a number of passes."""
    return f"{count:,} pass" + ("" if count == 1 else "es")
