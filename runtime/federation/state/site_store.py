"""Stores the checkpoints of a site.

Each checkpoint records its *history*, a random name that is drawn whenever training
starts or resumes. It tells apart two checkpoints of one step, from before and after a
rollback. A checkpoint also records whether its model is *common*, that is, the same at
all sites. Only a common model can be the result of the run.
"""

import gc
from typing import Any

from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import has_noisy_metrics, has_private_files
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.processes.frozen_check import (
    describe_damage,
    record_checksums,
)
from diamond.runtime.base.storage.run_layout import (
    ARCHIVED,
    MAX_TO_KEEP,
    STAGE,
    list_former_best,
)
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.checkpoints import compatibility, copies
from diamond.runtime.core.checkpoints.reader import CheckpointReader
from diamond.runtime.core.checkpoints.store import AllCorruptError
from diamond.runtime.core.data.dataset import CONTENTS_KEY
from diamond.runtime.core.training.saving.places import moves_split, refuse_new_split
from diamond.runtime.core.training.saving.restore import (
    ProgramPlace,
    ReplicaPlace,
    restore,
)
from diamond.runtime.core.training.saving.run_store import WAY_OUT, RunStore
from diamond.runtime.core.training.saving.start import Start, recall_start
from diamond.runtime.core.training.schedule import is_archive_due
from diamond.runtime.failures import SetupError, wrap_os_errors
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import DAMAGED
from diamond.runtime.federation.state.cuts import is_recut, recut_meta
from diamond.runtime.federation.state.former_best import read_former_best
from diamond.runtime.federation.state.growth import check_changes, resize_meta
from diamond.runtime.upgrade.metadata import REREAD, REREAD_NOTES

# These are keys in a checkpoint's metadata.
HISTORY = "history"
IS_COMMON = "is_common"
FROM_OTHER_REPLICA = "from_other_replica"


def read_checkpoint_ids(checkpoints: CheckpointReader) -> list[CheckpointId]:
    """Names the checkpoints whose manifests are intact, oldest first."""
    return [
        CheckpointId(step, history)
        for step, history in checkpoints.list_metadata(HISTORY)
    ]


def is_untrained(checkpoints: CheckpointReader) -> bool:
    """Returns whether a site has certainly trained none of its checkpoints itself."""
    # Only a trained checkpoint has a history, and a damaged one may have had one.
    histories = [x.history for x in read_checkpoint_ids(checkpoints)]
    return len(histories) == len(checkpoints.all_steps()) and not any(histories)


