"""Builds both sides of a run: table and members, or server and workers."""

from collections.abc import Callable, Sequence

import jax

from diamond.compiler.islands.island import Island, needs_sync
from diamond.compiler.islands.server import build_worker
from diamond.compiler.plan.plan import due_exchanges
from diamond.runtime.islands.check import find_group_problem
from diamond.runtime.islands.event_loop import Coordinator, LogEventFn
from diamond.runtime.islands.job import Job
from diamond.runtime.islands.rounds.coordinator import RoundCoordinator
from diamond.runtime.islands.rounds.member import Member
from diamond.runtime.islands.rounds.protocol import make_round_config
from diamond.runtime.islands.server.coordinator import ServerCoordinator
from diamond.runtime.islands.server.model import ServerModel
from diamond.runtime.islands.server.schedulers import make_scheduler
from diamond.runtime.islands.server.worker import Worker
from diamond.runtime.islands.transports.interface import Link
from diamond.runtime.training.session import wrap_value_errors


def make_coordinator(
    job: Job,
    min_members: int,
    find_start: Callable[[], tuple[int, int]],
    note: LogEventFn,
) -> Coordinator:
    """Returns the table or the server of a run.

    Args:
        job: What is trained.
        min_members: The fewest members that go on.
        find_start: As that of `Job`.
        note: Is told what happens, as records for the run's events.
    """
    scheme, plan = job.session.scheme, job.session.plan
    if not job.has_server:
        return RoundCoordinator(
            make_round_config(scheme, min_members),
            job.schedule,
            lambda step: needs_sync(plan, due_exchanges(plan, step)),
            find_start,
            note,
        )
    start, _ = find_start()
    model, scheduler = ServerModel(job, start), make_scheduler(scheme, start)
    return ServerCoordinator(
        model, scheduler, job.schedule, scheme.mesh[0].size, min_members, note
    )


def compile_member(
    job: Job, devices: Sequence[jax.Device]
) -> Callable[[Job, Link], None]:
    """Compiles a member before it takes a place, so that nobody waits for that.

    Args:
        job: What is trained.
        devices: The member's.

    Returns:
        What trains until the run ends. It can be called again, for other members of the
        same session.

    Raises:
        InvalidSchemeError: If a step cannot be cut where members meet.
    """
    session = job.session
    scheme, task, shapes = session.scheme, session.task, session.data.example_shapes()
    with wrap_value_errors():
        if job.has_server:
            return Worker(job, build_worker(scheme, task, shapes, devices)).run
        island = Island(scheme, task, session.plan, shapes, devices)
        # The first loss leaves one fewer. Smaller groups are compiled when they meet.
        groups, fewer = [island.full_group], island.full_group[1:]
        if fewer and not find_group_problem(scheme, len(fewer)):
            groups.append(fewer)
        island.warm_up(job.read_shard(0), groups)
    return lambda job, link: Member(job, island, link).run()
