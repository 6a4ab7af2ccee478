"""Saves and restores one stage's share of a run's checkpoints.

All hosts write one checkpoint together. `StagePlace` says what each holds of it.
"""

import dataclasses
import warnings
from collections.abc import Iterator, Sequence

from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.state import State
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import Saved
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.stages.duties import StageDuties
from diamond.runtime.actors.stages.evaluation import evaluate_stage
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.mailbox import Mailbox, MailboxStore
from diamond.runtime.base.processes.peers import CoordinatedPeers
from diamond.runtime.core.checkpoints.layout import BLOCKS_KEY
from diamond.runtime.core.checkpoints.parts import PartStore
from diamond.runtime.core.checkpoints.resize import find_per_replica_names
from diamond.runtime.core.training.saving.restore import RecutPlace, StagePlace, restore
from diamond.runtime.core.training.saving.start import recall_start
from diamond.runtime.failures import Failure

_RESTART_WARNING = (
    "the checkpoint was saved {how}, so the replicas go on from their mean, and their "
    "exchanges begin anew"
)


class SharedStageDuties(StageDuties):
    """The `StageDuties` of hosts that all have the data and one run directory.

    Attributes:
        peers: All hosts.
    """

    def __init__(self, job: StageJob, program: StageProgram, mailbox: Mailbox) -> None:
        hosted = job.hosted
        own = program.island.program
        super().__init__(job, program, mailbox)
        cut = [len(part.blocks) for part in job.parts]
        self._position = own, *hosted.grid.locate(mailbox.host), cut
        self._place = StagePlace(*self._position)
        values = MailboxStore(mailbox, hosted.num_hosts)
        self.peers = CoordinatedPeers(values, mailbox.host, hosted.num_hosts)
        self._store = dataclasses.replace(job.store, peers=self.peers)
        self._checkpoints = self._store.checkpoints = PartStore(
            directory=job.store.run.checkpoints,
            peers=self.peers,
            frozen_tensors=find_frozen_tensors(own.plan),
            num_replicas=hosted.num_replicas,
            padding=job.store.padding,
            per_replica=find_per_replica_names(
                self._place.abstract, own.plan.axes[0].name
            ),
        )

    def restore(self, instruction: Instruction) -> State:
        """Returns the stage's state at a saved step, or the initial one for step 0."""
        place = self._place
        checkpoints = self._checkpoints
        step = instruction.step
        executables = self._program.executables
        # Shapes alone do not tell which arrays start with an infinity, as those of some
        # optimizers do. So the initial state is made even if a saved one replaces it.
        self._store.allow_non_finite_of(state := place.init())
        if step == 0:
            return place.from_saved(state)
        del state  # Two states may not fit on the devices.
        executables.hold_base(None)
        checkpoints.trust_frozen_of(step)
        start = recall_start(self._store, step)
        if is_recut := place.is_recut(checkpoints, step):
            place = RecutPlace(*self._position)
        if is_recut and self.peers.rank == 0:
            had_hosts = BLOCKS_KEY in start.saved
            how = "with other stages" if had_hosts else "without a host for each stage"
            warnings.warn(_RESTART_WARNING.format(how=how), stacklevel=1)
        state = restore(start, checkpoints, place, is_recut=is_recut)
        executables.hold_base(state)
        return place.from_saved(state)

    def report(
        self, state: State, instruction: Instruction, mean: Sequence[Array]
    ) -> Iterator[Message]:
        """Saves and evaluates with all other hosts. The first reports the save."""
        if instruction.saves:
            self._save(state, instruction)
            if self.mailbox.host == 0:
                yield Saved(instruction.step)
        if instruction.evaluates:
            yield from evaluate_stage(self, state)
        if instruction.ends_run:  # The first host to report the end will end the run.
            self.peers.all_gather(None)

    def _save(self, state: State, instruction: Instruction) -> None:
        """Writes the checkpoint with all other hosts, unless it was just restored.

        Raises:
            NonFiniteError: If the state of any host has a NaN or an infinity.
            RunError: If the checkpoint cannot be written.
        """
        self._store.checkpoints.best_step = instruction.best_step
        try:
            if instruction.restores and instruction.step:
                # The checkpoint is there, but a loss may have come before its inputs.
                if not recall_start(self._store, instruction.step).changes:
                    self._store.write_inputs()
            else:
                meta = self.job.make_meta(instruction.step, instruction.left_out)
                self._store.save(self._place.to_saved(state), **meta)
                self._store.wait()
        except Failure:
            # The store takes any interruption of its peers for a failure to write.
            self.mailbox.inbox.check_interruption()
            raise
