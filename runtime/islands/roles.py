"""Builds both sides of a run: table and members, or server and workers."""

from collections.abc import Callable, Sequence

import jax

from diamond.compiler.islands.island import Island, is_meeting
from diamond.compiler.islands.server import build_worker
from diamond.compiler.plan.plan import due_exchanges
from diamond.runtime.islands.carriers.carrier import Link
from diamond.runtime.islands.check import find_meeting_problem
from diamond.runtime.islands.drive import Coordinator, Note
from diamond.runtime.islands.job import Job
from diamond.runtime.islands.rounds.member import Member
from diamond.runtime.islands.rounds.orders import make_rules
from diamond.runtime.islands.rounds.table import Table
from diamond.runtime.islands.server.model import ServedModel
from diamond.runtime.islands.server.pacing import make_pacing
from diamond.runtime.islands.server.server import Server
from diamond.runtime.islands.server.worker import Worker
from diamond.runtime.training.session import wrap_value_errors


def make_coordinator(
    job: Job, least: int, find_start: Callable[[], tuple[int, int]], note: Note
) -> Coordinator:
    """Returns the table or the server of a run.

    Args:
        job: What is trained.
        least: The fewest members that go on.
        find_start: As that of `Job`.
        note: Is told what happens, as records for the run's events.
    """
    scheme, plan = job.session.scheme, job.session.plan
    if not job.has_server:
        return Table(
            make_rules(scheme, least),
            job.schedule,
            lambda step: is_meeting(plan, due_exchanges(plan, step)),
            find_start,
            note,
        )
    start, _ = find_start()
    model, pacing = ServedModel(job, start), make_pacing(scheme, start)
    return Server(model, pacing, job.schedule, scheme.mesh[0].size, least, note)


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
        groups, fewer = [island.everybody], island.everybody[1:]
        if fewer and not find_meeting_problem(scheme, len(fewer)):
            groups.append(fewer)
        island.warm_up(job.read_lot(0), groups)
    return lambda job, link: Member(job, island, link).run()
