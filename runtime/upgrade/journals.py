"""Lets the journal of a sweep or a comparison find the trainings that it has.

Formats 2 to 4 only added keys: those for reports, the records of a user's code, and a
sweep's use of shortcuts. So an earlier journal is appended to. Up to format 2, the name
of a training was a hash of the libraries' versions and of the plugins' bytes. Up to
format 4, schemes had the defaults of `former_defaults.py`.
"""

import contextlib
import json
import os
from pathlib import Path

from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.storage.files import open_regular
from diamond.runtime.upgrade.former_defaults import (
    LAST_FORMAT,
    omit_former_defaults,
    state_former_defaults,
)

_HEADERS = [json.dumps({"format": n}).encode() for n in (1, 2, 3, 4)]


def has_former_defaults(path: Path) -> bool:
    """Returns whether a file is a journal that began under the former defaults."""
    with (
        contextlib.suppress(OSError),
        os.fdopen(open_regular(path.parent, path.name), "rb") as file,
    ):
        return file.readline(64).rstrip() in _HEADERS
    return False


def keep_defaults(scheme: Scheme, *, has_own_model: bool) -> Scheme:
    """Returns a scheme as such a journal's sweep understands it."""
    return state_former_defaults(scheme, LAST_FORMAT, has_own_model=has_own_model)


def spell_training(
    scheme: Scheme, *, has_own_model: bool
) -> tuple[Scheme, dict[str, int]]:
    """Returns a scheme as journals have hashed it, and further fields for that hash.

    Those tell it from an earlier training whose text was the same, and meant another.
    """
    is_other = keep_defaults(scheme, has_own_model=has_own_model) != scheme
    fields = {"defaults": LAST_FORMAT + 1} if is_other else {}
    return omit_former_defaults(scheme), fields


def spell_stop(stop: object) -> str | None:
    """Returns a rule for stopping as sweeps have hashed it."""
    return None if stop is None else repr(stop).replace(", result=None", "")