class SiteStore:
    """Saves and restores the states of one site, be it a whole replica or a stage.

    Args:
        store: The site's checkpoints, with its present settings.
        program: The program of the site's replica or stage.
        scheme: The scheme, with any pipeline.

    Attributes:
        checkpoints: The underlying files.
    """

    def __init__(self, store: RunStore, program: Program, scheme: Scheme) -> None:
        self._store = store
        self.checkpoints = store.checkpoints
        # A stage's new checkpoint is of use only once the other stages have theirs.
        # Until then, the run relies on the step that a rotation would delete.
        self.checkpoints.defers_rotation = STAGE in store.meta
        self._program = program
        self._place = ReplicaPlace(program)
        self._scheme = scheme
        self._outdated_steps = set[int]()  # those from before a change of settings
        self._recovered_step: int | None = None
        copies.restore_backups(store.run.checkpoints)

    def load(self) -> State:
        """Returns the initial state, whose frozen weights all later states will share.

        A site calls this after `recover` and before it saves anything.
        """
        step = self._store.latest_step
        abstract = self._place.abstract
        executables = self._program.executables
        # A checkpoint has these weights as they are held, which spares quantizing them.
        # A whole replica needs the initial ones, though, since the coordinator compares
        # them, and a run may have trained a group before it froze it.
        is_stage = STAGE in self._store.meta and self._store.frozen_tensors
        if step and is_stage and self.checkpoints.matches(step, abstract):
            read = self.checkpoints.restore_recovered
            if step != self._recovered_step:
                read = self.checkpoints.restore
            executables.hold_base(read(step, abstract))
        self._recovered_step = None  # The disk may have changed by the next call.
        state: State = self._place.init()
        self._hold_base(state)
        self._store.allow_non_finite_of(state)
        return state

    def unload(self) -> None:
        """Frees the frozen weights, since JAX's caches may keep the program alive."""
        self._hold_base(None)

    def reload(self, damaged_name: str, progress: Progress) -> None:
        """Replaces the frozen weights, of which the named one has changed in memory."""
        progress.note(as_warning(f"{describe_damage(damaged_name)}: loading it again"))
        self.unload()
        gc.collect()  # The device may have no room beside the damaged weights.
        # The step that was written last may have been discarded since.
        self._store.latest_step = max(self.checkpoints.all_steps(), default=None)
        with progress.show_activity("loading weights"):
            self.load()

    def _hold_base(self, state: State | None) -> None:
        self._program.executables.hold_base(state)
        record_checksums(self._program.executables.base)
        self.checkpoints.hold_frozen(self._program.executables.base)

    def discard(self) -> None:
        """Deletes the checkpoints of a run that has gone back to its start."""
        self.checkpoints.discard_after(-1)
        self._store.forget_checksums()

    def recover(self, may_have_other_data: bool = False) -> Start:
        """Cleans up after a crash, and checks the scheme, the data and the disk.

        With `may_have_other_data`, the coordinator has recorded that this site's files
        have changed, so a checkpoint that was trained on the former files is accepted.
        Other files are also accepted if the site has trained none of its checkpoints,
        and has only received the run's model. Whether settings may change is for the
        coordinator's user to say, and the site has agreed to them by now.
        """
        store = self._store
        try:
            step = store.recover(self._place.init)
        except AllCorruptError:
            # Where the run goes on is up to the coordinator, which may supply a state.
            store.warn("none is intact, so this site joins without a checkpoint")
            step = store.recover()
        self._recovered_step = step
        saved = store.read_meta(step)
        # The coordinator cannot know of this, and goes on comparing all evaluations.
        if REREAD in saved:
            store.warn(REREAD_NOTES[saved.pop(REREAD)])
        changes = []
        if step is not None:
            self._check_stage(saved)
            saved = recut_meta(saved, store.meta)
            saved = resize_meta(saved, self._scheme, store.run.path)
            fields = saved.get("fields", {})
            updated = {key: x for key, x in fields.items() if CONTENTS_KEY not in key}
            updated |= store.fingerprint.digests
            is_changed = updated != fields
            is_accepted = may_have_other_data or is_untrained(self.checkpoints)
            if is_changed and may_have_other_data and STAGE not in saved:
                self._check_split()
            # A stage without data may get some, when its run gains a `quorum`.
            is_accepted |= STAGE in saved and not any(CONTENTS_KEY in x for x in fields)
            # Other data is a change of settings for stages, which all record alike.
            if (
                is_changed
                and is_accepted
                and not (may_have_other_data and STAGE in saved)
            ):
                saved = saved | {"fields": updated}
            way_out = WAY_OUT
            if is_changed and has_private_files(self._scheme):
                way_out = "have the coordinator serve with more `steps` or --refit"
            check_changes(
                saved, store.meta, way_out, may_have_other_data=may_have_other_data
            )
            changes = compatibility.check_identity(saved, store.meta, may_change=True)
            if is_changed and is_accepted:
                store.forget_checksums()
        store.load_checksums()
        self.check_disk()
        self._outdated_steps = store.saved_steps if changes else set()
        return Start(
            step=step,
            saved=saved,
            current=store.meta,
            changes=changes,
            run_dir=store.run.path,
        )

    def _check_split(self) -> None:
        """Refuses a replica's newer data, if that moves rows that it has trained on."""
        scheme = self._scheme
        if not find_regime(scheme.model).has_gradients or is_untrained(
            self.checkpoints
        ):
            return
        if has_noisy_metrics(scheme):  # The budget refuses that, whatever is allowed.
            return
        if moves_split(scheme, scheme, has_other_contents=True):
            refuse_new_split(scheme)

    def _check_stage(self, saved: dict[str, Any]) -> None:
        """Raises `SetupError` if a checkpoint is that of another stage of this cut.

        Invitations may have been mixed up. To go on without the checkpoint would then
        overwrite what may be the only copy of that stage.
        """
        meta = self._store.meta
        held = saved.get(STAGE)
        own = meta.get(STAGE)
        if None not in (held, own) and held != own and not is_recut(saved, meta):
            raise SetupError(
                f"{self._store.run.path} has stage {held}, but this invitation is for "
                f"stage {own}: ask for one with this site's former number, or join "
                f"with a new --out to take over stage {own}"
            )

    def check_disk(self) -> None:
        """Raises `SetupError` unless all checkpoints that are kept at once will fit."""
        # The oldest checkpoint is deleted only once a new one is complete, and `keep`
        # holds on to one more.
        train = self._scheme.train
        count = MAX_TO_KEEP + 1 + (train.keep is not None)
        if isinstance(train.steps, int):
            count = min(count, train.steps)
        state = self._program.abstract_state
        self.checkpoints.check_free_space(state, count)
        if STAGE in self._store.meta:
            try:
                self.checkpoints.check_free_space(state, count + 1)
            except SetupError as error:
                self._store.warn(as_warning(f"a slow copy keeps one more, but {error}"))

    def list_histories(self) -> list[CheckpointId]:
        """Names the checkpoints, except for those of another cut."""
        return [
            x
            for x in read_checkpoint_ids(self.checkpoints)
            if not is_recut(self.checkpoints.metadata(x.step), self._store.meta)
        ]

    def list_announced(self) -> list[CheckpointId]:
        """Returns `list_histories`, with the later steps that were found damaged.

        The coordinator would otherwise wait for the directory that has those steps. It
        must do so for one without a manifest, whose copy may just be incomplete.
        """
        intact = self.list_histories()
        last = max((x.step for x in intact), default=0)
        damaged = self.checkpoints.list_quarantined(needs_manifest=True)
        return [*intact, *(CheckpointId(x, DAMAGED) for x in damaged if x > last)]

    def restore(self, step: int, *, skips_exchanges: bool = False) -> State:
        """Returns the state of a saved step, or the initial one for step 0.

        A caller that will not use the state's exchanges passes `skips_exchanges`.
        It then does not matter whether the sites could change their rule at that step.
        """
        place = ProgramPlace(self._program) if skips_exchanges else self._place
        start = recall_start(self._store, step or None)
        if step and not self.checkpoints.holds_frozen_of(step):
            self.unload()  # The step has other frozen weights, which need room.
        state: State = restore(start, self.checkpoints, place)
        return state

    def save(
        self,
        state: State,
        history: str | None,
        *,
        is_common: bool = False,
        waits: bool = True,
    ) -> None:
        """Saves a state, whose model is that of all sites if `is_common`.

        Unless this `waits`, the write goes on in the background, and `wait` must have
        returned before the store is used again.
        """
        step = int(state.step)
        every = self._scheme.train.archive
        self.checkpoints.discard_after(step)
        is_due = is_archive_due(self.checkpoints.all_steps(), step, every)
        self._write(state, history, is_common, is_due, waits=waits)

    def wait(self) -> None:
        """Blocks until the latest checkpoint is durable, or raises why it is not."""
        self._store.wait()

    def adopt(
        self,
        state: State,
        history: str,
        best_step: int | None,
        *,
        is_from_other_replica: bool = False,
    ) -> None:
        """Saves a state that has come from elsewhere.

        Later checkpoints stay, since the run may yet start from one of them.
        """
        self.checkpoints.best_step = best_step
        self._write(
            state, history, is_common=False, is_from_other_replica=is_from_other_replica
        )

    def _is_archived(self, step: int) -> bool:
        with wrap_os_errors(f"{self.checkpoints.path(step)} cannot be read"):
            return self._store.run.is_archived(step)

    def _write(
        self,
        state: State,
        history: str | None,
        is_common: bool,
        is_due: bool = False,
        *,
        is_from_other_replica: bool = False,
        waits: bool = True,
    ) -> None:
        """Writes a checkpoint, which is kept for good if an archive `is_due`."""
        # A step that is kept for good remains so when it is written again.
        is_archived = self._is_archived(step := int(state.step)) or is_due
        meta = {HISTORY: history, IS_COMMON: is_common, ARCHIVED: is_archived}
        meta |= read_former_best(self._store.run.path)
        # A stage rotates before it writes, when no manifest may list these steps yet.
        self.checkpoints.kept_steps = list_former_best(meta)
        if is_from_other_replica:
            meta[FROM_OTHER_REPLICA] = True
        # The backup of a step that is written again lasts only as long as this call.
        waits = waits or step in self.checkpoints.all_steps()
        with copies.keep_backup(self.checkpoints.path(step)):
            self._store.save(state, **meta)
            if waits:
                self.wait()
