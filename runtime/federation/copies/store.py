"""Stores the copies of a pipeline's stages as ordinary checkpoints of the whole model.

`sample` and `export` can therefore read one, and it can be cut anew. A copy has the
state of one replica, under the names that `StagePlace` gives it. Unlike the final
model, it records a history, so that training can go on from it. The copy of a finished
run's last step lies apart, in `RunDirectory.last_copy`.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.actors.messages import Array
from diamond.runtime.base.storage.run_layout import (
    COPIED_REPLICA,
    DISCLOSURES,
    MAX_TO_KEEP,
)
from diamond.runtime.core.checkpoints import CorruptCheckpointError, manifest
from diamond.runtime.core.checkpoints.copies import copy_checkpoint
from diamond.runtime.core.checkpoints.reshard import get_state_prefix
from diamond.runtime.core.checkpoints.store import CheckpointStore
from diamond.runtime.core.training.saving.restore import EXCHANGE_PREFIXES, format_stage
from diamond.runtime.failures import RunError, SetupError
from diamond.runtime.federation.copies import packing
from diamond.runtime.federation.copies.model_writer import ModelWriter
from diamond.runtime.federation.copies.transfers import Source, Upload
from diamond.runtime.federation.disclosure.stages import IN_GENERAL
from diamond.runtime.federation.disclosure.statement import list_sent_norms
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.spec.inputs import complete_inputs
from diamond.runtime.federation.stages.saved_arrays import (
    SavedArrays,
    count_packed_bytes,
)
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.cuts import read_cut
from diamond.runtime.federation.state.site_store import HISTORY, read_checkpoint_ids

CUT = "copied_cut"  # In a copy's metadata, this says under which cut it was trained.
MODEL_HISTORY = "model_history"  # This says of which checkpoint a final model is.


class CopyStore:
    """The checkpoints in a coordinator's run directory.

    Whoever writes one passes the result of `describe_former_best` as `former_best`.

    Attributes:
        stages: The arrays of each stage.
        meta: The metadata that the copies and the final model have in common.
        copies: The copies that are not known to be damaged, oldest first.
        model_steps: The steps of final models, which no later checkpoint displaces.
        model_bytes: The size of one team's uploads of the final model.
        num_suppliers: The number of teams whose mean is that model.
    """

    def __init__(self, spec: PipelineSpec, former_best: Mapping[str, Any] = {}) -> None:
        self._spec = spec
        self._run = spec.job.store.run
        self.writer = ModelWriter(spec, folder=self._run.checkpoints)
        self.checkpoints = self.writer.store
        self._last_writer = ModelWriter(
            spec, folder=self._run.last_copy.checkpoints, run=self._run
        )
        self._last = self._last_writer.store
        self.stages = [SavedArrays(spec, x) for x in range(spec.num_stages)]
        sent = [*IN_GENERAL, *list_sent_norms(spec.session.scheme, ()).values()]
        self.meta = spec.job.store.meta | {DISCLOSURES: sent, **former_best}
        self._refresh()
        self.model_steps = set(self.checkpoints.all_steps()) - {
            x.step for x in self.copies if self._stores[x] is self.checkpoints
        }
        self.checkpoints.kept_steps = self.model_steps
        self.model_bytes = sum(count_packed_bytes(x.model) for x in self.stages)
        self.num_suppliers = spec.count_suppliers()

    def _refresh(self) -> None:
        self._stores: dict[CheckpointId, CheckpointStore] = {
            checkpoint: store
            for store in (self._last, self.checkpoints)
            for checkpoint in read_checkpoint_ids(store)
            if checkpoint.history
        }
        self.copies = sorted(self._stores)

    @property
    def num_bytes(self) -> int:
        """The size of the uploads of one copy."""
        return sum(count_packed_bytes(x.trained) for x in self.stages)

    @property
    def handover_bytes(self) -> int:
        """The size of the final model, with the uploads of which it is made."""
        return (self.num_suppliers + 1) * self.model_bytes

    def explain_lack_of_room(self, needed: int) -> str | None:
        """Returns a clause if the disk cannot hold these and any frozen bytes."""
        needed += 0 if self.checkpoints.all_steps() else self.writer.frozen_bytes
        if (free := self.writer.count_free_bytes()) >= needed:
            return None
        sizes = f"{format_bytes(needed)} needed, {format_bytes(free)} free"
        return f"{self._run.path} has too little space ({sizes})"

    def _format_suffix(self, stage: int) -> str:
        return format_stage(stage, [len(x.blocks) for x in self._spec.job.parts])

    def _to_saved(self, stage: int, name: str) -> str:
        if not name.startswith(EXCHANGE_PREFIXES):
            return name
        prefix = get_state_prefix(name)
        return prefix + self._format_suffix(stage) + name.removeprefix(prefix)

    def write(
        self, uploads: Sequence[Upload], tokenizer: str | None, *, is_last: bool = False
    ) -> None:
        """Saves the whole uploads of a team as a copy, and then deletes older ones.

        With `is_last`, the run has ended at that step, and its model is here.
        """
        layouts = {
            self._to_saved(stage, name): layout
            for stage, own in enumerate(self.stages)
            for name, layout in own.trained.items()
        }

        def iter_arrays() -> Iterator[tuple[str, Array]]:
            unwritten = set(layouts)  # Of an array that stages share, the first counts.
            for stage, upload in enumerate(uploads):
                for name, array in upload.unpack():
                    if (saved := self._to_saved(stage, name)) in unwritten:
                        unwritten.remove(saved)
                        yield saved, array
            self.write_inputs(uploads[0].inputs, tokenizer)

        step, history = uploads[0].checkpoint
        about = {
            HISTORY: history,
            COPIED_REPLICA: uploads[0].source.replica,
            CUT: list(read_cut(self._spec.meta)),
        }
        writer = self._last_writer if is_last else self.writer
        best_step = self._last.best_step = self.checkpoints.best_step
        try:
            writer.save(step, layouts, iter_arrays(), self.meta | about)
            # What an earlier round has put apart is rotated out like any other copy.
            steps = {step, *(x.step for x in self.copies)}
            for old_step in sorted(steps)[:-MAX_TO_KEEP]:
                if old_step != best_step:
                    self._last.discard(old_step)
        finally:
            writer.store.discard_incomplete()
            self._refresh()

    def write_inputs(
        self, inputs: dict[str, Any] | None, tokenizer: str | None
    ) -> None:
        """Saves how to prepare the model's inputs, if a site has just sent that."""
        session = self._spec.session
        if inputs is not None:
            all_inputs = complete_inputs(self._spec, inputs, tokenizer)
            self._run.write_inputs(all_inputs, session.model_files, meta=self.meta)

    def verify(self, checkpoint: CheckpointId) -> bool:
        """Returns whether a copy is intact, and sets a damaged one aside."""
        # A copy that was put apart may be in both stores, as links to the same files.
        # If the first is set aside, the second takes its place and is checked too.
        for store in (self.checkpoints, self._last):
            if self._stores.get(checkpoint) is not store:
                continue
            folder = store.path(checkpoint.step)
            try:
                manifest.check_files(manifest.read_manifest(folder), folder)
            except CorruptCheckpointError as error:
                with contextlib.suppress(FileNotFoundError):
                    store.quarantine(checkpoint.step, str(error))
                self._refresh()
        return checkpoint in self.copies

    def preserve_displaced(self, model_step: int) -> None:
        """Puts apart the needed ones of the copies that a final model would displace.

        A run that loses a disk depends on the newest until the last step is copied, and
        on that of the model's own step until the model is written.
        """
        # The model also rotates an earlier copy out, which must not be the only intact
        # one. A damaged copy is set aside here, and then no longer counts.
        with contextlib.suppress(SetupError):  # A failed read must not cost the model.
            for copy in reversed([x for x in self.copies if x.step < model_step]):
                if self.verify(copy):
                    break
        for copy in [x for x in self.copies if x.step == model_step]:
            self._put_apart(copy)
        for copy in reversed([x for x in self.copies if x.step > model_step]):
            if self._put_apart(copy):
                break

    def _put_apart(self, copy: CheckpointId) -> bool:
        """Puts a copy where no model displaces it, and returns whether it is intact."""
        if copy in read_checkpoint_ids(self._last):
            # Nothing displaces this one, so a failed read need not cost the model.
            with contextlib.suppress(SetupError):
                return self.verify(copy)
            return False
        if is_intact := self.verify(copy):
            copy_checkpoint(self.checkpoints.path(copy.step), self._run.last_copy)
        return is_intact

    def adopt_as_model(self, checkpoint: CheckpointId) -> bool:
        """Lets an intact copy stand in for the final model, if there is such a copy."""
        if not self.verify(checkpoint):
            return False
        if self._stores[checkpoint] is self._last:
            copy_checkpoint(self._last.path(checkpoint.step), self._run)
        return True

    def has_model(self, checkpoint: CheckpointId) -> bool:
        """Returns whether an earlier end of the run has left this model intact."""
        step, history = checkpoint
        if step in self.model_steps:
            with contextlib.suppress(RunError):
                self.checkpoints.verify(step)
                # Models of older formats do not name their history.
                return self.checkpoints.metadata(step).get(MODEL_HISTORY) in (
                    None,
                    history,
                )
        return False

    def pack(self, checkpoint: CheckpointId, stage: int, source: Source) -> None:
        """Fills `source` with one stage of a copy, unless that is damaged or gone."""
        # A site would otherwise go without its part of the best step after one failure.
        with contextlib.suppress(SetupError):
            self._pack(checkpoint, stage, source)
            return
        self._pack(checkpoint, stage, source)

    def _pack(self, checkpoint: CheckpointId, stage: int, source: Source) -> None:
        if not self.verify(checkpoint):
            return
        store = self._stores[checkpoint]
        regions = store.open_separate(checkpoint.step)
        own = self.stages[stage]
        meta = store.metadata(checkpoint.step)
        suffix = self._format_suffix(stage)
        # A codec spans the parameters of one stage, and may count on all replicas.
        is_same_cut = meta.get(CUT) == list(read_cut(self._spec.meta))
        saved = tuple(
            replace(leaf, name=leaf.name.replace(suffix, "", 1))
            for leaf in regions.records
            if is_same_cut or not leaf.name.startswith(EXCHANGE_PREFIXES)
        )
        source.replica = meta.get(COPIED_REPLICA) if is_same_cut else None
        source.lacks = own.fit(saved)
        layouts = own.select(source.lacks)
        source.fingerprint = packing.fingerprint_checkpoint(store.path(checkpoint.step))
        source.size = count_packed_bytes(layouts)
        names = {name: self._to_saved(stage, name) for name in layouts}
        position = 0
        for octets in packing.pack_checkpoint(regions, layouts, names):
            # What an earlier attempt has appended may already be on its way.
            source.file.append(octets[source.file.num_bytes - position :])
            position += octets.size

    def discard_after(self, step: int) -> None:
        """Deletes the later copies, but not the model of a run that had ended."""
        for checkpoint, store in self._stores.items():
            if checkpoint.step > step:
                store.discard(checkpoint.step)
        self._last.discard_after(step)  # A copy may be in both folders.
        self._refresh()
