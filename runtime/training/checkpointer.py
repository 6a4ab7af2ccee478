"""Saves the states of a run, whichever engine trains them.

`CheckpointStore` handles the files. This module adds the policy: a checkpoint must be
finite, and the checksums and the preprocessing of its data are saved with it.

Training waits only for the copy to the host. A thread then writes that copy, and the
next save waits for it, so at most one copy exists. Processes see a write end at
different steps, so apart from a request to stop, nothing may depend on when it does.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from diamond.compiler.plan import TensorSpec
from diamond.runtime.checkpoints import CheckpointStore, identity
from diamond.runtime.checkpoints.data_checksums import ChecksumStore
from diamond.runtime.data.dataset import Fingerprint
from diamond.runtime.failures import Failure, PeerLostError
from diamond.runtime.processes.finite_check import FiniteCheck
from diamond.runtime.processes.peer_failure import as_peer_failure
from diamond.runtime.processes.peers import Peers, fail_together
from diamond.runtime.storage.run_layout import RunDirectory
from diamond.runtime.system.background import run_in_background
from diamond.runtime.training.skipped_batches import NonFiniteError


class Checkpointer:
    """Saves the checkpoints of one run. Call `recover` and `allow_non_finite_of` first.

    Args:
        run: The locked run directory.
        fingerprint: Has the block checksums of the dataset.
        inputs: The preprocessing of the data, which `predict` needs with a checkpoint.
        peers: The process group. All ranks must save and restore together.
        warn: Receives warnings for the user.
        frozen_tensors: Parameters that no step changes, and that are stored once.
        may_diverge: Whether any value may be non-finite, as in a population, whose
            best member is what has to be finite.

    Attributes:
        store: The underlying checkpoint files. Call `wait` before reading them.
        latest_step: Step of the newest checkpoint, or None if there is none. It is on
            disk once `wait` has returned.
        saved_steps: Steps found by `recover`.
    """

    def __init__(
        self,
        run: RunDirectory,
        fingerprint: Fingerprint,
        inputs: Mapping[str, Any],
        peers: Peers,
        warn: Callable[[str], None],
        frozen_tensors: Sequence[TensorSpec] = (),
        may_diverge: bool = False,
    ) -> None:
        self._may_diverge = may_diverge
        self._run = run
        self._unsaved_inputs: Mapping[str, Any] | None = inputs
        self._peers = peers
        # The write exchanges messages while the training loop exchanges its own.
        self._write_peers = peers.open_channel()
        self._write: Future[None] | None = None
        self._cancelled = threading.Event()
        self._warn = warn
        self._checksums = ChecksumStore(run.blocks, peers.rank, fingerprint.files)
        self.store = CheckpointStore(
            run.checkpoints,
            warn=warn,
            peers=self._write_peers,
            frozen_tensors=frozen_tensors,
        )
        self.latest_step: int | None = None
        self.saved_steps: set[int] = set()

    def recover(self, init: Callable[[], Any] | None = None) -> int | None:
        """Cleans up after a crash, and returns the newest intact step, if any."""
        self.latest_step = self.store.recover(init)
        self.saved_steps = set(self._peers.run_on_first(self.store.all_steps))
        return self.latest_step

    def load_checksums(self) -> None:
        """Has the data verify its reads against those behind earlier checkpoints."""
        with fail_together(self._peers):
            self._checksums.load()

    def allow_non_finite_of(self, initial_state: Any) -> None:
        """Accepts NaNs and infinities in the arrays that have them from the start."""
        self._finite_check = FiniteCheck(initial_state)

    def save(self, state: Any, meta: identity.Meta) -> None:
        """Starts to save `state`, which must be beyond the latest checkpoint.

        Call it inside `finish_writes`. The state may be donated afterwards.

        Raises:
            NonFiniteError: If the state has a NaN or infinity on any rank.
            RunError: If writing fails, or has failed for the previous state.
        """
        self.wait()
        step = int(state.step)
        self.check_finite(state)
        # Checksums go first, so that they cover the data behind every checkpoint.
        with fail_together(self._peers):
            self._checksums.write()
        finish_save = self.store.start_save(step, state, meta, self._cancelled)

        def finish() -> None:
            finish_save()
            self.write_inputs()

        self._write = run_in_background(finish)
        self.latest_step = step

    @property
    def has_failed(self) -> bool:
        """Whether a write has ended with an error, which `wait` will raise."""
        return bool(self._write and self._write.done() and self._write.exception())

    def wait(self) -> None:
        """Blocks until the latest checkpoint is durable, or raises why it is not."""
        if self._write is not None:
            error = self._write.exception()
            self._write = None
            if error is not None:
                raise error

    @contextlib.contextmanager
    def finish_writes(self) -> Iterator[None]:
        """Waits for a write in progress at the end of the block, also after an error.

        The exceptions are `KeyboardInterrupt`, which asks to leave at once, and a lost
        process, without which the write cannot end.
        """
        try:
            yield
            self.wait()
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            if not isinstance(error, PeerLostError) and not as_peer_failure(error):
                try:
                    self.wait()
                except Failure as failure:
                    self._warn(f"warning: {failure}")
            raise
        finally:
            # The directory is about to be unlocked, and may then belong to a new run.
            self._cancelled.set()

    def write_inputs(self) -> None:
        """Saves the preprocessing, once. It must be that of the latest checkpoint."""
        if self._unsaved_inputs is not None:
            inputs, self._unsaved_inputs = self._unsaved_inputs, None
            self._write_peers.run_on_first(lambda: self._run.write_inputs(inputs))

    def check_finite(self, state: Any) -> None:
        """Raises `NonFiniteError` if the state has a NaN or infinity on any rank."""
        if name := self.find_non_finite(state):
            step = int(state.step)
            raise NonFiniteError(f"`{name}` after step {step} is not finite", step)

    def find_non_finite(self, state: Any) -> str | None:
        """Returns the name of an array that is non-finite on any rank, or None."""
        if self._may_diverge:
            return None
        names = self._peers.all_gather(self._finite_check.find_non_finite(state))
        return next((name.removeprefix("params/") for name in names if name), None)

    def describe_latest(self) -> str:
        """Returns a clause for error messages that says how much progress is saved."""
        self.wait()
        if self.latest_step is None:
            return "nothing was saved yet"
        return f"the checkpoint of step {self.latest_step} is kept"
