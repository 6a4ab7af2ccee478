"""Recovers and saves the states of a run, for every engine.

`CheckpointStore` handles the files. This module adds the rules: a checkpoint must have
only finite values, and the checksums and the preprocessing of the run's data are saved
with it.

When a state is saved, training waits only until it is copied to the host's memory. A
thread then writes that copy, and the next save waits for it, so at most one copy
exists. The threads of different processes may finish their writes during different
training steps. A process that reacted at once, as by raising a write's error, would
leave the others waiting for it in the next step. After a failed write it therefore only
requests a stop, and all processes then stop after the same step.
"""

import contextlib
import shutil
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from diamond.compiler.parallelism.padding import NO_PADDING, Padding, find_padding
from diamond.compiler.plan import TensorSpec
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.dsl.vocabulary.queries.roles import list_padding_axes
from diamond.runtime.base.processes.finite_check import FiniteCheck
from diamond.runtime.base.processes.frozen_check import check_frozen, record_checksums
from diamond.runtime.base.processes.peer_failure import as_peer_failure
from diamond.runtime.base.processes.peers import ALONE, Peers, fail_together
from diamond.runtime.base.storage.run_layout import PADDED, ROLES, RunDirectory
from diamond.runtime.base.system.background import run_in_background
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.checkpoints import (
    CheckpointStore,
    compatibility,
    identity,
    leaves,
    manifest,
    stacks,
)
from diamond.runtime.core.checkpoints.data_checksums import ChecksumStore
from diamond.runtime.core.checkpoints.identity import PACKINGS
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.core.data.place import Place
from diamond.runtime.core.tasks.roles import encode_roles
from diamond.runtime.core.training.engine import Engine
from diamond.runtime.core.training.saving.places import (
    LOADERS,
    PLACE,
    describe_loaders,
    describe_place,
)
from diamond.runtime.core.training.skipped_batches import NonFiniteError
from diamond.runtime.failures import Failure, PeerLostError
from diamond.runtime.upgrade.metadata import adopt_digests

# Importing `Session` at run time would load the code of all models, which the training
# loop does not need.
if TYPE_CHECKING:
    from diamond.runtime.core.training.session import Session

# A checkpoint with other settings is refused. The error gives this advice if the
# command has no flag with which the user could accept the change.
WAY_OUT = "choose another directory with --out"


