"""Migrates the files of `serve` and `join`, whose versions have only added fields.

    3   the record of a pipeline, `hosts`, `archived`, `origin`, and a change's `mark`
    4   `former`, `addresses`, and the `coordinator` of a site's file
    5   `is_new`, `history`, `revision` and `starts`, which a backup has too, and
        `files`, `encoding` and `evaluated` in the description of a pipeline's data
    6   `ordered_step`, `absentees`, `gives_up`, `address`, `given_address`, `redirect`

A file without a `version` has version 1. Unless a function here supplies a missing
field, its default is right for it.
"""

from typing import Any

from diamond.dsl.vocabulary import Scheme, Text
from diamond.runtime.upgrade.runs import find_served_origin

_RECOUNTED = "counts", "named", "separator"


def upgrade_record(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields of a record, with those that version 1 lacks."""
    first_scans = enumerate(dict(stored.get("gathered", {})).get("scan", ()))
    scans = stored.get("scans") or {str(site): scan for site, scan in first_scans}
    return {"format": 2} | stored | {"scans": scans}


def upgrade_backup(fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields of a record's backup, with those that version 4 lacks."""
    return {"revision": 0, "starts": [], "signature": ""} | fields


def recount_text(
    settled: dict[str, Any], told: dict[str, Any], scheme: Scheme, began_in: int
) -> dict[str, Any] | None:
    """Returns a pipeline's description with the windows that its text has today.

    Format 4 gave documents no first tokens, and described its data without a digest.
    Other files are refused by the site, whose checkpoints have their checksums.

    Args:
        settled: The description in the run's record.
        told: The one that a site has sent.
        scheme: The run's scheme.
        began_in: The format in which the run began.

    Returns:
        None, unless today's reading can explain the difference between the two.
    """
    is_misread = isinstance(scheme.data, Text) and "files" not in settled
    if not (is_misread and find_served_origin(began_in).began_by(4)):
        return None
    recounted = settled | {key: told[key] for key in _RECOUNTED}
    return recounted if recounted.items() <= told.items() else None


def is_recounted(planned: dict[str, Any] | None, offered: object) -> bool:
    """Returns whether `recount_text` has changed a description that a site has."""
    if planned is None or "files" in planned or not isinstance(offered, dict):
        return False
    return any(offered.get(key) != planned[key] for key in _RECOUNTED)
