"""Coordinates the key exchange and column statistics that start secure aggregation.

In a *question*, each site sends a value, and all get the same answer. Such a run has
three such questions of its own. For `ROSTER`, the coordinator passes the sites' public
keys on as they are. For `SEALS`, site 0 sends the key by which all sites verify totals,
encrypted for each site, and the others send zeros. For `MOMENTS`, each site sends the
masked counts, sums and sums of squares by which a table's columns are scaled. The
values of the last two are 32-bit words in hex digits, and the answer is their sum.
`DescribingLink` in `site.py` is the site's side.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from diamond.runtime.actors.messages import Array
from diamond.runtime.extensions.tables.scans import to_scan
from diamond.runtime.extensions.tables.sites.moments import list_rough
from diamond.runtime.federation.messages.expectations import Expected
from diamond.runtime.federation.messages.protocol import (
    MOMENTS,
    ROSTER,
    SCAN,
    SEALS,
    Keys,
)
from diamond.runtime.federation.replicas.masks.keys import SEAL_WORDS, is_offer
from diamond.runtime.federation.replicas.masks.numbers import NUM_LIMBS
from diamond.runtime.federation.replicas.masks.tags import TAG_LIMBS
from diamond.runtime.federation.state.changes import RestartError

QUESTIONS = ROSTER, SEALS, MOMENTS
EXPECT_KEYS = Expected(Keys.kind, {"offer": is_offer})


def parse_words(text: Any, size: int) -> Array:
    """Reads `uint32[size]` from hex digits, or raises `ValueError`."""
    if type(text) is not str or len(text) != 8 * size or text.strip("0123456789abcdef"):
        raise ValueError("sent a malformed sum")
    return np.frombuffer(bytes.fromhex(text), "<u4")


def check_value(
    kind: str, value: Any, answers: Mapping[str, Any], has_table: bool, port: int
) -> None:
    """Raises `ValueError` for a site's value that cannot be used.

    Raises:
        RestartError: If a site returns with a new key after the keys were handed out,
            but before the moments were summed. The other sites' masks for its former
            key would never cancel.
    """
    if kind == ROSTER and not is_offer(value):
        raise ValueError("sent malformed keys")
    if kind == ROSTER and ROSTER in answers and MOMENTS not in answers:
        raise RestartError("a site has come back before the first masked sum", port)
    if kind == SEALS:
        parse_words(value, len(answers[ROSTER]) * SEAL_WORDS)
    if kind == MOMENTS and MOMENTS not in answers:
        has_scans = has_table and SCAN in answers
        num_sums = (
            1 + 3 * len(to_scan(answers[SCAN][0]).stats.counts) if has_scans else 0
        )
        num_sums += 3 * len(list_rough(answers[SCAN])) if has_scans else 0
        parse_words(value, num_sums * NUM_LIMBS + TAG_LIMBS)


def answer(kind: str, values: Sequence[Any]) -> list[Any]:
    """Returns the answer to one of `QUESTIONS`, given the value of each site."""
    if kind == ROSTER:
        return list(values)
    words = [np.frombuffer(bytes.fromhex(text), "<u4") for text in values]
    return [np.sum(words, axis=0, dtype="<u4").tobytes().hex()]
