"""Builds the coordinator and the members of an `actors` run.

The scheme selects one of two matching pairs:

    replicas or stages, in rounds    `RoundCoordinator` and `RoundMember`
    parameter server                 `ServerCoordinator` and `ServerMember`

The launcher calls `make_coordinator`, and each member process calls `run_member`.
"""

import os
import sys
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import jax

from diamond.compiler.actors.island import Island
from diamond.compiler.actors.server import build_gradient_island
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.members import count_member_devices
from diamond.runtime.actors.check import find_group_problem
from diamond.runtime.actors.coordination import Coordinator, LogEventFn
from diamond.runtime.actors.job import Job
from diamond.runtime.actors.rounds.coordinator import RoundCoordinator
from diamond.runtime.actors.rounds.direct import DirectLink, LaunchedPeers
from diamond.runtime.actors.rounds.duties import SharedDuties
from diamond.runtime.actors.rounds.member import RoundMember
from diamond.runtime.actors.rounds.replica import ReplicaStepper
from diamond.runtime.actors.rounds.teams import Teams
from diamond.runtime.actors.server.coordinator import ServerCoordinator
from diamond.runtime.actors.server.member import ServerMember
from diamond.runtime.actors.shared_data import check_same_data
from diamond.runtime.actors.stages import member as stages
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.saving import SharedStageDuties
from diamond.runtime.actors.transports.interface import (
    Link,
    ReadAheadLink,
    WatchdogLink,
)
from diamond.runtime.actors.transports.peer_routes import connect_to_peers
from diamond.runtime.assembly.pretrained import check_pretrained
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system import waits
from diamond.runtime.core.data import Batch
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.training.controller import RunController
from diamond.runtime.core.training.profiler import Profiler
from diamond.runtime.core.training.schedule import make_schedule
from diamond.runtime.core.training.session import Session
from diamond.runtime.devices import limit_kept_memory, prepare_devices
from diamond.runtime.failures import explain_out_of_memory, wrap_value_errors
from diamond.runtime.gpus import claim_gpu_memory


def open_job(
    session: Session,
    hosted: HostedPipeline | None,
    run: RunDirectory,
    warn: Callable[[str], None] = warnings.warn,
) -> Job:
    """Binds a session to its run directory. Under `hosted`, the members are stages."""
    hosted = hosted._replace(is_direct=True) if hosted else None
    job = StageJob(hosted, session, run, warn) if hosted else Job(session, run, warn)
    job.recall_cut()
    return job


def make_coordinator(
    job: Job,
    min_members: int,
    find_start: Callable[[], tuple[int, int]],
    log_event: LogEventFn,
    controller: RunController | None = None,
) -> Coordinator:
    """Builds the coordinator that the job's scheme requires.

    Args:
        job: The training session and its run directory.
        min_members: Smallest number of live members with which training continues.
        find_start: Returns the `(step, clock)` to start from or roll back to. This is
            `job.find_start`, except in a replay.
        log_event: Receives the coordinator's decisions; see `Journal.log_event`.
        controller: Has the history of a resumed run. By default, there is none.
    """
    controller = controller or RunController(make_schedule(job.session.scheme.train))
    if job.has_server:
        start_step, _ = find_start()
        return ServerCoordinator(
            job=job,
            start_step=start_step,
            min_members=min_members,
            log_event=log_event,
            controller=controller,
        )
    config = job.make_round_config(min_members)
    rounds = partial(RoundCoordinator, config, controller, job.ends_round, find_start)
    return Teams(config, rounds, log_event)


