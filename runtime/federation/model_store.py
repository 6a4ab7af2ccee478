"""The checkpoints of a site, and the final model at its coordinator."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.state import State
from diamond.runtime.checkpoints import identity
from diamond.runtime.failures import RunError
from diamond.runtime.federation.study import Study
from diamond.runtime.islands.messages import Array
from diamond.runtime.islands.rounds.state_transfer import (
    export_replica,
    import_replica,
)
from diamond.runtime.processes import ALONE
from diamond.runtime.storage.run_layout import RunDirectory
from diamond.runtime.training.checkpointer import Checkpointer
from diamond.runtime.training.skipped_batches import NonFiniteError

# Keys in a checkpoint's metadata. See `record.py` for the first.
HISTORY, IS_COMMON = "history", "is_common"


class ModelStore:
    """Saves states in the layout of the mesh engine, with one member of the site axis.

    Attributes:
        store: The underlying checkpoint files.
    """

    def __init__(
        self, study: Study, run: RunDirectory, note: Callable[[str], None]
    ) -> None:
        session = study.session
        self._study, self._program = study, study.island.program
        fingerprint = session.data.fingerprint
        self._meta = identity.describe_run(
            session.scheme, "mesh", fingerprint.digests, session.user_parts
        )
        frozen = find_frozen_tensors(session.plan)
        self._checkpointer = Checkpointer(
            run, fingerprint, session.inputs, ALONE, note, frozen
        )
        self.store = self._checkpointer.store
        self._checkpointer.allow_non_finite_of(study.init())

    def recover(self) -> None:
        """Cleans up after a crash, and checks the scheme, the data and the disk."""
        if (step := self._checkpointer.recover(self._study.init)) is not None:
            way_out = {"way_out": "choose another directory with --out"}
            identity.check_identity(self.store.metadata(step), self._meta | way_out)
        self._checkpointer.load_checksums()
        self.store.check_free_space(self._study.init())

    def list_histories(self) -> list[list[Any]]:
        """Returns `[step, history]` for each checkpoint."""
        steps = self.store.all_steps()
        return [[step, self.store.metadata(step).get(HISTORY)] for step in steps]

    def restore(self, step: int) -> State:
        """Returns the state of a saved step."""
        state: State = self.store.restore(step, self._program.abstract_state)
        return state

    def save(self, state: State, history: str | None, *, is_common: bool) -> None:
        """Saves a state, whose model is that of all sites if `is_common`."""
        self.store.discard_after(int(state.step))
        self._write(state, history, is_common)

    def _write(self, state: State, history: str | None, is_common: bool) -> None:
        try:
            meta = self._meta | {HISTORY: history, IS_COMMON: is_common}
            self._checkpointer.save(state, meta)
            self._checkpointer.wait()
        except NonFiniteError as error:
            raise RunError(f"{error}; try a smaller learning rate") from None

    def update_scheme(self, state: State) -> None:
        """Saves a restored state again if the scheme has changed, e.g. its `keep`."""
        if not self._has_current_scheme(step := int(state.step)):
            meta = self.store.metadata(step)
            self._write(state, meta.get(HISTORY), bool(meta.get(IS_COMMON)))

    def _has_current_scheme(self, step: int) -> bool:
        is_saved = step in self.store.all_steps()
        return is_saved and self.store.metadata(step)["scheme"] == self._meta["scheme"]

    def has_model(self, step: int) -> bool:
        """Returns whether a step is saved, with the model of all sites."""
        is_saved = step in self.store.all_steps()
        return is_saved and bool(self.store.metadata(step).get(IS_COMMON))

    def read_model(self, step: int) -> list[Array] | None:
        """Returns a step's model, or None unless `has_model`."""
        if not self.has_model(step):
            return None
        return export_replica(self.restore(step), self._program.executables.frozen)

    def write_model(self, step: int, model: Sequence[Array], last_step: int) -> None:
        """Saves the result of a run. Without a history, no training resumes from it.

        `predict` chooses a checkpoint by the scheme of the latest, so later ones stay
        only if they end with this run's `last_step`.
        """
        state = self._study.init()._replace(step=np.array(step, np.int32))
        state = import_replica(state, model, self._program.executables.frozen)
        has_ended = self._has_current_scheme(last_step)
        self.store.discard_after(last_step if has_ended else step)
        self.store.best_step = step
        self._write(state, None, is_common=True)
