"""Stores the checkpoints of a site, and the final model at the coordinator.

Each checkpoint records its *history*, a random name that is drawn whenever training
starts or resumes. It tells apart two checkpoints of one step, from before and after a
rollback. A checkpoint also records whether its model is *common*, that is, the same at
all sites. Only a common model can be the result of the run.
"""

import shutil
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from diamond.compiler.step.state import State
from diamond.dsl.vocabulary.queries.roles import has_private_files
from diamond.runtime.actors.messages import Array
from diamond.runtime.actors.rounds.state_transfer import export_replica, import_replica
from diamond.runtime.checkpoints import copies, identity
from diamond.runtime.checkpoints.manifest import CorruptCheckpointError
from diamond.runtime.checkpoints.reader import CheckpointReader
from diamond.runtime.data.dataset import CONTENTS_KEY
from diamond.runtime.federation.coordinator.growth import resize_meta
from diamond.runtime.federation.study import Study
from diamond.runtime.storage.run_layout import ARCHIVED, DISCLOSURES, RunDirectory
from diamond.runtime.training.saving.run_store import WAY_OUT, open_store
from diamond.runtime.training.schedule import is_archive_due

# These are keys in a checkpoint's metadata.
HISTORY, IS_COMMON = "history", "is_common"


def is_untrained(checkpoints: CheckpointReader) -> bool:
    """Returns whether a site has certainly trained none of its checkpoints itself."""
    # Only a trained checkpoint has a history, and a damaged one may have had one.
    histories = [history for _, history in checkpoints.list_metadata(HISTORY)]
    return len(histories) == len(checkpoints.all_steps()) and not any(histories)


class ModelStore:
    """Saves and restores the states of one site.

    The files have the layout of the mesh engine, as if the axis of the sites had size
    1, so commands such as `predict` read them like any other checkpoint.

    Attributes:
        checkpoints: The underlying files.
    """

    def __init__(
        self,
        study: Study,
        run: RunDirectory,
        note: Callable[[str], None],
        disclosures: Sequence[str],
    ) -> None:
        self._study, self._program = study, study.island.program
        copies.restore_backups(run.checkpoints)
        self._store = open_store(study.session, run, note)
        self._store.meta[DISCLOSURES] = disclosures
        self._store.allow_non_finite_of(study.init())
        self.checkpoints = self._store.checkpoints

    def discard(self) -> None:
        """Deletes the checkpoints of a run that has gone back to its start."""
        self.checkpoints.discard_after(-1)
        self._forget_checksums()

    def _forget_checksums(self) -> None:
        """Deletes the checksums by which a resumed run would refuse changed data."""
        shutil.rmtree(self._store.run.blocks, ignore_errors=True)

    def recover(self, may_have_other_data: bool = False) -> None:
        """Cleans up after a crash, and checks the scheme, the data and the disk.

        With `may_have_other_data`, the coordinator has recorded that this site's files
        have changed, so a checkpoint that was trained on the former files is accepted.
        Other files are also accepted if the site has trained none of its checkpoints,
        and has only received the run's model.
        """
        store = self._store
        store.latest_step = self.checkpoints.recover(self._study.init)
        if store.latest_step is not None:
            saved = self.checkpoints.metadata(store.latest_step)
            saved = identity.migrate_digests(saved, store.fingerprint)
            saved = resize_meta(saved, self._study.session.scheme, store.run.path)
            fields = saved.get("fields", {})
            updated = {key: x for key, x in fields.items() if CONTENTS_KEY not in key}
            updated |= store.fingerprint.digests
            is_changed = updated != fields
            is_accepted = is_changed and (
                may_have_other_data or is_untrained(self.checkpoints)
            )
            if is_accepted:
                saved = saved | {"fields": updated}
            way_out = WAY_OUT
            if is_changed and has_private_files(self._study.session.scheme):
                way_out = "have the coordinator serve with more `steps` or --refit"
            identity.check_identity(saved, store.meta | {"way_out": way_out})
            if is_accepted:
                self._forget_checksums()
        store.load_checksums()
        self.checkpoints.check_free_space(self._program.abstract_state)

    def list_histories(self) -> list[list[Any]]:
        """Returns `[step, history]` for each checkpoint."""
        return self.checkpoints.list_metadata(HISTORY)

    def restore(self, step: int) -> State:
        """Returns the state of a saved step."""
        state: State = self.checkpoints.restore(step, self._program.abstract_state)
        return state

    def save(self, state: State, history: str | None, *, is_common: bool) -> None:
        """Saves a state, whose model is that of all sites if `is_common`."""
        step, every = int(state.step), self._study.session.scheme.train.archive
        self.checkpoints.discard_after(step)
        is_due = is_archive_due(self.checkpoints.all_steps(), step, every)
        self._write(state, history, is_common, is_archived=is_due)

    def _write(
        self,
        state: State,
        history: str | None,
        is_common: bool,
        *,
        is_archived: bool = False,
    ) -> None:
        # A step that is kept for good remains so when it is written again.
        is_archived |= self._store.run.is_archived(step := int(state.step))
        meta = {HISTORY: history, IS_COMMON: is_common, ARCHIVED: is_archived}
        with copies.keep_backup(self.checkpoints.path(step)):
            self._store.save(state, **meta)
            self._store.wait()

    def update_scheme(self, state: State) -> None:
        """Saves a restored state again if the scheme has changed since it was saved.

        Commands such as `predict` read the scheme from the checkpoint, for example its
        rule `keep` for choosing the best step.
        """
        if not self._has_current_scheme(step := int(state.step)):
            meta = self.checkpoints.metadata(step)
            self._write(state, meta.get(HISTORY), bool(meta.get(IS_COMMON)))

    def _has_current_scheme(self, step: int) -> bool:
        return bool(self._read_meta(step).get("scheme") == self._store.meta["scheme"])

    def _read_meta(self, step: int) -> dict[str, Any]:
        """Returns a step's metadata, or none if the step is missing or damaged."""
        try:
            return self.checkpoints.metadata(step)
        except CorruptCheckpointError:
            return {}

    def has_model(self, step: int) -> bool:
        """Returns whether a step is saved, with the model of all sites."""
        return bool(self._read_meta(step).get(IS_COMMON))

    def read_model(self, step: int) -> list[Array] | None:
        """Returns a step's model, or None unless `has_model`."""
        if not self.has_model(step):
            return None
        return export_replica(self.restore(step), self._program.executables.frozen)

    def write_model(self, step: int, model: Sequence[Array], last_step: int) -> None:
        """Saves the final model as the checkpoint of `step`.

        This checkpoint has no history, so no training resumes from it. `step` is either
        `last_step`, the end of the run, or an earlier step with better held-out
        metrics.

        `predict` chooses among the checkpoints by the scheme that is stored in the
        latest one. A later checkpoint with an outdated scheme could make it miss this
        model. The checkpoints after `step` are therefore deleted, unless that of
        `last_step` has the current scheme, in which case only those after `last_step`
        are. Nor is any deleted up to the last one that is kept for good.
        """
        state = self._study.init()._replace(step=np.array(step, np.int32))
        state = import_replica(state, model, self._program.executables.frozen)
        has_ended = self._has_current_scheme(last_step)
        steps = (x for x in self.checkpoints.all_steps() if x <= last_step)
        archived = filter(self._store.run.is_archived, steps)
        self.checkpoints.discard_after(
            max([last_step if has_ended else step, *archived])
        )
        self.checkpoints.best_step = step
        self._write(state, None, is_common=True)
