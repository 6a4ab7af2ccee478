"""Prints the step functions that a scheme is lowered to, for `Program.emit`."""

from jax.sharding import Mesh

from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.plan import APPLY_PENDING, CORRECT_DRIFT, Plan
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.executables import Executables


def format_steps(
    plan: Plan, executables: Executables, mesh: Mesh, representation: str
) -> str:
    """Returns the jaxpr, StableHLO or HLO of every distinct step function.

    There is one function per combination of exchanges (replica synchronizations) that
    can be due at a step. A header comment names the combination.
    """
    # An exchange's pattern is a special action or an index, e.g. of a gossip partner.
    # Most exchanges only have pattern 0, which needs no mention.
    suffixes = {
        APPLY_PENDING: ", applying a delayed mean",
        CORRECT_DRIFT: ", correcting drift",
        0: "",
    }
    sections = []
    for due in list_step_variants(plan):
        names = [
            name + suffixes.get(pattern, f", pattern {pattern}")
            for name, pattern in sorted(due)
        ]
        header = f"// a step with {', '.join(names) or 'no exchange'}"
        parts = executables.trace_step_parts(due)
        for traced in parts:
            if representation == "hlo" and len(parts) == 1:
                # A whole step is tuned for the processor, as it is in a run.
                text = executables.compile_step(due).as_text()
            elif representation == "hlo":
                text = compile_traced(traced, mesh).as_text()
            elif representation == "stablehlo":
                text = traced.lower().as_text()
            else:
                text = str(traced.jaxpr)
            sections.append(f"{header}\n{str(text).strip()}\n")
    return "\n".join(sections)