@dataclass(eq=False)
class RunStore:
    """The checkpoints of one run. Call `allow_non_finite_of` before saving.

    Attributes:
        run: The locked run directory.
        fingerprint: The digests and block checksums of the dataset.
        meta: The run's settings and the digests of its data, which are stored in
            checkpoints and checked on resume.
        inputs: The preprocessing of the data, which `predict` needs with a checkpoint.
        peers: The run's processes, all of which must save and restore together.
        warn: Receives warnings for the user.
        frozen_tensors: Parameters that no step changes, and that are stored once and
            not in every checkpoint.
        may_diverge: Whether a state with NaNs or infinities may be saved. A population
            allows that, since some members may diverge while the best one is fine.
        model_files: The files of an imported model, which are saved with `inputs`.
        place: The place at which the data was opened, if checkpoints are to record it.
        padding: How the states pad their parameters. Checkpoints have the true shapes.
        root: The folder of the data.
        checkpoints: The underlying files. Call `wait` before reading them.
        latest_step: Step of the newest checkpoint, or None if there is none. It is on
            disk once `wait` has returned.
        saved_steps: The steps that had a checkpoint when `recover` was called.
    """

    run: RunDirectory
    fingerprint: Fingerprint
    meta: identity.Meta = field(default_factory=dict)
    inputs: Mapping[str, Any] = field(default_factory=dict)
    peers: Peers = ALONE
    warn: Callable[[str], None] = warnings.warn
    frozen_tensors: Sequence[TensorSpec] = ()
    may_diverge: bool = False
    model_files: Mapping[str, bytes] = field(default_factory=dict)
    place: Place | None = None
    padding: Padding = NO_PADDING
    root: Path = Path()

    def __post_init__(self) -> None:
        # The thread that writes a checkpoint talks to the other processes while the
        # training loop does too. It gets its own channel, so that their messages do not
        # mix.
        self._write_peers = self.peers.open_channel()
        self._write: Future[None] | None = None
        self._cancelled, self._has_saved_inputs = threading.Event(), False
        files, is_secret = self.fingerprint.files, bool(self.fingerprint.merged)
        rank = self.peers.rank
        self._checksums = ChecksumStore(self.run.blocks, rank, files, is_secret)
        self.checkpoints = CheckpointStore(
            self.run.checkpoints,
            warn=self.warn,
            peers=self._write_peers,
            frozen_tensors=self.frozen_tensors,
            stacking=stacks.read_stacking(self.meta, self.run.path),
            padding=self.padding,
        )
        self.latest_step: int | None = None
        self.saved_steps: set[int] = set()

    def recover(self, init: Callable[[], Any] | None = None) -> int | None:
        """Cleans up after any crash, and returns the newest intact step, if any."""
        self.latest_step = self.checkpoints.recover(init)
        self.saved_steps = set(self.peers.run_on_first(self.checkpoints.all_steps))
        return self.latest_step

    def read_meta(self, step: int | None) -> identity.Meta:
        """Returns a step's metadata, if any, in the form to compare with `meta`."""
        if step is None:
            return {}
        found = manifest.read_manifest(self.checkpoints.path(step))
        saved, records = self.checkpoints.metadata(step), found.leaves
        saved = compatibility.match_digests(saved, self.fingerprint)
        saved = adopt_digests(saved, found.format, self)
        # The only other variables of a pipeline are random keys, which are integers.
        if any(x.name.startswith("variables/") and "float" in x.dtype for x in records):
            saved = saved | {compatibility.HAS_STATISTICS: True}
        return saved

    def forget_checksums(self) -> None:
        """Deletes the checksums by which a resumed run would refuse changed data."""
        shutil.rmtree(self.run.blocks, ignore_errors=True)

    def load_checksums(self) -> None:
        """Loads the checksums of the blocks of data that the run has read so far.

        The dataset then raises an error if it reads such a block and finds it changed.
        """
        with fail_together(self.peers):
            self._checksums.load()

    def allow_non_finite_of(self, initial_state: Any) -> None:
        """Accepts NaNs and infinities in the arrays that have them from the start."""
        self._finite_check = FiniteCheck(initial_state)

    def save(self, state: Any, **fields: Any) -> None:
        """Starts to save a state whose step is later than the latest checkpoint's.

        `fields` are stored with `meta` as the checkpoint's metadata. Call this method
        inside `finish_writes`. Once it returns, the state has been copied, so the next
        step may reuse its buffers.

        Raises:
            NonFiniteError: If the state has a NaN or infinity in any process.
            RunError: If writing fails, or has failed for the previous state.
        """
        self.wait()
        step = int(state.step)
        self.check_finite(state)
        # The data's checksums are written first, so that even after a crash they cover
        # all data on which a checkpoint was trained.
        with fail_together(self.peers):
            self._checksums.write()
        meta = self.meta | fields
        if self.place:
            meta[PLACE] = describe_place(self.place, self.fingerprint, step, meta)
        if loader := self.fingerprint.loader:
            meta[LOADERS] = describe_loaders(loader, step, meta, self.peers)
        finish_save = self.checkpoints.start_save(step, state, meta, self._cancelled)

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

        It does not wait after a `KeyboardInterrupt`, which asks to leave at once, or
        after the loss of a process, without which the write cannot finish.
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
                    self.warn(as_warning(failure))
            raise
        finally:
            # The directory is about to be unlocked, and may then belong to a new run.
            # Any write that is still going on is therefore cancelled.
            self._cancelled.set()

    def write_inputs(self) -> None:
        """Saves the data's preprocessing for `predict`, at the first call only.

        `predict` applies the newest copy of it to the latest checkpoint. A resumed run
        may preprocess differently, so call this method only once the latest checkpoint
        was trained with the present preprocessing.
        """
        if not self._has_saved_inputs:
            self._has_saved_inputs = True
            self._write_peers.run_on_first(
                lambda: self.run.write_inputs(
                    self.inputs, self.model_files, meta=self.meta
                )
            )

    def record_frozen(self, state: Any) -> None:
        """Records the checksums of the frozen weights of a newly loaded state."""
        if self.frozen_tensors:
            params = leaves.name_leaves(state.params)
            record_checksums({x.path: params[x.path] for x in self.frozen_tensors})

    def check_frozen(self, state: Any, step: int) -> None:
        """Raises `DamagedWeightsError` if those have changed in any process."""
        if self.frozen_tensors:
            check_frozen(state.params, step, self.peers)

    def check_finite(self, state: Any) -> None:
        """Raises `NonFiniteError` if the state has a NaN or infinity anywhere."""
        if name := self.find_non_finite(state):
            step = int(state.step)
            raise NonFiniteError(f"`{name}` after step {step} is not finite", step)

    def find_non_finite(self, state: Any) -> str | None:
        """Returns the name of an array that is non-finite in any process, or None."""
        if self.may_diverge:
            return None
        names = self.peers.all_gather(self._finite_check.find_non_finite(state))
        return next((name.removeprefix("params/") for name in names if name), None)

    def describe_latest(self) -> str:
        """Returns a clause for error messages that says how much progress is saved."""
        self.wait()
        if self.latest_step is None:
            return "nothing was saved yet"
        return f"the checkpoint of step {self.latest_step} is kept"


