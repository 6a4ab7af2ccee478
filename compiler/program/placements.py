"""Chooses how a step is compiled and run, by where its state lives between steps.

The state normally stays on the devices. With `offload`, the optimizer's state, or the
parameters too, stay in host memory. An embedding table that is sharded by rows is a
further case, since it may be too large to hold twice. The ordinary `Executables` return
a copy of every trained parameter when asked for the model, whereas those for such
tables can return the state's own arrays. A table lives on the devices, or on the host,
from where each step fetches only the rows that it needs. Each case has its own class of
`Executables`, which holds the compiled programs of a step, and its own `Footprint`.
"""

from typing import NamedTuple

import jax
from jax.sharding import Mesh

from diamond.compiler.backend.compat import is_on_cpus
from diamond.compiler.parallelism.population import find_population_axis
from diamond.compiler.plan import Plan
from diamond.compiler.program import footprints
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.offloaded import OffloadedExecutables, StreamedExecutables
from diamond.compiler.program.row_executables import HostRowExecutables, RowExecutables


class Placement(NamedTuple):
    """How a plan's steps run, given where its state lives.

    Attributes:
        executables: The class that compiles and runs them.
        footprint: The memory that they need.
        takes_turns: Whether a step is a series of programs, with copies in between.
        may_refuse_batch: Whether a batch of the right shape can still be too large.
    """

    executables: type[Executables]
    footprint: footprints.Footprint
    takes_turns: bool = False
    may_refuse_batch: bool = False


def choose_executables(plan: Plan) -> type[Executables]:
    """Returns the class that compiles and runs a plan's steps.

    One case is left to the caller. If exchanges are to run in the background while
    later steps compute, it uses `OverlappedExecutables` and does not call this.
    """
    return choose_placement(plan).executables


def can_stack_blocks(plan: Plan, mesh: Mesh) -> bool:
    """Returns whether a state may keep its blocks as `step/stacker.py` describes."""
    return (
        # Between processes, the order of a sum depends on a value's place in a message.
        is_on_cpus(mesh)
        and jax.process_count() == 1
        and choose_executables(plan) is Executables
        # XLA's partitioner might shard a stack in another way than its rows.
        and not (plan.partitioned_axes or plan.update_axes)
        # The members of a population are copied and selected array by array.
        and find_population_axis(plan.axes) is None
        # So are those of clients.
        and plan.client_axis is None
    )


def choose_placement(plan: Plan) -> Placement:
    """Returns all that depends on where a plan's state lives."""
    if plan.offload == "parameters":
        return Placement(
            StreamedExecutables, footprints.StreamedFootprint(), takes_turns=True
        )
    if plan.offload == "optimizer":
        return Placement(
            OffloadedExecutables, footprints.OffloadedFootprint(), takes_turns=True
        )
    if not plan.tables:
        return Placement(Executables, footprints.Footprint())
    if plan.has_host_tables:
        return Placement(
            HostRowExecutables, footprints.HostRowFootprint(), may_refuse_batch=True
        )
    return Placement(RowExecutables, footprints.RowFootprint(), may_refuse_batch=True)
