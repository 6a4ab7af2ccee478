"""Collects copies of the sites' checkpoints, and brings a site the stage that it lacks.

One copy is collected at a time, from all stages of one team at once. When it is whole,
the newest checkpoint follows, so the link and any `--copy-every` decide how many are
left out. The collector is called on the coordinator's loop, and leaves all long work on
the disk to a thread.
"""

import math
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial

from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.runtime.actors.event_loop import POLL_SECONDS
from diamond.runtime.actors.messages import Message
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.base.console.progress import format_duration
from diamond.runtime.base.storage.run_layout import MAX_TO_KEEP
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.failures import (
    Failure,
    RunError,
    SetupError,
    format_reason,
    wrap_os_errors,
)
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.interfaces import Gateway
from diamond.runtime.federation.copies.packing import DamagedTransferError, PackedFile
from diamond.runtime.federation.copies.partial_copy import PartialCopy
from diamond.runtime.federation.copies.store import CopyStore
from diamond.runtime.federation.copies.transfers import Download, Source, Upload
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.network.spool import SPARE_BYTES
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.cuts import read_cut
from diamond.runtime.federation.state.former_best import describe_former_best

NOTE_SECONDS = 600.0  # This is the least time between two notes on the work at risk.
# A download is given up once `supply` has not been called for it for this long.
UNWANTED_SECONDS = 30.0
_STORE = -1  # This stands for the copies, where a connection's number names a source.
_CANNOT_PASS_ON = "a stage cannot be stored on its way to a site"


