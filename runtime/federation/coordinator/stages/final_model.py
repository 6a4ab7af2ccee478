"""Collects a pipeline's final model, from all its stages at the same time.

The checkpoint has the model, and no optimizer. If replicas may differ, it is their
mean, except under `quorum`, where the first whole team supplies it. The packed
checkpoints stay in the spool until the checkpoint is whole, so that after a restart of
either end, only what is missing is sent.
"""

import math
import time
from collections.abc import Iterator
from functools import cache, partial

from diamond.runtime.actors.messages import Array
from diamond.runtime.actors.rounds.witnesses import take_means
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.failures import RunError, wrap_os_errors
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.coordinator.stages.last_copy import copy_last_step
from diamond.runtime.federation.copies import packing
from diamond.runtime.federation.copies import protocol as wire
from diamond.runtime.federation.copies.adapters import pack_adapters
from diamond.runtime.federation.copies.partial_copy import PartialCopy
from diamond.runtime.federation.copies.store import MODEL_HISTORY, CopyStore
from diamond.runtime.federation.copies.transfers import Source, Upload
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.site_connection import SiteConnection
from diamond.runtime.federation.stages.adapters import shares_adapters
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.cuts import read_cut
from diamond.runtime.federation.state.former_best import describe_former_best


def hand_over_stages(spec: PipelineSpec, handover: Handover, run: RunDirectory) -> None:
    """Saves the model and the last step in `run`, and hands out any adapters."""

    def collect() -> None:
        with wrap_os_errors(f"the model cannot be stored in {run.path}", RunError):
            _Collection(spec, handover).run()

    read = cache(partial(pack_adapters, spec, handover.step, handover.gateway.spool))
    handover.run(
        collect,
        read if shares_adapters(spec) else None,
        copy_last_step=partial(copy_last_step, spec, handover),
    )


