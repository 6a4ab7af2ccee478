"""The time and the price of all steps of a run, on each engine and at each tariff."""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from diamond.compiler.cost.goodput import estimate_goodput, has_members
from diamond.compiler.cost.machine import Engine, Machine, is_bus, look_up_machine
from diamond.compiler.cost.pushes import link_member, weigh_members
from diamond.compiler.cost.step_time import StepTime, add_times, estimate_step_time
from diamond.compiler.plan import Plan
from diamond.dsl.vocabulary import Price, Scheme
from diamond.dsl.vocabulary.hardware import Device
from diamond.dsl.vocabulary.plugins import get_setting
from diamond.dsl.vocabulary.queries.members import (
    find_outer_replicas,
    has_unpaced_members,
)

CHIPS_PER_HOST = 8


class RunCost(NamedTuple):
    """One way to run a scheme. The field names are keys of JSON output.

    Attributes:
        engine: As after `--engine`.
        is_spot: Whether the devices are rented at the scheme's `spot` price.
        step: The time of a step.
        goodput: The share of the time that goes into steps that are kept.
        seconds: The time of the run. Infinite if failures let no interval complete.
        money: In the currency of the price, or None if the scheme names none.
    """

    engine: Engine
    is_spot: bool
    step: StepTime
    goodput: float
    seconds: float
    money: float | None


def estimate_money(seconds: float, num_devices: int, price: Price) -> float:
    """Returns the rent of devices that are paid for all the time, busy or not."""
    return seconds / 3600 * num_devices * price.amount


def price_steps(
    scheme: Scheme, plan: Plan, machine: Machine, steps: float
) -> list[RunCost]:
    """Returns the cost of so many steps for each engine and tariff, the mesh first.

    With `spot`, the scheme's `interruptions` hit only the spot hosts. Without, they
    apply at `price`. An engine that cannot run the scheme is left out.
    """
    engines: list[Engine] = ["mesh"]
    if has_members(scheme):
        # An actor is one process, which reaches only the accelerators of its host.
        member_size = plan.num_devices // plan.axes[0].size
        if machine.platform == "cpu" or member_size <= CHIPS_PER_HOST:
            engines.append("actors")
    listed = dict.fromkeys(scheme.device) if isinstance(scheme.device, tuple) else ()
    machines = _look_up_listed(listed, plan) or [machine]
    runs = []
    for engine in engines:
        if engine == "actors" and has_unpaced_members(scheme):
            step = _estimate_unequal_paces(scheme, plan, machine)
        else:
            # Among unequal devices, all wait for the one that is slowest at this step.
            times = (estimate_step_time(plan, each, engine) for each in machines)
            step = max(times, key=lambda time: time.seconds)
        interrupted = estimate_goodput(scheme, step.seconds, engine)
        if interrupted is not None:
            runs += price_tariffs(
                scheme, engine, step, interrupted, steps, plan.num_devices
            )
    return runs


def _look_up_listed(devices: Iterable[Device], plan: Plan) -> list[Machine]:
    return [look_up_machine(each, plan.precision, plan.products) for each in devices]


def _estimate_unequal_paces(scheme: Scheme, plan: Plan, machine: Machine) -> StepTime:
    """Returns the time of a step of actors that each go at their own pace."""
    listed = scheme.device if isinstance(scheme.device, tuple) else ()
    machines = _look_up_listed(listed, plan) or [machine]
    times = [
        estimate_step_time(
            link_member(scheme, plan, rank), machines[rank % len(machines)], "actors"
        )
        for rank in range(plan.axes[0].size)
    ]
    rule = find_outer_replicas(scheme).consistency
    # A buffer takes updates of any age.
    limit = get_setting(rule, "max_staleness", math.inf)
    return add_times(times, weigh_members([time.seconds for time in times], limit))


def select_runs(
    runs: list[RunCost], plan: Plan, machine: Machine, engine: Engine | None
) -> list[RunCost]:
    """Returns the runs on `engine`, or on all that suit the machine if it is None."""
    runs = [run for run in runs if engine in (None, run.engine)]
    # CPU devices on a bus share one process, whereas each actor needs its own.
    if machine.platform == "cpu" and plan.axes and is_bus(plan.axes[0]):
        return [run for run in runs if run.engine == "mesh"] or runs
    return runs


def list_leading_engines(runs: Sequence[RunCost]) -> set[Engine]:
    """Returns the engines of the runs that no other beats in both time and money.

    Every goal chooses one of those runs. Of equal runs, it chooses the first.
    """
    engines, cheapest = set(), None
    for run in sorted(runs, key=lambda run: (run.seconds, run.money or 0.0)):
        if cheapest is None or (run.money or 0.0) < cheapest:
            engines.add(run.engine)
            cheapest = run.money or 0.0
    return engines


def price_tariffs(
    scheme: Scheme,
    engine: Engine,
    step: StepTime,
    interrupted: float,
    steps: float,
    num_devices: int,
) -> list[RunCost]:
    """Returns a run at each tariff, given the goodput of hosts that are interrupted."""
    spot, full = scheme.spot, scheme.price
    tariffs = [(False, full)] if full or not spot else []
    tariffs += [(True, spot)] if spot else []
    runs = []
    for is_spot, price in tariffs:
        goodput = 1.0 if spot and not is_spot else interrupted
        seconds = steps * step.seconds / goodput if goodput else float("inf")
        money = estimate_money(seconds, num_devices, price) if price else None
        runs.append(RunCost(engine, is_spot, step, goodput, seconds, money))
    return runs
