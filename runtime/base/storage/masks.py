"""Reads and writes `masks.json`, in which a run remembers its secure aggregation.

With `masked = true`, each *site*, or holder of data, adds random masks to what it sends
to the coordinator. The masks cancel in the sum over all sites, so only that sum is
revealed. After a restart, this file lets a site check that it adds up its values with
the same sites as before, and that all of them resume from the same model.
`diamondc status` also reads the file.
"""

import base64
import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec import field

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import (
    StoredRecord,
    from_json,
    parse_json,
    to_json,
)
from diamond.runtime.failures import SetupError, format_reason, wrap_os_errors

MASKS_FILE, MAX_MASKS_BYTES = "masks.json", 2**16


class MasksFile(StoredRecord):
    """The contents of `masks.json`. They are not secret, since no key is stored.

    Attributes:
        is_masked: Whether the run's latest settings mask its sums.
        roster: At a site, a short text that identifies the group of sites with which it
            has agreed to add up its values. The sites compare this text with each other
            to confirm who is in the group.
        transcripts: At a site, one digest for each checkpoint. It covers all sums that
            the site had received before that checkpoint. Sites with equal digests have
            received the same sums, and so resume from equal states.
    """

    is_masked: bool = False
    roster: str = ""
    transcripts: dict[str, str] = field(default_factory=dict)

    def write(self, run_dir: Path) -> None:
        """Saves the file, or raises `SetupError`."""
        with wrap_os_errors(f"{run_dir / MASKS_FILE} cannot be written"):
            files.write_atomic(run_dir, MASKS_FILE, to_json(self).encode())


def name_roster(offers: Sequence[Any]) -> str:
    """Returns a code of 128 bits that identifies the sites' lasting keys.

    Each site's offer begins with its key. The sites' users compare the code with each
    other, to be sure that the coordinator has not replaced a key or invented a site.
    """
    text = json.dumps(["diamond roster", [offer[0] for offer in offers]])
    bits = hashlib.sha256(text.encode()).digest()[:16]
    letters = base64.b32encode(bits).decode().rstrip("=").lower()
    return "-".join(letters[start : start + 4] for start in range(0, len(letters), 4))


def read_masks(run_dir: Path) -> MasksFile:
    """Returns the file's contents, or the defaults if there is no file.

    Raises:
        SetupError: If the file is unreadable or malformed.
    """
    try:
        data = files.read_regular(run_dir, MASKS_FILE, MAX_MASKS_BYTES)
        masks: MasksFile = from_json(parse_json(data), MasksFile)
        if not masks.roster.isprintable():
            raise ValueError("the code has control characters")
    except FileNotFoundError:
        return MasksFile()
    except (OSError, ValueError) as error:
        raise SetupError(
            f"{run_dir / MASKS_FILE} cannot be read: {format_reason(error)}; restore "
            "it, or delete it to compare the sites' code and train from step 0 again, "
            "which `serve --give-up` has to accept"
        ) from error
    return masks


def mark_masked(run_dir: Path, is_masked: bool) -> None:
    """Records whether the run's current scheme uses masked sums."""
    if (masks := read_masks(run_dir)).is_masked != is_masked:
        masks.is_masked = is_masked
        masks.write(run_dir)
