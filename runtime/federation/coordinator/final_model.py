"""Puts the final model together from what a `Handover` fetches, and saves it.

Any whole replica that has saved the final step can supply the model. Under a robust
mean, several are asked, and the model is the median of theirs.

A pipeline's model is collected by `copies/last_parcels.py`.
"""

from diamond.dsl.vocabulary.queries.members import count_witnesses
from diamond.runtime.actors.rounds.witnesses import take_medians
from diamond.runtime.checkpoints import leaves
from diamond.runtime.data.sites.doubts import DOUBTS
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.disclosure import list_disclosures, list_sent_norms
from diamond.runtime.federation.model_store import ModelStore
from diamond.runtime.federation.study import Study, count_bytes
from diamond.runtime.storage.run_layout import RunDirectory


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
