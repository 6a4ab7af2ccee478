"""Ends a run at a site, which fetches the final model or sends it if asked to.

The model travels with its inputs, which `spec/inputs.py` describes.
`coordinator/handover.py` is the other side.
"""

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary import Policy
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.failures import InvalidSchemeError, RunError
from diamond.runtime.federation.messages import protocol
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import QuotaError, refuse, require
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.replicas.spec import ReplicaSpec
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.spec.inputs import encode_inputs, name_inputs
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.state.results import get_model_step, is_sound


def offer_model(
    link: Link,
    step: int,
    spec: ReplicaSpec,
    models: ModelStore,
    note: Callable[[str], None],
) -> None:
    """Says that the site has the model of `step`, and sends it if it is asked to."""
    # The JSON travels as an array, since a tokenizer can exceed the limit of a header.
    inputs = np.frombuffer(encode_inputs(spec), np.uint8)
    link.send(protocol.HasModel(inputs.size))
    if isinstance(link.receive(), protocol.SendModel):
        # This model is common to all sites, and follows from what they have already
        # sent through the coordinator. Sending it therefore reveals nothing new.
        model = models.read_model(step)
        try:
            link.send(protocol.Model([*model, inputs]) if model else protocol.Decline())
        except QuotaError as error:
            note(as_warning(f"the coordinator gets no model from this site: {error}"))
            link.send(protocol.Decline())
        link.receive()


def check_room(
    spec: ReplicaSpec, policies: Iterable[Policy], note: Callable[[str], None]
) -> None:
    """Checks before the first step that the site will be able to send the final model.

    A policy's setting `bytes` limits what the site sends in the whole run.

    Raises:
        InvalidSchemeError: If the messages of the rounds and the JSON that goes with
            the model already exceed the limit. If the limit is exceeded only once the
            model's weights are added, the user gets a warning instead, since the limit
            may be meant to allow only compressed updates, and another site can send the
            model.
    """
    inputs = len(encode_inputs(spec))
    model = count_bytes(spec.replica_layouts)
    total = spec.estimate_sent_bytes() + inputs + model
    limit = min((x.bytes for x in policies if x.bytes is not None), default=total)
    problem = (
        f"the policy's {format_bytes(limit)} leave no room for the final model "
        f"({format_bytes(model)}) with {name_inputs(spec)} ({format_bytes(inputs)})"
    )
    advice = f"raise `bytes` above {format_bytes(total)}"
    if total - model > limit:
        raise InvalidSchemeError(f"{problem}: {advice}")
    if total > limit:
        note(as_warning(f"{problem}: {advice}, unless another site sends it"))


def obtain_model(
    link: MeteredLink, finish: Message, spec: ReplicaSpec, models: ModelStore
) -> tuple[dict[str, Any], bool]:
    """Fetches the model unless the site has it.

    Returns:
        The run's result, and whether the model has come from the coordinator.

    Raises:
        RunError: If the coordinator has no model to give.
    """
    if not (isinstance(finish, protocol.Finish) and is_sound(finish)):
        refuse("more after the last step")
    result = finish.result
    history = finish.history
    step = get_model_step(result)
    is_saved = history and CheckpointId(step, history) in models.list_histories()
    if is_saved and models.has_model(step):
        return result, False
    link.expect(protocol.Model.kind)
    link.send(protocol.SendModel())
    answer = link.receive()
    if isinstance(answer, protocol.Decline):
        if step < finish.steps:
            raise RunError(
                f"neither this site nor the coordinator has step {step:,}, the best: "
                "join again once a site has come with the run directory that has it, "
                "or else serve without `keep` for the model of the last step"
            )
        raise RunError(
            "the run has ended without this site, and the coordinator lacks the "
            "model: ask another site for its run directory"
        )
    is_model = answer.layouts == spec.replica_layouts
    require(
        isinstance(answer, protocol.Model) and is_model, "the use of a foreign model"
    )
    models.write_model(step, answer.arrays, result["steps"])
    return result, True
