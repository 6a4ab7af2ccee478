"""Prepares a member to be one stage of a pipeline."""

from collections.abc import Callable

import jax

from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.state import State
from diamond.runtime.actors.messages import to_typed
from diamond.runtime.actors.rounds.inbox import Inbox
from diamond.runtime.actors.rounds.member import RoundMember
from diamond.runtime.actors.rounds.protocol import TO_MEMBER, AskForHost, Assign
from diamond.runtime.actors.stages.duties import StageDuties
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.mailbox import Mailbox
from diamond.runtime.actors.stages.step import StageStepper
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.core.training.profiler import Profiler
from diamond.runtime.devices import limit_kept_memory
from diamond.runtime.failures import wrap_value_errors


def ask_for_host(link: Link) -> int:
    """Waits until the coordinator has a free host for this member, and returns it."""
    link.send(AskForHost())
    message = to_typed(link.receive(), TO_MEMBER)
    assert isinstance(message, Assign)
    return message.host


def warm_up_stage(
    job: StageJob, program: StageProgram, init: Callable[[], State] | None = None
) -> None:
    """Compiles a stage's program, so that its first step delays nobody.

    This uses up an initial state, which `init` returns if it is given. Its frozen
    weights stay loaded for the states that follow.

    Raises:
        InvalidSchemeError: If the stage cannot be compiled for this model.
    """
    own = program.island.program

    def load() -> State:
        state = own.init(jax.random.key(job.session.scheme.train.seed))
        own.executables.hold_base(state)
        return state

    with wrap_value_errors():
        limit_kept_memory(sum(x.nbytes for x in find_frozen_tensors(own.plan)))
        # An accelerator loads its kernels in their first run. On a CPU, that run would
        # only take as long as a step.
        num_waiting = 0 if own.executables.platform == "cpu" else 1
        # No variable here has the state, whose arrays the warm-up frees as it goes.
        program.warm_up((init or load)(), job.read_shard(0), num_waiting)


def make_stage_member(
    job: StageJob,
    host: int,
    open_duties: Callable[[Mailbox], StageDuties],
    profiler: Profiler | None = None,
) -> RoundMember:
    """Returns the member of a host, which opens its duties at each start."""

    def open_stepper(inbox: Inbox) -> StageStepper:
        return StageStepper(open_duties(Mailbox(host, inbox)))

    return RoundMember(open_stepper, job.session.scheme.train, profiler)
