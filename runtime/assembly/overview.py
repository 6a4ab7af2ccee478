"""Writes the lines with which a run begins: what it trains, where, and how.

    first: convnet, 35,914 parameters, 200 steps on 4 virtual CPU devices
      chip = 4  data parallel: all-reduce of gradients, every step

They are followed by whatever the engine simulates or replaces, and on a GPU by what
bf16 would gain.
"""

from collections.abc import Sequence
from dataclasses import replace

import jax

from diamond.compiler.plan import MeshAxis, Plan
from diamond.compiler.program.explanation.roles import (
    SUMS_ROLE,
    describe_role,
    route_through_server,
)
from diamond.dsl.diagnostics.wording import format_table
from diamond.dsl.stand_ins import list_stand_ins
from diamond.dsl.support import choose_replica_runner
from diamond.dsl.vocabulary.models import OwnModel
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.members import count_member_devices
from diamond.dsl.vocabulary.registry import term_name
from diamond.runtime import devices
from diamond.runtime.assembly.estimates.precision_gain import describe_bf16_gain
from diamond.runtime.core.training.options import count_mesh_devices
from diamond.runtime.core.training.session import Session
from diamond.runtime.failures import InvalidSchemeError


def describe_run(session: Session, *, has_own_data: bool = False) -> list[str]:
    """Returns the first lines of a run on the mesh engine or the reference engine.

    `has_own_data` says that the caller has replaced the scheme's data.
    """
    assert session.engine is not None
    scheme = replace(session.scheme, data=None) if has_own_data else session.scheme
    stand_ins = list_stand_ins(scheme, session.engine, is_run=True)
    try:
        plan = session.plan
    except InvalidSchemeError:
        if session.engine == "mesh":
            raise
        # The reference engine needs no plan, so it also trains what has none.
        return stand_ins
    if session.engine == "mesh" and not session.regime.is_on_host:
        stand_ins += describe_bf16_gain(session, jax.local_devices()[0])
    return _format_lines(session, _describe_devices(session), plan, stand_ins)


def describe_actors(session: Session, hosted: HostedPipeline | None) -> list[str]:
    """Returns the first lines of `launch --engine actors`, given its own session."""
    scheme, plan = session.scheme, session.plan
    num_hosts, num_devices = scheme.mesh[0].size, count_member_devices(scheme)
    runner = choose_replica_runner(scheme)
    if hosted:
        # The session has the whole model, without the axis of its stages.
        stages = MeshAxis(hosted.axis.name, hosted.axis.size, strategy=hosted.pipeline)
        axes = (*plan.axes[: len(hosted.axes) - 1], stages, *plan.axes[1:])
        plan, num_hosts, runner = replace(plan, axes=axes), hosted.num_hosts, "stages"
    elif runner == "server":
        plan = route_through_server(plan)
    # The launcher stays on the CPU, and cannot ask for the devices of its members.
    is_on_cpu = session.regime.is_on_host or not devices.expects_accelerator()
    kind = f"{'virtual ' * (num_devices > 1)}CPU device" if is_on_cpu else "device"
    each = _count(num_devices, kind)
    place = f"in {_count(num_hosts, 'actor')}, each with {each}"
    stand_ins = list_stand_ins(scheme, runner, is_run=True)
    return _format_lines(session, place, plan, stand_ins)


def has_virtual_devices(session: Session) -> bool:
    """Returns whether a process of the mesh engine has several CPU devices."""
    count = session.folded_onto or count_mesh_devices(session.scheme)
    is_on_cpu = session.regime.is_on_host or jax.default_backend() == "cpu"
    return is_on_cpu and count > session.peers.num_processes


def _format_lines(
    session: Session, place: str, plan: Plan, stand_ins: Sequence[str]
) -> list[str]:
    # The plan of a statistical model does not know that it sends sums.
    is_sums = session.regime.is_on_host
    roles = [
        [
            f"{x.name} = {x.size:,}",
            SUMS_ROLE if is_sums and x.size > 1 else describe_role(plan, x),
        ]
        for x in plan.axes
    ]
    title = f"{session.scheme.name}: {_describe_training(session)} {place}"
    return [title, *(f"  {line}" for line in (*format_table(roles), *stand_ins))]


def _describe_training(session: Session) -> str:
    """Returns the model with its size, and the length of the run."""
    scheme, plan = session.scheme, session.plan
    is_replaced = session.parts.model and not isinstance(scheme.model, OwnModel)
    name = "your model" if is_replaced or not scheme.model else term_name(scheme.model)
    steps = _count(scheme.train.steps, "step")
    if not session.regime.has_gradients:  # Its tensors are sums, and it may converge.
        return f"{name}, at most {steps}"
    size = _count(plan.num_parameters, "parameter")
    trained = sum(plan.count_parameters(x) for x in plan.tensors if x.is_updated)
    if trained < plan.num_parameters:
        size += f" ({trained:,} trained)"
    products = f" with products in {plan.products}" if plan.products else ""
    return f"{name}{products}, {size}, {steps}"


def _describe_devices(session: Session) -> str:
    """Returns the number and the kind of the devices, beginning with `on`."""
    if session.engine == "reference":
        return "on the reference engine, in NumPy"
    size = count_mesh_devices(session.scheme)
    count, num_processes = session.folded_onto or size, session.peers.num_processes
    device = jax.local_devices(backend="cpu" if session.regime.is_on_host else None)[0]
    if device.platform == "cpu":
        kind = "virtual CPU device" if has_virtual_devices(session) else "CPU device"
    else:
        kind = f"{device.device_kind} device"
    text = f"on {_count(count, kind)}"
    if num_processes > 1:
        text += f" in {num_processes:,} processes"
    return f"{text}, folded from {size:,}" if session.folded_onto else text


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"
