"""Stores the checkpoints of a whole replica, at a site or as the final model."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from diamond.compiler.step.state import State
from diamond.runtime.actors.messages import Array
from diamond.runtime.actors.rounds.state_transfer import export_replica, import_replica
from diamond.runtime.base.storage.run_layout import DISCLOSURES, RunDirectory
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.core.training.saving.run_store import open_store
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.state.site_store import HISTORY, IS_COMMON, SiteStore


class ModelStore(SiteStore):
    """The `SiteStore` of a whole replica, which also keeps the run's final model.

    The files have the layout of the mesh engine, as if the axis of the sites had size
    1, so commands such as `predict` read them like any other checkpoint. A coordinator
    passes the result of `describe_former_best` as `former_best`.
    """

    def __init__(
        self,
        spec: ReplicaSpec,
        run: RunDirectory,
        note: NoteFn,
        disclosures: Sequence[str],
        former_best: Mapping[str, Any] = {},
    ) -> None:
        store = open_store(spec.session, run, note)
        store.meta[DISCLOSURES] = disclosures
        store.meta |= former_best
        super().__init__(store, spec.island.program, spec.session.scheme)

    def update_scheme(self, state: State) -> None:
        """Saves a restored state again if the scheme has changed since it was saved.

        Commands such as `predict` read the scheme from the checkpoint, for example its
        rule `keep` for choosing the best step. After `--change`, a checkpoint keeps the
        scheme with which it was trained.
        """
        step = int(state.step)
        if step not in self._outdated_steps and not self._has_current_scheme(step):
            meta = self.checkpoints.metadata(step)
            self._write(state, meta.get(HISTORY), bool(meta.get(IS_COMMON)))

    def _has_current_scheme(self, step: int) -> bool:
        scheme = self._store.meta["scheme"]
        return [step, scheme] in self.checkpoints.list_metadata("scheme")

    def has_model(self, step: int) -> bool:
        """Returns whether a step is saved, with the model of all sites."""
        return [step, True] in self.checkpoints.list_metadata(IS_COMMON)

    def read_model(self, step: int) -> list[Array] | None:
        """Returns a step's model, or None unless `has_model`."""
        if not self.has_model(step):
            return None
        state = self.restore(step, skips_exchanges=True)
        return export_replica(state, self._program.executables.frozen)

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
        state = self._place.init()._replace(step=np.array(step, np.int32))
        self._store.allow_non_finite_of(state)
        state = import_replica(state, model, self._program.executables.frozen)
        has_ended = self._has_current_scheme(last_step)
        steps = (x for x in self.checkpoints.all_steps() if x <= last_step)
        archived = filter(self._is_archived, steps)
        last_kept = max([last_step if has_ended else step, *archived])
        self.checkpoints.discard_after(last_kept)
        self.checkpoints.best_step = step
        self._write(state, None, is_common=True)
