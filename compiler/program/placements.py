"""Chooses how a step is compiled and run, by where its state lives between steps.

The state normally stays on the devices. With `offload`, the optimizer's state, or the
parameters too, stay in host memory. An embedding table that is sharded by rows is a
further case, since it may be too large to hold twice. The ordinary `Executables` return
a copy of every trained parameter when asked for the model, whereas those for such
tables can return the state's own arrays. A table lives on the devices, or on the host,
from where each step fetches only the rows that it needs. Each case has its own class of
`Executables`, which holds the compiled programs of a step.
"""

from diamond.compiler.plan import Plan
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.offloaded import OffloadedExecutables, StreamedExecutables
from diamond.compiler.program.row_executables import HostRowExecutables, RowExecutables


def choose_executables(plan: Plan) -> type[Executables]:
    """Returns the class that compiles and runs a plan's steps.

    One case is left to the caller. If exchanges are to run in the background while
    later steps compute, it uses `OverlappedExecutables` and does not call this.
    """
    if plan.offload != "none":
        is_streamed = plan.offload == "parameters"
        return StreamedExecutables if is_streamed else OffloadedExecutables
    if plan.tables:
        return HostRowExecutables if plan.has_host_tables else RowExecutables
    return Executables
