"""Gives the training loop of a stage its batches and its checkpoints, at a site.

A *reader* has the data, and sends the batches to the other sites. It does so ahead of
need, once a step's activations have left and its link is idle. The held-out examples
travel in the same way before the first evaluation, and the sites keep them.

With R replicas, a batch has R shards, and shard r of batch t has the id R t + r. Site 0
is the reader of all replicas, unless each has data of its own at its first site.

A checkpoint is written while the next step's microbatches run, up to the last of them.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial

from diamond.compiler.step.state import State
from diamond.runtime.actors.messages import Array, Message
from diamond.runtime.actors.protocol import Saved
from diamond.runtime.actors.rounds.protocol import Instruction
from diamond.runtime.actors.stages.duties import StageDuties
from diamond.runtime.actors.stages.evaluation import evaluate_stage
from diamond.runtime.actors.stages.mailbox import Mailbox
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.core.data import Batch
from diamond.runtime.core.data.compact import pack_batch, unpack_batch
from diamond.runtime.core.data.dataset import make_batch_shapes
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.federation.generation.protocol import Decode, Pause, Resume
from diamond.runtime.federation.generation.responder import Responder
from diamond.runtime.federation.messages.protocol import refuse
from diamond.runtime.federation.stages.message_schedule import (
    BATCH,
    EXAMPLES,
    BatchForecast,
)
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.site_store import SiteStore

# In one step, a reader sends two batches ahead, or as many as have this size. A whole
# round's would hold up its next activations. With two, only a replica that is more than
# twice as fast ever waits for a batch, and it would wait at the exchange anyway.
BYTES_AHEAD = 2**20


def _refuse_text(message: Message) -> None:
    refuse("the answer to a prompt")


class SiteStageDuties(StageDuties):
    """Reads and saves for one site.

    Args:
        spec: The planned run.
        store: The checkpoints of the site's stage.
        get_history: Returns the coordinator's name for the latest start of training.
        progress: Shows the steps, and receives notes for the user.
        mailbox: The site's messages, from this start of training to any rollback.
        responder: Answers the coordinator's prompts, if the site has agreed to that.
    """

    def __init__(
        self,
        spec: PipelineSpec,
        store: SiteStore,
        get_history: Callable[[], str],
        progress: Progress,
        mailbox: Mailbox,
        responder: Responder | None = None,
    ) -> None:
        program = spec.get_program(spec.grid.locate(mailbox.host).stage)
        super().__init__(spec.job, program, mailbox)
        self._spec = spec
        self._store = store
        self._get_history = get_history
        self._progress = progress
        self._site = mailbox.host
        self.may_repeat = spec.allows_repeats
        self._data = spec.session.data
        self._shapes = spec.shard_shapes
        replica = spec.grid.locate(self._site).replica
        self._first = spec.grid.list_team(replica)[0]
        self._reader = self._first if spec.has_own_data else 0
        # These are the replicas to which the reader sends.
        self._fed = [replica] if spec.has_own_data else range(spec.num_replicas)
        self._step = self._saved_step = 0
        self._saving: Future[None] | None = None
        self._forecast = BatchForecast(spec.num_replicas)
        self._unsent: list[int] = []  # the ids of the shards that a reader must send
        self._ahead = deque[Batch]()  # its own shards of the batches that it has sent
        self._held_out: Batch | None = None
        self._responder = responder
        inbox = mailbox.inbox
        handle = partial(responder.handle, inbox.link) if responder else _refuse_text
        inbox.handlers |= dict.fromkeys((Pause.kind, Decode.kind, Resume.kind), handle)

    def pause_if_asked(self, state: State) -> None:
        """Generates text with the other stages, if the coordinator has asked for it."""
        if self._responder:
            inbox = self.mailbox.inbox
            self._responder.pause_if_asked(
                int(state.step), state, inbox.link, inbox.wait
            )

    def restore(self, instruction: Instruction) -> State:
        """Loads the site's own checkpoint, or the initial state for step 0."""
        step = self._saved_step = instruction.step
        if step > 0:
            self._progress.note(f"resuming from step {step:,}")
        return self._store.restore(step)

    def reload_base(self, damaged_name: str) -> None:
        """Loads the frozen weights again, from a checkpoint if the site has one."""
        self._store.reload(damaged_name, self._progress)

    def report(
        self, state: State, instruction: Instruction, mean: Sequence[Array]
    ) -> Iterator[Message]:
        """Saves the stage on the site's own disk, and evaluates with the others."""
        store = self._store
        if instruction.saves and not instruction.restores:
            # Later checkpoints are from before a rollback. If they stayed, they would
            # count as the newest, and the only one that all sites have could be lost.
            store.checkpoints.discard_after(self._saved_step)
            store.checkpoints.best_step = instruction.best_step
            if not self._saved_step:  # It has any frozen weights, and may take minutes.
                self._progress.note("saving the first checkpoint ...")
            # Metrics and the run's end must follow the report of the checkpoint.
            waits = instruction.evaluates or instruction.ends_run
            store.save(state, self._get_history(), waits=waits)
            if not waits:
                report = partial(self._report_when_written, instruction.step)
                self._saving = run_in_background(report)
            self._saved_step = instruction.step
        if instruction.saves and not self._saving:
            yield Saved(instruction.step)
        if instruction.evaluates:
            if count_held_out(self._data):
                self._progress.note("evaluating ...")
            yield from evaluate_stage(self, state)

    def _report_when_written(self, step: int) -> None:
        """Runs in a thread, so the coordinator hears of the step as soon as it can."""
        self._store.wait()
        self.mailbox.inbox.link.send(Saved(step))

    def finish_save(self) -> None:
        """Waits until any checkpoint is written and reported, or raises why not."""
        if saving := self._saving:
            self._saving = None
            saving.result()

    def read_batch(self, instruction: Instruction) -> Batch:
        """Returns a step's batch, which the reader has normally sent already."""
        self._step = instruction.step
        ids = instruction.shard_ids
        self._progress.advance(self._step)
        num_skipped, due = self._forecast.advance(ids)
        if self._site != self._reader:
            for _ in range(num_skipped + 1):
                message = self.mailbox.take(self._reader, BATCH)
            return unpack_batch(message.arrays, self._shapes)
        is_last_round = self._step + len(ids) == self._spec.num_steps
        self._unsent += due[:-1] if is_last_round else due
        if ids[0] in self._unsent:
            self._ahead = deque([self._send_shards(self._unsent.pop(0))])
        return self._ahead.popleft()

    def read_ahead(self) -> None:
        """At a reader, sends the examples that later instructions will call for."""
        if self._site == self._reader:
            if self._site == 0 and self._spec.is_evaluated(self._step + 1):
                self.read_held_out()
            count = max(BYTES_AHEAD // self._spec.batch_bytes, 2)
            self._ahead.extend(map(self._send_shards, self._unsent[:count]))
            del self._unsent[:count]

    def read_held_out(self) -> Batch:
        """Returns the held-out examples, which the reader sends at the first call."""
        count = count_held_out(self._data)
        # Replicas that never evaluate only need to know whether there are any examples.
        if not count or (self._first > 0 and not self._spec.quorum):
            return self._data.held_out()
        if self._held_out is None and self._site == self._reader:
            examples = self._spec.read_held_out()
            self._held_out = self._send(self._fed[0], EXAMPLES, examples)
        elif self._held_out is None:
            arrays = self.mailbox.take(self._reader, EXAMPLES).arrays
            shapes = make_batch_shapes(self._shapes, count)
            self._held_out = unpack_batch(arrays, shapes)
        return self._held_out

    def _send_shards(self, first: int) -> Batch:
        """Sends each replica its shard of a batch, and returns the `first` shard."""
        shards = [
            self._send(replica, BATCH, self._spec.read_shard(shard_id))
            for shard_id, replica in enumerate(self._fed, first)
        ]
        return shards[0]

    def _send(self, replica: int, topic: str, batch: Batch) -> Batch:
        """Sends examples to the stages of a replica, and returns them."""
        sites = self._spec.grid.list_team(replica)
        self.mailbox.send(sites, topic, pack_batch(batch, self._shapes))
        return batch