class CopyCollector:
    """Follows the checkpoints that the record and the ready sites list.

    Args:
        spec: The planned run.
        gateway: Has the record and the connections.
        choose_best: Returns the one among some steps that `keep` prefers, if any.
        copy_every: The least seconds between the starts of two copies.
        is_last: Whether the run has ended, so that only its last step is wanted.
    """

    def __init__(
        self,
        spec: PipelineSpec,
        gateway: Gateway,
        choose_best: Callable[[list[int]], int | None],
        copy_every: float,
        *,
        is_last: bool = False,
    ) -> None:
        self._is_last = is_last
        self._choose_best = choose_best
        self._copy_every = copy_every
        self._spec = spec
        self._gateway = gateway
        self._record = gateway.record
        self._note = gateway.note
        self._copy_store = CopyStore(spec, describe_former_best(self._record))
        self._collected: list[Upload] = []  # These are the stages of the next copy.
        self._relayed: list[Upload] = []  # These are stages for which sites wait.
        self._downloads: dict[int, Download] = {}  # by connection
        self._jobs: list[Future[None]] = []
        self._partial_copy = PartialCopy(gateway.run_dir, read_cut(spec.meta))
        self._last_collected = self._partial_copy.checkpoint
        self._paused_at = self._record.saved[-1:]
        # A source that has failed is not asked for the same checkpoint again.
        self._failed = set[tuple[int, CheckpointId]]()
        self._unwilling = set[int]()  # These connections may send no copies.
        self._warnings = set[str]()
        self._has_inputs = is_last  # The final model has brought them.
        self._begun_at = 0.0  # This is when the latest copy was asked for.
        self._gauge: Gauge | None = None  # Only a last copy shows its progress.
        self._noted_at = self._next_copy_at = -math.inf
        if is_last:
            return
        if problem := self._copy_store.explain_lack_of_room(
            self._copy_store.handover_bytes
        ):
            self._warn(f"make room for the final model before the end: {problem}")
        self._check_room()

    def list_copies(self) -> list[CheckpointId]:
        """Returns the copies that are not known to be damaged, oldest first."""
        return [x for x in self._copy_store.copies if (_STORE, x) not in self._failed]

    def list_uploading(self) -> list[SiteConnection]:
        """Returns the connections that still owe a part of the present copy."""
        return [x.connection for x in self._collected if not x.source.is_whole]

    @property
    def is_busy(self) -> bool:
        """Whether a copy is arriving, or is being written."""
        return bool(self._collected or self._jobs)

    @property
    def wants_copy(self) -> bool:
        """Whether a checkpoint lacks its copy, and nothing here has ruled that out."""
        return bool(self._list_wanted(wire.LAST_COPY))

    def supply(
        self,
        connection: SiteConnection,
        checkpoint: CheckpointId,
        *,
        is_needed: bool = True,
    ) -> bool:
        """Sends a waiting site more of its stage, until it has saved `checkpoint`.

        A copy that does not fit the present settings ends the run only if `is_needed`.

        Returns:
            False if neither a copy nor another site can supply it.
        """
        if checkpoint in (connection.saved or ()):
            return True
        self._forget_ended()
        download = self._downloads.pop(connection.number, None)
        with wrap_os_errors(_CANNOT_PASS_ON, RunError):
            if download is None or download.checkpoint != checkpoint:
                if (
                    source := self._find_source(connection, checkpoint, is_needed)
                ) is None:
                    return False
                download = Download(self._gateway, connection, checkpoint, source)
            self._skip_arrived(download)
            download.advance()
        download.wanted_at = time.monotonic()
        self._downloads[connection.number] = download
        return True

    def _skip_arrived(self, download: Download) -> None:
        """Spares a supplying site the upload of what the waiting site has already."""
        if download.start is None or download.start <= download.source.file.num_bytes:
            return
        for upload in self._relayed:
            if upload.source is download.source:
                # The first upload is cancelled later, unless another site needs it.
                rest = self._ask(
                    upload.connection, upload.checkpoint, wire.STAGE, download.start
                )
                self._relayed.append(rest)
                download.source = rest.source
                return

    def _find_source(
        self, connection: SiteConnection, checkpoint: CheckpointId, is_needed: bool
    ) -> Source | None:
        """Starts to put a site's stage on this disk, from the copy if it has that."""
        stage = self._spec.grid.locate(connection.site).stage
        label = self._gateway.label
        step = checkpoint.step
        notice = f"site {label(connection.site)} gets its stage of step {step:,} from"
        if checkpoint in self.list_copies():
            self._note(f"{notice} the copy")
            source = Source(PackedFile(self._gateway.run_dir))
            self._start_job(partial(self._pack, checkpoint, stage, source, is_needed))
            return source
        holders = self._find_holders(checkpoint)
        for site in self._spec.grid.list_holders(stage):
            if site not in holders:
                continue
            self._note(f"{notice} site {label(site)}")
            for upload in self._relayed:
                is_same = (
                    upload.connection is holders[site]
                    and upload.checkpoint == checkpoint
                )
                if is_same and not upload.request.start:
                    return upload.source
            self._relayed.append(self._ask(holders[site], checkpoint, wire.STAGE))
            return self._relayed[-1].source
        return None

    def _pack(
        self, checkpoint: CheckpointId, stage: int, source: Source, is_needed: bool
    ) -> None:
        # An error of this disk ends the run, since an older step would cost work.
        with wrap_os_errors(_CANNOT_PASS_ON, RunError):
            try:
                self._copy_store.pack(checkpoint, stage, source)
            except SetupError:
                if is_needed:
                    raise
        source.has_failed |= not source.is_whole

    def _find_present(self) -> dict[int, SiteConnection]:
        """Returns the connections that can be asked for a checkpoint, by site."""
        return {
            connection.site: connection
            for connection in self._gateway.list_ready()
            if not self._gateway.server.get_absence(connection.number)
            and connection.number not in self._unwilling
        }

    def _find_holders(self, checkpoint: CheckpointId) -> dict[int, SiteConnection]:
        return {
            site: connection
            for site, connection in self._find_present().items()
            if checkpoint in (connection.saved or ())
            and (connection.number, checkpoint) not in self._failed
        }

    def _ask(
        self,
        connection: SiteConnection,
        checkpoint: CheckpointId,
        purpose: str,
        num_skipped: int = 0,
    ) -> Upload:
        replica, stage = self._spec.grid.locate(connection.site)
        is_copy = purpose != wire.STAGE
        if is_copy:
            file = self._partial_copy.open(stage)
        else:
            file = PackedFile(self._gateway.run_dir)
            file.truncate(num_skipped)  # This leaves a hole, which is never read.
        source = Source(file, replica)
        needs_inputs = is_copy and not self._has_inputs
        has_inputs = needs_inputs and connection.site in self._spec.readers
        upload = Upload(
            self._gateway,
            connection,
            checkpoint,
            source,
            stage=self._copy_store.stages[stage],
            purpose=purpose,
            has_inputs=has_inputs,
        )
        upload.ask()
        return upload

    def receive(self, connection: SiteConnection, message: Message) -> bool:
        """Handles a site's message, and returns False if it is not about a transfer."""
        if not isinstance(message, wire.TransferMessage):
            return False
        transfers: list[Upload | Download] = [*self._collected, *self._relayed]
        for transfer in (*transfers, *self._downloads.values()):
            try:
                if transfer.owns(connection, message):
                    transfer.receive(message)
            except ValueError as error:
                self._gateway.drop(connection, str(error))
            except OSError as error:
                transfer.source.has_failed = True
                self._warn(f"a stage cannot be stored here: {format_reason(error)}")
        if self._gauge:
            self._gauge.add(message.num_bytes)
        return True

    def tick(self, purpose: str = wire.COPY) -> None:
        """Advances the present copy, or begins the next one."""
        self._advance()
        is_due = purpose == wire.LAST_COPY or time.monotonic() >= self._next_copy_at
        if is_due and not (self.is_busy or self._downloads):
            with wrap_os_errors(f"{self._gateway.run_dir} cannot be used", RunError):
                self._collect(purpose)

    def _advance(self) -> None:
        """Lets the sites send on, and stores a copy that is whole."""
        self._forget_ended()
        # The copy pauses at a site whose stage another site waits for.
        busy = {x.connection.site for x in self._relayed if not x.source.is_whole}
        unhindered = (x for x in self._collected if x.connection.site not in busy)
        for upload in (*self._relayed, *unhindered):
            upload.confirm()
        if self._collected and all(x.source.is_whole for x in self._collected):
            self._start_job(partial(self._store, self._collected))
            self._collected = []

    def _forget_ended(self) -> None:
        """Forgets the jobs and transfers that are done, have failed or are unwanted."""
        for job in [x for x in self._jobs if x.done()]:
            self._jobs.remove(job)
            job.result()
        for upload in (x for x in (*self._collected, *self._relayed) if x.has_failed):
            # A copy that is merely cut off goes on once its team is back.
            if upload.source.has_failed and upload in self._collected:
                self._partial_copy.clear()
            upload.source.has_failed = True
            self._failed.add((upload.connection.number, upload.checkpoint))
            if upload.lacks_consent:
                self._unwilling.add(upload.connection.number)
                label = self._gateway.label(upload.connection.site)
                self._warn(f"site {label} has not agreed to copies of its stage")
        if any(upload.has_failed for upload in self._collected):
            self._cancel_copy()
        for connection, download in list(self._downloads.items()):
            source = download.source
            if source.has_failed and all(x.source is not source for x in self._relayed):
                self._failed.add((_STORE, download.checkpoint))
            is_done = download.checkpoint in (download.connection.saved or ())
            is_unwanted = time.monotonic() > download.wanted_at + UNWANTED_SECONDS
            is_broken = source.has_failed or download.is_cut_off
            if is_done or is_unwanted or is_broken or download.must_restart:
                del self._downloads[connection]
        needed = [download.source for download in self._downloads.values()]
        for upload in [x for x in self._relayed if x.source not in needed]:
            self._relayed.remove(upload)
            upload.cancel()

    def _list_wanted(self, purpose: str) -> list[CheckpointId]:
        """Returns the checkpoints to copy: the last, and any that may be the best."""
        saved = self._record.saved
        wanted = saved[-1:] + saved[:-MAX_TO_KEEP]
        if self._is_last:
            wanted = saved[-1:]
        elif purpose == wire.LAST_COPY and self._spec.session.scheme.train.keep:
            wanted = saved[::-1]
        # On a slow link there is always a newer one, so the two take turns.
        elif self._copy_store.copies[-1:] == [self._last_collected]:
            wanted.reverse()
        return [x for x in wanted if self._is_worth_copying(x)]

    def _is_worth_copying(self, checkpoint: CheckpointId) -> bool:
        step = checkpoint.step
        if self._is_last:
            has_place = checkpoint in self._record.saved[-1:]
        else:  # No copy may take the place of a final model.
            model_steps = self._copy_store.model_steps
            has_place = step < self._spec.num_steps and step not in model_steps
        # A copy names the present settings, so it cannot be from before a change.
        return (
            has_place
            and step > self._record.changed_step
            and checkpoint not in self._copy_store.copies
            and (_STORE, checkpoint) not in self._failed
        )

    def _collect(self, purpose: str) -> None:
        """Goes on with an unfinished copy, or asks the first team for a new one."""
        partial_copy = self._partial_copy
        grid = self._spec.grid
        if partial_copy.checkpoint and self._is_worth_copying(partial_copy.checkpoint):
            # Its sites have pinned the checkpoint, even if they no longer list it.
            present = self._find_present()
            if partial_copy.replica in grid.list_whole_teams(present):
                self._ask_team(present, purpose)
                return
            if self._record.saved[-1:] == self._paused_at and not self._is_last:
                return  # Its team is waited for until the others have saved without it.
        for checkpoint in self._list_wanted(purpose):
            holders = self._find_holders(checkpoint)
            if teams := grid.list_whole_teams(holders):
                partial_copy.clear()
                if self._check_room():
                    partial_copy.begin(checkpoint, teams[0])
                    self._ask_team(holders, purpose)
                    return
                self._failed.add((_STORE, checkpoint))

    def _ask_team(self, connections: dict[int, SiteConnection], purpose: str) -> None:
        checkpoint = self._partial_copy.checkpoint
        assert checkpoint is not None
        sites = self._spec.grid.list_team(self._partial_copy.replica)
        team = [connections[site] for site in sites]
        self._collected = [
            self._ask(connection, checkpoint, purpose) for connection in team
        ]
        title = f"copying step {checkpoint.step:,} from the sites"
        if purpose == wire.LAST_COPY:
            reason = "which another cut would need; Ctrl-C again skips that"
            if self._is_last:
                reason = "so that another round can go on without one of their disks"
            self._note(f"{title}, {reason}")
            self._gauge = Gauge(title, self._copy_store.num_bytes, self._note)
            self._gauge.skip(sum(x.request.start for x in self._collected))
        elif not (self._last_collected or self._copy_store.copies):
            self._note(
                f"{title} in the background "
                f"({format_bytes(self._copy_store.num_bytes)}); "
                "until it is here, only they have what is trained"
            )
        self._last_collected = checkpoint
        self._begun_at = time.monotonic()

    def _check_room(self) -> bool:
        # A copy needs room beside the uploads that it is made of.
        needed = 2 * self._copy_store.num_bytes + SPARE_BYTES
        if problem := self._copy_store.explain_lack_of_room(needed):
            self._warn(f"no new copy is kept until there is room: {problem}")
        return not problem

    def _store(self, uploads: list[Upload]) -> None:
        """Writes a copy, and says how much work is at risk. Training needs neither."""
        checkpoint = uploads[0].checkpoint
        steps = [x.step for x in self._record.saved] or [checkpoint.step]
        # The best copy stays until a better one is here, which may never happen.
        copied = [step for step, _ in (*self._copy_store.copies, checkpoint)]
        self._copy_store.checkpoints.best_step = self._choose_best(copied)
        try:
            self._write(uploads)
        except (Failure, OSError) as error:
            # What an earlier transfer has left here may be what is damaged. No later
            # copy makes up for the last one, so that begins once more from its start.
            is_resumed = any(upload.request.start for upload in uploads)
            is_damaged = isinstance(error, DamagedTransferError)
            if not (self._is_last and is_resumed and is_damaged):
                self._failed.add((_STORE, checkpoint))
            self._warn(
                f"the copy of step {checkpoint.step:,} failed: {format_reason(error)}"
            )
            return
        finally:
            self._partial_copy.clear()
        # Only a copy that is stored puts off the next, since no other protects the run.
        self._next_copy_at = self._begun_at + self._copy_every
        self._has_inputs |= uploads[0].inputs is not None
        now = time.monotonic()
        if self._is_last:
            self._note(f"the last step, {checkpoint.step:,}, is copied here")
        elif (
            now >= self._noted_at + NOTE_SECONDS
            and checkpoint in self._copy_store.copies[-1:]
        ):
            self._noted_at = now
            size = format_bytes(self._copy_store.num_bytes)
            at_risk = format_count(max(steps[-1] - checkpoint.step, 0), "saved step")
            self._note(
                f"step {checkpoint.step:,} is copied here ({size} in "
                f"{format_duration(now - self._begun_at)}); at risk from a lost disk: "
                f"{at_risk}, and those since the last checkpoint"
            )

    def _write(self, uploads: list[Upload]) -> None:
        tokenizer = self._gateway.model.tokenizer
        try:
            self._copy_store.write(uploads, tokenizer, is_last=self._is_last)
        except (Failure, OSError) as error:
            if not self._is_last or isinstance(error, DamagedTransferError):
                raise
            # One error of this disk must not cost the only copy of the last step. That
            # is already stored if the error came while older copies were deleted.
            if uploads[0].checkpoint not in self._copy_store.copies:
                self._copy_store.write(uploads, tokenizer, is_last=True)

    def _warn(self, text: str) -> None:
        """Warns once of each problem, whose details follow a colon."""
        if (problem := text.partition(":")[0]) not in self._warnings:
            self._warnings.add(problem)
            self._note(as_warning(text))

    def _start_job(self, work: Callable[[], None]) -> None:
        earlier = list(self._jobs)

        def work_in_turn() -> None:
            wait(earlier)  # With one job at a time, only one array is in memory.
            work()

        self._jobs.append(run_in_background(work_in_turn))

    def _cancel_copy(self) -> None:
        self._paused_at = self._record.saved[-1:]
        while self._collected:
            self._collected.pop().cancel()

    def discard_after(self, step: int) -> None:
        """Deletes the copies that are void, since training starts from `step`."""
        unfinished = self._partial_copy.checkpoint
        if unfinished and unfinished.step > step:
            self._cancel_copy()
            self._partial_copy.clear()
        # A copy that is just being written is void too, and is deleted right after.
        known = filter(None, [*self._copy_store.copies, self._last_collected])
        if void := {
            (_STORE, checkpoint) for checkpoint in known if checkpoint.step > step
        }:
            self._failed |= void
            self._start_job(partial(self._copy_store.discard_after, step))

    def complete(self, should_stop: Callable[[], bool]) -> None:
        """Ends the present copy at full speed, and then those that a recut needs."""
        self.close()
        while not should_stop():
            self.tick(wire.LAST_COPY)
            is_away = {x.connection.site for x in self._collected} - set(
                self._find_present()
            )
            if is_away or not self.is_busy:
                break
            connection, message = self._gateway.receive(POLL_SECONDS) or (None, None)
            if connection and isinstance(message, Message):
                self.receive(connection, message)
        self.close()
        if lacking := self._list_wanted(wire.LAST_COPY):
            step = lacking[0].step
            self._note(f"step {step:,} is not copied; the copying goes on with the run")

    def close(self) -> None:
        """Gives up all transfers, and waits for the work on the disk."""
        self._cancel_copy()
        self._downloads.clear()
        wait(self._jobs)
        self._forget_ended()
