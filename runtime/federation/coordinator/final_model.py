"""Puts the final model together from what a `Handover` fetches, and saves it.

Any whole replica that has saved the final step can supply the model. Under a robust
mean, several are asked, and the model is the median of theirs.

A pipeline's model may not fit in the coordinator's memory. It is therefore asked for in
parts, and each part is written to the checkpoint before the next is asked for. Frozen
weights, such as the base model under LoRA, do not cross a link, and are left to
`stages/model_writer.py`. The parts also stay in the spool until
the checkpoint is whole, so that after a restart of either end, only what is missing is
sent. The checkpoint has the model, and no optimizer. If the pipeline has replicas that
may differ, the model is their mean.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from diamond.dsl.vocabulary.queries.members import count_witnesses
from diamond.runtime.actors.rounds.witnesses import take_means, take_medians
from diamond.runtime.checkpoints import leaves
from diamond.runtime.console.gauge import Gauge
from diamond.runtime.data.sites.doubts import DOUBTS
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.disclosure import list_disclosures, list_sent_norms
from diamond.runtime.federation.model_store import ModelStore
from diamond.runtime.federation.stages.disclosure import IN_GENERAL
from diamond.runtime.federation.stages.model_writer import ModelWriter
from diamond.runtime.federation.stages.study import NamedLayouts, StageModel, StageStudy
from diamond.runtime.federation.study import Study, count_bytes
from diamond.runtime.storage.run_layout import DISCLOSURES, RunDirectory


def hand_over_replica(study: Study, handover: Handover, run: RunDirectory) -> None:
    """Saves the model in `run`, and sends it to each site that lacks it."""
    reception, step = handover.reception, handover.step
    norms = list_sent_norms(study.session.scheme, ()).values()
    sent = [*list_disclosures(study), *(f"{x}, if it has agreed" for x in norms)]
    store = ModelStore(study, run, reception.note, sent)

    def collect() -> None:
        state = leaves.to_targets(study.island.program.abstract_state).values()
        reception.spool.reserved_bytes = count_bytes(
            [(x.dtype, x.shape) for x in state]
        )
        unheard, models = {*range(study.num_sites)}, []
        for _ in range(count_witnesses(study.session.scheme)):
            site, model = handover.fetch(unheard, study.replica_layouts)
            unheard.remove(site)
            models.append(model)
        store.write_model(step, take_medians(models), step)
        doubts = reception.record.doubts
        run.write_inputs(handover.read_inputs() | ({DOUBTS: doubts} if doubts else {}))

    handover.run(collect, lambda: store.read_model(step) or ())


def _count_part(part: NamedLayouts) -> int:
    return count_bytes([*part.values()])


def hand_over_stages(study: StageStudy, handover: Handover, run: RunDirectory) -> None:
    """Saves the model in `run`. Each site keeps only its stage."""
    handover.run(partial(_save_model, study, handover, run))


def _save_model(study: StageStudy, handover: Handover, run: RunDirectory) -> None:
    """Writes the checkpoint of the final model, and how to prepare its inputs."""
    models = [study.list_model(stage) for stage in range(study.num_stages)]
    layouts = {
        k: x for model in models for part in model.parts for k, x in part.items()
    }
    writer = ModelWriter(study)
    writer.store.best_step = handover.step
    sent = [*IN_GENERAL, *list_sent_norms(study.session.scheme, ()).values()]
    meta = study.job.store.meta | {DISCLOSURES: sent}
    arrays = _iter_arrays(study, handover, models)
    writer.save(handover.step, layouts, arrays, meta, is_final=True)
    # A later model is from a run with other settings, and would hide this one.
    writer.store.discard_after(handover.step)
    run.write_inputs(handover.read_inputs(), study.session.model_files)


def _iter_arrays(
    study: StageStudy, handover: Handover, models: Sequence[StageModel]
) -> Iterator[tuple[str, Any]]:
    """Yields each trained array of the model with its name, stage by stage."""
    fetched = sum(_count_part(part) for model in models for part in model.parts)
    # The checkpoint matters more than the parts that a restart would need.
    reception, spool = handover.reception, handover.reception.spool
    spool.reserved_bytes = fetched + sum(_count_part(model.frozen) for model in models)
    gauge = Gauge("collecting the model", fetched, reception.note)
    for stage, model in enumerate(models):
        sites = study.list_suppliers(stage)
        for index, part in enumerate(model.parts):
            copies = [handover.fetch([x], [*part.values()], index)[1] for x in sites]
            gauge.add(_count_part(part))
            yield from zip(part, take_means(copies), strict=True)
            spool.reserved_bytes -= _count_part(part)
