"""Finds the name under which a training's results are stored, or gives it a new one.

A user's code is compared with a tolerance, so no hash alone can name its training. A
journal therefore has a record of the code for each such name. A record also leads to a
name in an earlier journal, which is another hash.
"""

import hashlib
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.tasks.user_code.digests import Likeness, compare_code
from diamond.runtime.tools.comparison.identity import TrainingIdentity
from diamond.runtime.tools.comparison.journal import Journal

RECORD_KEY = "training"


class TrainingName(NamedTuple):
    """The result of `choose_name`.

    Attributes:
        name: A text of hexadecimal digits.
        record: What the journal must keep to find that name again, if anything.
    """

    name: str
    record: dict[str, Any] | None

    def keep(self, journal: Journal, way_out: str) -> None:
        """Writes the record, and warns if stored results may be those of other code."""
        if self.record is None:
            return
        if journal.get((RECORD_KEY, self.name)) != self.record:
            journal.put((RECORD_KEY, self.name), self.record)
        if parts := self.record["unverified"]:
            warn_user(
                f"stored results are used, but {parts} could not be compared with the "
                f"code that trained them: if you have edited it, {way_out}"
            )


def choose_name(identity: TrainingIdentity, stored: Mapping[str, Any]) -> TrainingName:
    """Returns the name of a training, which has as many digits as a former one.

    Args:
        identity: What decides the training's results.
        stored: The names that are in use, oldest first, each with its record or None.
    """
    records = {
        name: record
        for name, record in stored.items()
        if isinstance(record, dict) and record.get("settings") == identity.settings
    }
    if identity.former in stored and stored[identity.former] is None:
        records = {identity.former: {}, **records}
    verdicts = {
        name: compare_code(identity.code, record.get("code"))
        for name, record in reversed(records.items())
    }
    own = {"settings": identity.settings, "code": identity.code, "unverified": ""}
    for name, (likeness, _) in verdicts.items():
        if likeness == Likeness.SAME:
            unverified = records[name].get("unverified", "")
            return TrainingName(name, own | {"unverified": unverified})
    # After an upgrade, the latest code is the likeliest. Its record is replaced, so
    # that edits are noticed from now on.
    for name, (likeness, parts) in verdicts.items():
        if likeness != Likeness.DIFFERENT:
            return TrainingName(name, own | {"unverified": parts})
    name = hashlib.sha256(json.dumps(own).encode()).hexdigest()[: len(identity.former)]
    return TrainingName(name, own if identity.code else None)


def name_training(identity: TrainingIdentity, journal: Journal) -> str:
    """Returns the name by which a comparison's journal knows a training."""
    # Each key of a training has its name in second place.
    names = [str(key[1]) for key in journal.list_keys() if len(key) > 1]
    stored = {name: journal.get((RECORD_KEY, name)) for name in dict.fromkeys(names)}
    chosen = choose_name(identity, stored)
    chosen.keep(journal, way_out="name another file with --journal")
    return chosen.name
