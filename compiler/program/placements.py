"""The executables for each place where a plan can keep its state between steps."""

from diamond.compiler.plan import Plan
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.offloaded import OffloadedExecutables, StreamedExecutables
from diamond.compiler.program.row_executables import HostRowExecutables, RowExecutables


def choose_executables(plan: Plan) -> type[Executables]:
    """Returns the class that runs a plan's steps, unless they overlap on twins."""
    if plan.offload != "none":
        is_streamed = plan.offload == "parameters"
        return StreamedExecutables if is_streamed else OffloadedExecutables
    if plan.tables:
        return HostRowExecutables if plan.has_host_tables else RowExecutables
    return Executables
