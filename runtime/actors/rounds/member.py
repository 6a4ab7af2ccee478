"""The main loop of a member that trains in rounds, as a whole replica or as a stage.

The loop follows the coordinator's instructions; see `protocol` for the messages. What
depends on the part of the model that the member holds is behind `Stepper`, and what
depends on the files that it shares with others is behind `Duties`.
"""

import contextlib
from collections.abc import Callable
from typing import Protocol

from diamond.compiler.step.state import State
from diamond.dsl.vocabulary import Train
from diamond.runtime.actors.protocol import End, NonFinite, Ready
from diamond.runtime.actors.rounds import protocol
from diamond.runtime.actors.rounds.duties import Duties
from diamond.runtime.actors.rounds.faults import FaultReporter
from diamond.runtime.actors.rounds.inbox import Inbox, RollbackError
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.processes.frozen_check import (
    DamagedWeightsError,
    check_frozen,
    find_damaged,
)
from diamond.runtime.core.training.profiler import Profiler
from diamond.runtime.core.training.skipped_batches import NonFiniteError


class Stepper(Protocol):
    """Holds a member's state and takes its steps, from one start until a rollback.

    Attributes:
        state: The member's training state.
        is_current: Whether all the exchanges before the state's step have reached it.
    """

    state: State
    is_current: bool

    @property
    def duties(self) -> Duties:
        """The member's access to data and checkpoints."""

    def restore(self, instruction: protocol.Instruction) -> None:
        """Replaces the state with that of `instruction.step`."""

    def train(self, instruction: protocol.Instruction, profiler: Profiler) -> None:
        """Takes the steps of an instruction, and reports them with Done."""

    def settle(self) -> None:
        """Completes the state by any exchange in flight, so that it can be read."""

    def close(self) -> None:
        """Gives up any work beyond the state."""


class RoundMember:
    """Executes the coordinator's instructions.

    Args:
        open_stepper: Makes the stepper for each start of training.
        train: The scheme's settings of training.
        profiler: May trace a few steps.
    """

    def __init__(
        self,
        open_stepper: Callable[[Inbox], Stepper],
        train: Train,
        profiler: Profiler | None = None,
    ) -> None:
        self._open_stepper = open_stepper
        self._faults = FaultReporter(train)
        self._profiler = profiler or Profiler()
        self._stepper: Stepper | None = None

    def get_current_state(self) -> State | None:
        """Returns the state, if all the exchanges before its step have reached it."""
        stepper = self._stepper
        return stepper.state if stepper and stepper.is_current else None

    def run(self, link: Link, has_mail: Callable[[], bool] = lambda: False) -> None:
        """Trains until instructed to end the run, rejoining after every rollback.

        `has_mail` says whether `link` has a message that it can return at once.

        Raises:
            ConnectionError: If the coordinator is gone.
            RunError: If training diverges, or a checkpoint cannot be written.
        """
        while True:
            self._stepper = None  # Two states may not fit on the devices.
            inbox = Inbox(link, has_mail)
            self._stepper = self._open_stepper(inbox)
            # These weights may have caused the rollback, whichever member asked for it.
            duties = self._stepper.duties
            if damaged_name := duties.find_damaged_base():
                self._stepper = None
                duties.reload_base(damaged_name)
                continue
            link.send(Ready())
            with contextlib.suppress(RollbackError):
                try:
                    return self._follow_instructions(self._stepper, inbox)
                except (NonFiniteError, DamagedWeightsError) as error:
                    self._stepper.is_current = False
                    link.send(self._report_fault(self._stepper, error))
                finally:
                    self._stepper.close()
                while True:
                    inbox.wait()

    def _report_fault(
        self, stepper: Stepper, error: NonFiniteError | DamagedWeightsError
    ) -> NonFinite:
        """Returns the message that asks for a rollback, or raises `RunError`."""
        may_repeat = stepper.duties.may_repeat
        if isinstance(error, NonFiniteError):
            damaged_name = find_damaged(stepper.state.params)
            if damaged_name is None:
                return self._faults.report_non_finite(error, may_repeat=may_repeat)
            error = DamagedWeightsError(damaged_name, error.step)
        return self._faults.report_damage(error, may_repeat=may_repeat)

    def _follow_instructions(self, stepper: Stepper, inbox: Inbox) -> None:
        """Executes one instruction after another, until one ends the run."""
        duties = stepper.duties
        link = inbox.link
        message = inbox.take(protocol.Train)
        while True:
            given = inbox.instruction
            mean = message.arrays
            if given.restores or given.catches_up:
                stepper.restore(given)
            if given.receives_state:
                message = inbox.take(protocol.AdoptState, protocol.Train)
                if isinstance(message, protocol.Train):
                    continue  # The sender was lost, and this is a new instruction.
                stepper.state = duties.import_state(stepper.state, message.arrays)
            stepper.is_current = True
            if given.restores or given.catches_up or given.receives_state:
                duties.record_base(stepper.state)
                self._faults.note_start(given.step)
            if given.saves or given.sends_state:
                check_frozen(stepper.state.params, given.step)
            if given.sends_state:
                stepper.settle()
                link.send(protocol.ShareState(duties.export_state(stepper.state)))
            if given.ends_run:
                # The first member to report the end may end the others' processes.
                self._profiler.close()
            if given.saves or given.evaluates:
                stepper.settle()
                for report in duties.report(stepper.state, given, mean):
                    link.send(report)
            if given.ends_run:
                link.send(End())
                return
            stepper.train(given, self._profiler)
            message = inbox.take(protocol.Train)
