"""Ends a run at a site, which fetches the final model or sends it if asked to.

The model travels with its *inputs*: the JSON that `predict` needs to prepare examples,
such as the columns' scaling or a tokenizer. A tokenizer can be large, so a site leaves
it out if the coordinator has the same. `coordinator/handover.py` is the other side.
"""

import contextlib
import hashlib
import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary import Policy, Scheme, Text
from diamond.dsl.vocabulary.hub.imported import get_folder
from diamond.runtime.actors.messages import Message
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.data.paths import find_file
from diamond.runtime.failures import DataError, InvalidSchemeError, RunError, SetupError
from diamond.runtime.federation import protocol
from diamond.runtime.federation.model_store import ModelStore
from diamond.runtime.federation.protocol import QuotaError, refuse, require
from diamond.runtime.federation.results import (
    get_model_step,
    is_sound,
)
from diamond.runtime.federation.site.meter import MeteredLink
from diamond.runtime.federation.study import BaseStudy, Study, count_bytes
from diamond.runtime.hub.pretrained.start import TOKENIZER
from diamond.runtime.system.notes import as_warning
from diamond.runtime.tasks.user_code.model_inputs import CALL


def offer_model(
    link: Link, step: int, study: Study, models: ModelStore, note: Callable[[str], None]
) -> None:
    """Says that the site has the model of `step`, and sends it if it is asked to."""
    # The JSON travels as an array, since a tokenizer can exceed the limit of a header.
    inputs = np.frombuffer(encode_inputs(study), np.uint8)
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
    study: Study, policies: Iterable[Policy], note: Callable[[str], None]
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
    inputs, model = len(encode_inputs(study)), count_bytes(study.replica_layouts)
    total = study.estimate_sent_bytes() + inputs + model
    limit = min((x.bytes for x in policies if x.bytes is not None), default=total)
    problem = (
        f"the policy's {format_bytes(limit)} leave no room for the final model "
        f"({format_bytes(model)}) with {name_inputs(study)} ({format_bytes(inputs)})"
    )
    advice = f"raise `bytes` above {format_bytes(total)}"
    if total - model > limit:
        raise InvalidSchemeError(f"{problem}: {advice}")
    if total > limit:
        note(as_warning(f"{problem}: {advice}, unless another site sends it"))


def name_inputs(study: BaseStudy) -> str:
    """Returns a phrase that tells the user what `encode_inputs` contains."""
    has_tokenizer = "tokenizer" in _select_inputs(study)
    return "the whole tokenizer" if has_tokenizer else "its preprocessing"


def encode_inputs(study: BaseStudy) -> bytes:
    """Returns the JSON that goes with the model."""
    return json.dumps(_select_inputs(study)).encode()


def _select_inputs(study: BaseStudy) -> dict[str, Any]:
    """Returns the inputs that all sites have in common and the coordinator lacks."""
    session = study.session
    names = {*session.data.fingerprint.preprocessing, CALL} - {"reading"}
    if isinstance(data := session.scheme.data, Text) and data.tokenizer:
        digest = digest_tokenizer(session.inputs.get("tokenizer"))
        is_known = digest == study.known_tokenizer
    # The files of an imported model are the same as the coordinator's, so it has any
    # tokenizer that is among them.
    else:
        is_known = TOKENIZER in session.model_files
    if is_known:
        names.discard("tokenizer")
    return {name: value for name, value in session.inputs.items() if name in names}


def read_tokenizer(scheme: Scheme, root: Path) -> str | None:
    """Returns the coordinator's copy of the tokenizer that a scheme names, if any.

    Sites whose tokenizer has the same digest leave theirs out of the last message.
    """
    if not isinstance(scheme.data, Text) or scheme.data.tokenizer is None:
        return None
    base = get_folder(scheme.model) or scheme.train.pretrained
    for name in (scheme.data.tokenizer, *([f"{base}/{TOKENIZER}"] if base else [])):
        # A missing or unreadable file is no error, since a site can send the tokenizer
        # at the end.
        with contextlib.suppress(DataError, OSError, UnicodeError):
            return find_file(root, name, allow_symlink=True).read_bytes().decode()
    return None


def check_tokenizer(study: BaseStudy | None, digest: str | None) -> None:
    """Raises `SetupError` if the coordinator no longer has the tokenizer that it had.

    The user agreed to the study when the site did not have to send its tokenizer. Now
    it would have to, which that consent does not cover.
    """
    if study and study.known_tokenizer not in (None, digest):
        raise SetupError(
            "the coordinator no longer has the same tokenizer; join again to see what "
            "this site then sends"
        )


def digest_tokenizer(text: str | None) -> str | None:
    """Returns the SHA-256 of a `tokenizer.json`, or None if there is none."""
    return None if text is None else hashlib.sha256(text.encode()).hexdigest()


def obtain_model(
    link: MeteredLink, finish: Message, study: Study, models: ModelStore
) -> tuple[dict[str, Any], bool]:
    """Fetches the model unless the site has it.

    Returns:
        The run's result, and whether the model has come from the coordinator.

    Raises:
        RunError: If the coordinator has no model to give.
    """
    if not (isinstance(finish, protocol.Finish) and is_sound(finish)):
        refuse("more after the last step")
    result, history = finish.result, finish.history
    step = get_model_step(result)
    is_saved = history and [step, history] in models.list_histories()
    if is_saved and models.has_model(step):
        return result, False
    link.expect(protocol.Model.kind)
    link.send(protocol.SendModel())
    answer = link.receive()
    if isinstance(answer, protocol.Decline):
        raise RunError(
            "the run has ended without this site, and the coordinator lacks the "
            "model: ask another site for its run directory"
        )
    is_model = answer.layouts == study.replica_layouts
    require(
        isinstance(answer, protocol.Model) and is_model, "the use of a foreign model"
    )
    models.write_model(step, answer.arrays, result["steps"])
    return result, True
