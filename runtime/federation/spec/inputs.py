"""Encodes the preprocessing settings that a site sends along with the final model.

These *inputs* are JSON by which `predict` prepares examples, such as columns' scaling
or a tokenizer. A tokenizer can be large, so a site leaves it out if the coordinator has
the same.
"""

import contextlib
import hashlib
import json
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Scheme, Text
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.runtime.core.data.paths import find_file
from diamond.runtime.core.tasks.user_code.model_inputs import CALL
from diamond.runtime.extensions.external_models.pretrained.start import TOKENIZER
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.federation.spec.run_spec import RunSpec


def name_inputs(spec: RunSpec) -> str:
    """Returns a phrase that tells the user what `encode_inputs` contains."""
    has_tokenizer = "tokenizer" in _select_inputs(spec)
    return "the whole tokenizer" if has_tokenizer else "its preprocessing"


def encode_inputs(spec: RunSpec) -> bytes:
    """Returns the JSON that goes with the model."""
    return json.dumps(_select_inputs(spec)).encode()


def complete_inputs(
    spec: RunSpec, sent: dict[str, Any], tokenizer: str | None
) -> dict[str, Any]:
    """Returns the inputs that a site has sent, with those that the coordinator has."""
    inputs = dict(sent)
    # A site sends its tokenizer only if it differs from the coordinator's.
    if tokenizer:
        inputs.setdefault("tokenizer", tokenizer)
    return {**inputs, **spec.session.inputs}


def _select_inputs(spec: RunSpec) -> dict[str, Any]:
    """Returns the inputs that all sites have in common and the coordinator lacks."""
    session = spec.session
    names = {*session.data.fingerprint.preprocessing, CALL} - {"reading"}
    if isinstance(data := session.scheme.data, Text) and data.tokenizer:
        digest = digest_tokenizer(session.inputs.get("tokenizer"))
        is_known = digest == spec.known_tokenizer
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


def check_tokenizer(spec: RunSpec | None, digest: str | None) -> None:
    """Raises `SetupError` if the coordinator no longer has the tokenizer that it had.

    The user agreed to the spec when the site did not have to send its tokenizer. Now
    it would have to, which that consent does not cover.
    """
    if spec and spec.known_tokenizer not in (None, digest):
        raise SetupError(
            "the coordinator no longer has the same tokenizer; join again to see what "
            "this site then sends"
        )


def digest_tokenizer(text: str | None) -> str | None:
    """Returns the SHA-256 of a `tokenizer.json`, or None if there is none."""
    return None if text is None else hashlib.sha256(text.encode()).hexdigest()
