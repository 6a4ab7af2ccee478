"""Migrates what a checkpoint, or the record of a served run, says of its run."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.runtime.core.checkpoints.identity import (
    CHECKSUMS,
    Meta,
    describe_fields,
    read_strings,
)
from diamond.runtime.core.data.dataset import CONTENTS_KEY
from diamond.runtime.core.data.paths import MAX_EAGER_BYTES, stat_file
from diamond.runtime.upgrade.former_defaults import (
    LAST_FORMAT,
    state_former_defaults,
    state_row_length,
)
from diamond.runtime.upgrade.former_words import load_former
from diamond.runtime.upgrade.runs import FORMAT

# This key is not stored. `adopt_digests` adds it to the metadata of a checkpoint whose
# text was read otherwise than today. It is true if the tokens may have changed.
REREAD = "reread"
REREAD_NOTE = (
    "an earlier release began this run, and from here on its text is read as today's "
    "runs read it: weights, optimizer and log stay, but the order of the examples and "
    "the held-out ones may differ, so some of those may have been trained on"
)
# Format 4 could also take a cache of `datasets` for chats. Its checkpoints cannot tell
# that from an edit of the files, which is far more likely, so the user must decide.
_MISREAD_UP_TO = {"text": 4, "chats": 3}


def upgrade_meta(saved: Meta, number: int) -> Meta:
    """Writes the defaults of the format `number` into metadata of that format."""
    if number > LAST_FORMAT or not isinstance(saved.get("scheme"), str):
        return saved
    try:
        stored = load_former(saved["scheme"])
    except SchemeError:  # Whoever needs the scheme reports that.
        return saved
    before, fields = describe_fields(stored), read_strings(saved, "fields")
    has_own_model = fields.get("model") != before["model"]
    stated = state_former_defaults(stored, number, has_own_model=has_own_model)
    if (stated := state_row_length(stated, number)) == stored:
        return saved
    for name, text in describe_fields(stated).items():
        # A user's dataset or model takes the place of the scheme's in the fields.
        if fields.get(name) == before[name]:
            fields[name] = text
    return saved | {"fields": fields, "scheme": emit_scheme(stated)}


def adopt_digests(
    saved: Meta, number: int, current: Meta, inputs: Mapping[str, Any], root: Path
) -> Meta:
    """Gives a checkpoint's metadata the digests that its data has today.

    Args:
        saved: The metadata.
        number: The checkpoint's format.
        current: The description of the run that resumes.
        inputs: That run's `inputs.json`, which names the format in which it began.
        root: The folder of its data.
    """
    if number > LAST_FORMAT:
        return saved
    began_in = inputs.get(FORMAT, number)
    saved = upgrade_meta(saved, began_in)
    old, new = (read_strings(meta, "fields") for meta in (saved, current))
    digests = {name: x for name, x in new.items() if CONTENTS_KEY in name}
    settings = {name: x for name, x in old.items() if CONTENTS_KEY not in name}
    kind = new.get("data", "").partition("(")[0]
    if kind == "arrays" and CONTENTS_KEY in old.keys() - new.keys():
        # If the files have changed, the old digest stays, and the run is refused.
        if old[CONTENTS_KEY] != _digest_arrays([*digests], root):
            digests = dict.fromkeys(digests, old[CONTENTS_KEY])
        return saved | {"fields": settings | digests}
    if began_in > _MISREAD_UP_TO.get(kind, 0) or old.get("data") != new.get("data"):
        return saved
    # The promise of a private run is about its windows, which would be other ones.
    if kind == "text" and "train.privacy" in new:
        return saved
    if not _has_same_files(saved, current):
        return saved
    return saved | {"fields": settings | digests, REREAD: settings | digests != old}


def _has_same_files(saved: Meta, current: Meta) -> bool:
    """Returns whether no file is new or edited. Up to format 3, that is not known.

    Files may be missing, since today's reading skips some that are no text.
    """
    old, new = (read_strings(meta, CHECKSUMS) for meta in (saved, current))
    return not old or new.items() <= old.items()


def _digest_arrays(keys: list[str], root: Path) -> str:
    """Returns format 1's digest of the files that have these keys among the fields."""
    digest = hashlib.sha256()
    for name in (key.partition(" of ")[2] for key in keys):
        if not (root / name).is_file():  # A policy may know its files by number.
            return ""
        num_bytes, mtime_ns = stat_file(root / name)
        digest.update(f"{name}\0{num_bytes}\0".encode("utf-8", "surrogateescape"))
        is_small = num_bytes <= MAX_EAGER_BYTES
        digest.update((root / name).read_bytes() if is_small else b"%d" % mtime_ns)
    return digest.hexdigest()
