"""Migrates `privacy.json` and a policy's budget, without changing what is spent.

Format 1 lacks `Ledger.budgets`, and all fields of a `Booking` after `drawn`. Their
defaults describe it rightly: its runs protect rows, and sent no noisy metrics. Format 2
lacks the digest of the data of a site that sends such metrics, which its checkpoints
have.
"""

from collections.abc import Mapping
from typing import Any

UNLISTED_FILES = (
    "what diamondc 0.3.0 stored of this run: each data file's name and digest in its "
    "checkpoints, and the sampled rows of large files in `blocks/`; also any "
    "pretrained weights, and any choice by `keep` or `stop`"
)
# Only that release stored an exception that begins with these words.
_MARK = "digests in the run directory"


def list_outside(promise: Mapping[str, Any]) -> list[Any]:
    """Returns a stored promise's exceptions, with those that release 0.3.0 omitted."""
    outside = promise.get("outside")
    lines = outside if isinstance(outside, list) else []
    is_marked = any(str(line).startswith(_MARK) for line in lines)
    return [UNLISTED_FILES, *lines] if is_marked else lines
