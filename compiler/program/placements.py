"""Chooses how a step is compiled and run, by where its state lives between steps.

The state normally stays on the devices. With `offload`, the optimizer's state, or the
parameters too, stay in host memory. Embedding tables that are sharded by rows need
their own handling, on the devices or on the host. Each case has its own class of
`Executables`, which holds the compiled programs of a step.
"""

from diamond.compiler.plan import Plan
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.offloaded import OffloadedExecutables, StreamedExecutables
from diamond.compiler.program.row_executables import HostRowExecutables, RowExecutables


def choose_executables(plan: Plan) -> type[Executables]:
    """Returns the class that compiles and runs a plan's steps.

    The result does not cover a plan whose delayed exchanges overlap with its steps on
    extra CPU devices. The caller chooses another class for such a plan.
    """
    if plan.offload != "none":
        is_streamed = plan.offload == "parameters"
        return StreamedExecutables if is_streamed else OffloadedExecutables
    if plan.tables:
        return HostRowExecutables if plan.has_host_tables else RowExecutables
    return Executables