def run_member(
    scheme: Scheme,
    root: Path,
    run_dir: Path,
    link: Link,
    patience: float | None,
    *,
    is_stage: bool,
    profiles: bool = False,
) -> None:
    """Is the whole life of a member's process: it sets up, compiles and trains.

    Args:
        scheme: The training configuration.
        root: Directory against which relative paths in `scheme` are resolved.
        run_dir: The run directory, which the launcher has locked.
        link: The connection to the coordinator.
        patience: Seconds for which one message may keep the member busy, or None.
        is_stage: Whether the members are the stages of the scheme's pipeline.
        profiles: Whether to write JAX's trace of a few steps to the run directory.
    """

    def watch(link: Link) -> Link:
        if not patience:
            return link
        watched = WatchdogLink(link, patience)
        # A wait for data is no hang. The listener stays for the life of the process.
        waits.listeners.append(lambda seconds: watched.restart())
        return watched

    hosted = find_hosted_pipeline(scheme) if is_stage else None
    claim_gpu_memory()
    num_devices = hosted.num_host_devices if hosted else count_member_devices(scheme)
    devices = prepare_devices(num_devices, precision=scheme.train.precision)
    if hosted:
        reading = ReadOptions(may_lack_shards=True)
        session = open_joined_session(hosted, root, run_dir=run_dir, reading=reading)
    else:
        session = open_session(scheme, root, engine=None, run_dir=run_dir)
        check_pretrained(session, run_dir)
    job = open_job(session, hosted, RunDirectory(run_dir))
    check_same_data(session.data.fingerprint, job.store.run)
    job.store.load_checksums()
    traces = job.store.run.profile if profiles else None
    profiler = Profiler(
        traces, session.scheme.train.steps, partial(print, file=sys.stderr)
    )
    profiler.subdirectory = f"member-{os.getpid()}"
    if not isinstance(job, StageJob):
        with explain_out_of_memory(lambda: session):
            compile_member(job, devices, profiler)(job, watch(link))
        return
    host = stages.ask_for_host(link)
    check_pretrained(session, run_dir, job.list_unread(host))
    profiler.subdirectory = job.hosted.label(host).replace(" ", "-")
    program = job.make_program(devices, host % len(job.parts))
    with explain_out_of_memory(lambda: program.island.program, is_stage=True):
        stages.warm_up_stage(job, program)
        inbox = ReadAheadLink(link)
        duties = partial(SharedStageDuties, job, program)
        member = stages.make_stage_member(job, host, duties, profiler)
        peers = LaunchedPeers(connect_to_peers(inbox))
        direct = DirectLink(
            host=host,
            peers=peers,
            relay=inbox.send,
            take_arrival=inbox.receive,
            has_arrival=inbox.has_message,
        )
        member.run(watch(direct), direct.has_message)


def compile_member(
    job: Job, devices: Sequence[jax.Device], profiler: Profiler | None = None
) -> Callable[[Job, Link], None]:
    """Compiles a member's steps ahead of time, so that joining delays no other member.

    Args:
        job: The training session and its run directory.
        devices: Devices of this member.
        profiler: May trace a few steps of a member in rounds.

    Returns:
        The member's main loop, `train(job, link)`. It keeps no state between calls, so
        it can serve several members and run directories of the same session.

    Raises:
        InvalidSchemeError: If a step cannot be split at its collectives over the
            outermost mesh axis.
    """
    session = job.session
    scheme = session.scheme
    task = session.task
    shapes = session.data.example_shapes()
    with wrap_value_errors():
        if job.has_server:
            return ServerMember(
                job, build_gradient_island(scheme, task, shapes, devices)
            ).run
        island = Island(
            scheme=scheme,
            task=session.logged_task,
            plan=session.plan,
            batch_shapes=shapes,
            devices=devices,
        )
    warm_up_island(island, job.read_shard(0))

    def train(current_job: Job, link: Link) -> None:
        duties = SharedDuties(current_job, island.program)
        open_stepper = partial(ReplicaStepper, duties, island, session)
        RoundMember(open_stepper, scheme.train, profiler).run(link)

    return train


def warm_up_island(island: Island, batch: Batch) -> None:
    """Compiles for all members and for the loss of one. Other groups compile later."""
    limit_kept_memory(sum(x.nbytes for x in find_frozen_tensors(island.program.plan)))
    groups = [island.full_group]
    survivors = island.full_group[1:]
    if survivors and not find_group_problem(island.program.scheme, len(survivors)):
        groups.append(survivors)
    with wrap_value_errors():
        island.warm_up(batch, groups)