class _Collection:
    """The uploads of the final model, by their sites."""

    def __init__(self, spec: PipelineSpec, handover: Handover) -> None:
        self._spec = spec
        self._handover = handover
        self._gateway = handover.gateway
        self._copy_store = CopyStore(spec, describe_former_best(self._gateway.record))
        self._step = handover.step
        self._checkpoint = CheckpointId(
            self._step, self._gateway.record.find_history(self._step)
        )
        self._uploads: dict[int, Upload] = {}
        self._asked_at = math.inf  # This is when a site was last asked for its stage.
        size = self._copy_store.num_suppliers * self._copy_store.model_bytes
        self._gauge = Gauge("collecting the model", size, self._gateway.note)

    def run(self) -> None:
        """Returns once the model is saved."""
        copy_store = self._copy_store
        gateway = self._gateway
        # No further copy is needed.
        PartialCopy(gateway.run_dir, read_cut(self._spec.meta)).clear()
        arrived = sum(x.stat().st_size for x in gateway.spool.folder.glob("model-*"))
        if problem := copy_store.explain_lack_of_room(
            copy_store.handover_bytes - arrived
        ):
            raise RunError(f"{problem} for the model: make room, and serve again")
        copy_store.preserve_displaced(self._step)
        num_teams = 0
        while not num_teams:
            if sites := self._choose_sites():
                if self._advance(sites) and self._save(sites):
                    num_teams = len(sites) // self._spec.num_stages
            elif copy_store.has_model(self._checkpoint):
                num_teams = copy_store.num_suppliers
            elif copy_store.adopt_as_model(self._checkpoint):
                num_teams = 1
            else:
                self._give_up()
        if num_teams < copy_store.num_suppliers:
            warning = (
                f"only {num_teams} of {copy_store.num_suppliers} replicas could "
                "supply the model, whereas the metrics are those of the mean of all"
            )
            gateway.note(as_warning(warning))
        # A later checkpoint would hide this one.
        self._copy_store.checkpoints.discard_after(self._step)

    def _choose_sites(self) -> list[int]:
        """Returns the sites to wait for, in teams of which no site lacks the model."""
        spec = self._spec
        # A site that connects again may have found its checkpoint meanwhile.
        self._uploads = uploads = {
            site: x
            for site, x in self._uploads.items()
            if not (x.has_failed and x.is_cut_off)
        }
        failed = {site for site, upload in uploads.items() if upload.has_failed}
        teams = spec.grid.list_teams()
        teams = [team for team in teams if failed.isdisjoint(team)]
        if teams and self._copy_store.num_suppliers == 1:
            here = {
                *uploads,
                *(connection.site for connection in self._gateway.list_ready()),
            }
            teams = [next(filter(here.issuperset, teams), teams[0])]
        return [site for team in teams for site in team]

    def _advance(self, sites: list[int]) -> bool:
        """Handles one event. Returns whether the uploads of `sites` are all whole."""
        handover = self._handover
        uploads = self._uploads
        for connection in handover.list_holders():
            if connection.site in sites and connection.site not in uploads:
                uploads[connection.site] = self._ask(
                    connection, is_first=connection.site == sites[0]
                )
        whole = {site for site, upload in uploads.items() if upload.source.is_whole}
        if not (missing := set(sites) - whole):
            return True
        for upload in (uploads[site] for site in missing if site in uploads):
            upload.confirm()
            self._gateway.drop_if_hung(
                upload.connection, self._asked_at, handover.patience
            )
        handover.receive(missing, self._receive)
        return False

    def _ask(self, connection: SiteConnection, is_first: bool) -> Upload:
        gateway = self._gateway
        spec = self._spec
        has_inputs = is_first and connection.site in spec.readers
        files.make_directory(gateway.spool.folder)
        name = "-".join(
            map(str, ["model", connection.site, *self._checkpoint, has_inputs])
        )
        file = packing.PackedFile(gateway.spool.folder, name)
        self._gauge.skip(file.num_bytes)
        stage = self._copy_store.stages[spec.grid.locate(connection.site).stage]
        gateway.note(f"fetching the model from site {gateway.label(connection.site)}")
        upload = Upload(
            gateway,
            connection,
            self._checkpoint,
            Source(file),
            stage=stage,
            purpose=wire.MODEL,
            has_inputs=has_inputs,
        )
        upload.ask()
        self._asked_at = time.monotonic()
        return upload

    def _receive(
        self, connection: SiteConnection, message: wire.TransferMessage
    ) -> None:
        if (upload := self._uploads.get(connection.site)) and upload.owns(
            connection, message
        ):
            try:
                upload.receive(message)
            except ValueError as error:
                self._gateway.drop(connection, str(error))
            self._gauge.add(message.num_bytes)

    def _save(self, sites: list[int]) -> bool:
        """Writes the checkpoint, or returns False if an upload is damaged."""
        copy_store = self._copy_store
        uploads = [self._uploads[site] for site in sites]
        layouts = {
            name: x for own in copy_store.stages for name, x in own.model.items()
        }

        def iter_arrays() -> Iterator[tuple[str, Array]]:
            for stage in range(size := self._spec.num_stages):
                replicas = (upload.unpack() for upload in uploads[stage::size])
                for pairs in zip(*replicas, strict=True):
                    name, _ = pairs[0]
                    [mean] = take_means([[array] for _, array in pairs])
                    yield name, mean

        meta = copy_store.meta | {MODEL_HISTORY: self._checkpoint.history}
        copy_store.checkpoints.best_step = self._step
        try:
            copy_store.writer.save(self._step, layouts, iter_arrays(), meta)
        except packing.DamagedTransferError as error:
            [upload] = (x for x in uploads if x.has_failed)
            upload.source.file.truncate(0)
            del self._uploads[upload.connection.site]
            # What an earlier transfer has left on this disk is not the site's fault.
            if not upload.request.start:
                self._gateway.drop(upload.connection, f"sent a damaged model: {error}")
            return False
        copy_store.write_inputs(uploads[0].inputs, self._gateway.model.tokenizer)
        replaced = [x.connection.site for x in uploads if x.is_from_other_replica]
        if replaced and copy_store.num_suppliers > 1:
            warning = (
                f"site {self._gateway.label(*replaced)} got its stage of step "
                f"{self._step:,} from another replica or cut, so the model may differ "
                "from the mean of all replicas, which the metrics are of"
            )
            self._gateway.note(as_warning(warning))
        return True

    def _give_up(self) -> None:
        """Deals with a run in which no team, and no copy, has the final model."""
        gateway = self._gateway
        record = self._gateway.record
        connections = [x.connection for x in self._uploads.values() if x.has_failed]
        problem = f"lacks its stage's checkpoint of step {self._step:,}"
        if self._copy_store.copies and self._checkpoint == record.saved[-1]:
            record.result = None
            gateway.save_record()
            raise RunError(
                f"site {gateway.label(connections[0].site)} {problem}: serve again, "
                "and the steps since the coordinator's copy are trained once more"
            )
        advice = "join with the run directory that has it"
        if self._checkpoint != record.saved[-1]:
            advice += ", or serve without `keep` for the model of the last step"
        for connection in connections:
            gateway.drop(connection, f"{problem}: {advice}")
