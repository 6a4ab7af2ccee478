"""Migrates what a checkpoint, or the record of a served run, says of its run."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.runtime.base.storage.run_layout import RunDirectory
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
REREAD_NOTES = {
    False: "an earlier release began this run, which goes on in today's order of text",
    True: "an earlier release began this run, and from here on its text is read as "
    "today's runs read it: weights, optimizer and log stay, but epochs are counted "
    "anew, and text that was trained on may now be held out",
}
# These entries of `inputs.json` say what the tokens mean.
_VOCABULARY = "tokenizer", "separator", "chats"
# Format 4 could also take a cache of `datasets` for chats. Its checkpoints cannot tell
# that from an edit of the files, which is far more likely, so the user must decide.
_MISREAD_UP_TO = {"text": 4, "chats": 3}


class OpenRun(Protocol):
    """A run that is open for today's scheme and data, as its `RunStore` has it."""

    run: RunDirectory
    meta: Meta
    inputs: Mapping[str, Any]
    root: Path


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


def adopt_digests(saved: Meta, number: int, store: OpenRun) -> Meta:
    """Gives a checkpoint's metadata the digests that its data has today.

    Args:
        saved: The metadata.
        number: The checkpoint's format.
        store: Its run.
    """
    if number > LAST_FORMAT:
        return saved
    began_in = store.inputs.get(FORMAT, number)
    saved = upgrade_meta(saved, began_in)
    old, new = (read_strings(meta, "fields") for meta in (saved, store.meta))
    digests = {name: x for name, x in new.items() if CONTENTS_KEY in name}
    settings = {name: x for name, x in old.items() if CONTENTS_KEY not in name}
    kind = new.get("data", "").partition("(")[0]
    if kind == "arrays" and CONTENTS_KEY in old.keys() - new.keys():
        # If the files have changed, the old digest stays, and the run is refused.
        if old[CONTENTS_KEY] != _digest_arrays([*digests], store.root):
            digests = dict.fromkeys(digests, old[CONTENTS_KEY])
        return saved | {"fields": settings | digests}
    if began_in > _MISREAD_UP_TO.get(kind, 0):
        return saved
    if not _has_same_files(saved, began_in, store):
        return saved
    return saved | {"fields": settings | digests, REREAD: settings | digests != old}


def _has_same_files(saved: Meta, began_in: int, store: OpenRun) -> bool:
    """Returns whether the data's files are unchanged, as far as the run can tell."""
    stored = store.run.read_inputs()
    if any(
        stored[key] != store.inputs.get(key) for key in _VOCABULARY if key in stored
    ):
        return False
    old, new = (read_strings(meta, CHECKSUMS) for meta in (saved, store.meta))
    if not old:
        return began_in <= 3
    # Today's reading skips some files that are no text, but those must still be there.
    skipped = (store.root / key.partition(" of ")[2] for key in old.keys() - new)
    return new.items() <= old.items() and all(map(Path.exists, skipped))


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
