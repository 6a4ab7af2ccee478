"""Estimates the device memory of a whole replica under the actor engine.

On the mesh engine, a step overwrites its state. A member cannot do that in a step that
exchanges with other members, because it repeats the update if one of them is lost.
Until the exchange is over, it therefore holds all of these:

    the old state and the gradients    from which the update would be repeated
    a copy of the residuals            in the shapes of a group that lacks a member
    the outputs of each subprogram     the new state, the messages, and what later
                                       subprograms read (`split_jaxpr.py`)
    the running subprogram's memory    the replies that it reads, and its temporaries

Under a delay, the member also takes the next steps meanwhile (`provisional.py`). They
have gradients and activations of their own, and a copy of the state if they update it.
Frozen parameters are held only once throughout.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from diamond.compiler.actors.island import uses_outermost_axis
from diamond.compiler.actors.step_halves import StepHalves
from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import make_abstract_mesh
from diamond.compiler.cost.goodput import has_members
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.passes.count_memory import AVERAGE, list_stored_tensors
from diamond.compiler.plan import TEMPORARIES, Exchange, Plan
from diamond.compiler.plan.plan import DueExchanges, list_step_variants
from diamond.compiler.plan.work import count_atom_bytes
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.compiler.program.peak_memory import count_state_bytes
from diamond.compiler.step.bound_exchanges import count_fragments
from diamond.compiler.step.frozen import find_frozen_leaves
from diamond.compiler.step.task import Task
from diamond.dsl.support import choose_replica_runner
from diamond.dsl.vocabulary import Local, Pipelined, Scheme
from diamond.dsl.vocabulary.plugins import PluginRule


class ReplicaMemory(NamedTuple):
    """The bytes on one device of a member.

    Attributes:
        peak: The most during a step that exchanges.
        held: The most between two programs of such a step.
        ahead: What the steps that were taken ahead hold during an evaluation.
    """

    peak: int
    held: int
    ahead: int


def trains_in_rounds(scheme: Scheme) -> bool:
    """Returns whether actors would update the state themselves, without a server."""
    return has_members(scheme) and choose_replica_runner(scheme) == "actors"


def count_least_bytes(plan: Plan, step_bytes: int) -> int:
    """Returns a lower bound of the peak without a trace, given that on a mesh."""
    both = _count_step_inputs(plan) + _count_changing(plan) - _count(plan, AVERAGE)
    aheads = [_count_ahead(plan, exchange) for exchange in _select_largest(plan)]
    return max(both, step_bytes) + max(aheads) if aheads else step_bytes


@pause_collector()
def estimate_replica(plan: Plan, task: Task, step_bytes: int) -> ReplicaMemory:
    """Traces a member's update, and counts what the module's docstring lists.

    Args:
        plan: The plan of all members.
        task: Model, loss and optimizer.
        step_bytes: The peak of a step on the mesh engine.
    """
    mesh: Any = make_abstract_mesh(plan.mesh_shape | {plan.axes[0].name: 1})
    try:
        trace = StepHalves(plan, task, mesh).trace_update_half
        updates = [(x, trace(due)) for x, due in _iter_busiest_steps(plan)]
    except ValueError:
        # Actors refuse a step that they cannot cut, but a mesh may still run it.
        least = count_least_bytes(plan, step_bytes)
        return ReplicaMemory(least, least, 0)
    inputs = _count_step_inputs(plan)
    names = (f"{x.name}: state of compression" for x in _select_outermost(plan))
    residuals = _count(plan, *names)
    peak, most_held, most_ahead = step_bytes, 0, 0
    for exchange, subprograms in updates:
        ahead = _count_ahead(plan, exchange)
        held = inputs + residuals
        for index, (jaxpr, kept, replies) in enumerate(subprograms):
            held += count_atom_bytes(kept)
            own = count_atom_bytes(replies) + estimate_peak_bytes(jaxpr, [])
            peak = max(peak, held + own + (ahead if index else 0))
            if ahead and index + 1 < len(subprograms):
                peak = max(peak, held + ahead + step_bytes - inputs)
        # At the end, the new residuals are copied into the shapes of the full group.
        most_held = max(most_held, held + ahead + residuals)
        if ahead:  # The last of these steps may have begun the next exchange.
            most_ahead = max(most_ahead, ahead + count_atom_bytes(subprograms[0].kept))
    return ReplicaMemory(max(peak, most_held), most_held, most_ahead)


def _select_outermost(plan: Plan) -> list[Exchange]:
    return [x for x in plan.exchanges if x.agreement.axis == plan.axes[0].name]


def _select_largest(plan: Plan) -> list[Exchange]:
    """Returns the largest fragment that members exchange in each phase of the run."""
    sizes = [tensor.elements for tensor in plan.tensors]
    used = [x for x in _select_outermost(plan) if x.num_due(plan.steps)]
    used.sort(key=lambda exchange: sum(sizes[leaf] for leaf in exchange.leaves))
    return [*{exchange.agreement: exchange for exchange in used}.values()]


def _iter_busiest_steps(plan: Plan) -> Iterator[tuple[Exchange, DueExchanges]]:
    """Yields each of `_select_largest`, with the busiest step that sends it."""
    variants = sorted(list_step_variants(plan), key=len, reverse=True)
    for exchange in _select_largest(plan):
        for due in variants:
            if any(name == exchange.name and pattern >= 0 for name, pattern in due):
                yield exchange, due
                break


def _count_ahead(plan: Plan, exchange: Exchange) -> int:
    """Returns what the steps that are taken during an exchange hold between them."""
    rule = exchange.agreement.consistency
    delay = rule.delay if isinstance(rule, Local | Pipelined | PluginRule) else 0
    if not delay or uses_outermost_axis(plan, due=frozenset()):
        return 0
    # The step that needs the mean, or sends the next one, stops before its update.
    gap = exchange.every / count_fragments(exchange.agreement)
    updates = min(delay, gap) > 1
    return _count(plan, "gradients", "batch") + updates * _count_changing(plan)


def _count_step_inputs(plan: Plan) -> int:
    """Returns the size of the state, the batch and the gradients."""
    return count_peak_bytes(plan) - _count(plan, TEMPORARIES)


def _count_changing(plan: Plan) -> int:
    """Returns the size of the state without its frozen parameters."""
    stored = list_stored_tensors(plan)
    frozen = sum(stored[index].nbytes for index in find_frozen_leaves(plan).indices)
    return count_state_bytes(plan) - _count(plan, "batch") - frozen


def _count(plan: Plan, *names: str) -> int:
    return sum(item.bytes for item in plan.memory if item.name in names)