def describe_session(session: "Session", layout: str = "mesh") -> identity.Meta:
    """Returns the settings and the data digests that a session's checkpoints store.

    Each engine arranges the state's arrays in its own way. `layout` names the engine
    that writes these checkpoints, such as "mesh".
    """
    digests = session.data.fingerprint.digests
    meta = identity.describe_run(session.scheme, layout, digests, session.user_parts)
    task = session.task
    meta |= stacks.describe_path(task.block_use.path, bool(task.stage_blocks))
    if task.whole_dims:
        meta[stacks.LAYER_DIMS_KEY] = dict(task.whole_dims)
    if packings := session.task.packings:
        meta[PACKINGS] = {path: [*packing] for path, packing in packings.items()}
    if list_padding_axes(session.scheme) and not session.task.is_unpadded:
        meta[PADDED] = True
    if task.roles:
        meta[ROLES] = encode_roles(task.roles)
    if session.code_digests:
        meta[identity.CODE] = session.code_digests
    return meta


def open_store(
    session: "Session",
    run: RunDirectory,
    warn: Callable[[str], None],
    layout: str = "mesh",
    engine: Engine | None = None,
) -> RunStore:
    """Returns the store for a session's checkpoints.

    If no `engine` is given, the session's plan says which parameters are frozen.
    """
    meta, fingerprint = describe_session(session, layout), session.data.fingerprint
    # The actor engine and `serve`, whose sessions have no engine, do not read those.
    if session.task.optimizer_traits.has_eval_params and session.engine is not None:
        meta[identity.EVAL_PARAMS] = True
    if fingerprint.checksums:
        meta[identity.CHECKSUMS] = dict(fingerprint.checksums)
    frozen = engine.frozen_tensors if engine else find_frozen_tensors(session.plan)
    may_diverge = engine is not None and engine.may_diverge
    return RunStore(
        run=run,
        fingerprint=fingerprint,
        meta=meta,
        inputs=session.inputs,
        peers=session.peers,
        warn=warn,
        frozen_tensors=frozen,
        may_diverge=may_diverge,
        model_files=session.model_files,
        place=session.place,
        padding=engine.padding if engine else find_padding(session.plan),
        root=session.root,
    )
