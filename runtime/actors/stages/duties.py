"""What a stage does around its steps: it reads batches, restores and saves.

These duties depend on whether the stage shares the run directory and the data with the
other stages, whereas its training does not.
"""

from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.step.state import State
from diamond.runtime.actors.rounds.duties import Duties
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.mailbox import Mailbox
from diamond.runtime.core.data import Batch


class StageDuties(Duties):
    """A host's access to data and checkpoints, from a start of training to its end.

    By default, the host reads the data by itself.
    """

    def __init__(self, job: StageJob, program: StageProgram, mailbox: Mailbox) -> None:
        super().__init__(program.island.program)
        self.job = job
        self.program = program
        self.mailbox = mailbox

    def pause_if_asked(self, state: State) -> None:
        """Does any other work that reads the state between two steps."""

    def read_batch(self, instruction: Instruction) -> Batch:
        """Returns the replica's shard of the first batch that an instruction names."""
        return self.job.read_shard(instruction.shard_ids[0])

    def finish_save(self) -> None:
        """Waits for any checkpoint that is being written, and raises its error."""

    def read_ahead(self) -> None:
        """Prepares later batches, once a step has sent all its activations."""

    def read_held_out(self) -> Batch:
        """Returns the held-out examples."""
        return self.job.session.data.held_out()
