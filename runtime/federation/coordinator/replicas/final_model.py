"""Fetches the final model from data-parallel sites, and saves it at the coordinator.

Any whole replica that has saved the final step can supply the model. Under a robust
mean, several are asked, and the model is the median of theirs.

A pipeline's model is collected by `coordinator/stages/final_model.py`.
"""

from diamond.dsl.vocabulary.queries.members import count_witnesses
from diamond.runtime.actors.rounds.witnesses import take_medians
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.core.data.sites.doubts import DOUBTS
from diamond.runtime.federation.coordinator.handover import Handover
from diamond.runtime.federation.disclosure.statement import (
    list_disclosures,
    list_sent_norms,
)
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.state.former_best import describe_former_best


def hand_over_replica(spec: ReplicaSpec, handover: Handover, run: RunDirectory) -> None:
    """Saves the model in `run`, and sends it to each site that lacks it."""
    gateway = handover.gateway
    step = handover.step
    norms = list_sent_norms(spec.session.scheme, ()).values()
    sent = [*list_disclosures(spec), *(f"{x}, if it has agreed" for x in norms)]
    store = ModelStore(
        spec, run, gateway.note, sent, describe_former_best(gateway.record)
    )

    def collect() -> None:
        state = leaves.to_targets(spec.island.program.abstract_state).values()
        gateway.spool.reserved_bytes = count_bytes([(x.dtype, x.shape) for x in state])
        unheard = set(range(spec.num_sites))
        models = []
        for _ in range(count_witnesses(spec.session.scheme)):
            site, model = handover.fetch(unheard, spec.replica_layouts)
            unheard.remove(site)
            models.append(model)
        store.write_model(step, take_medians(models), step)
        doubts = gateway.record.doubts
        inputs = handover.read_inputs() | ({DOUBTS: doubts} if doubts else {})
        run.write_inputs(inputs, meta=spec.meta)

    handover.run(collect, lambda: store.read_model(step) or ())
