"""The messages between a site and its coordinator, around those of the rounds.

    site sends      coordinator replies
    HELLO           SCHEME: its text, and digests of plugins, model files and tokenizer
    FETCH           FILE, with a piece of an imported model that the site lacks
    SCAN            GATHERED, with every site's statistics or classes (for own files)
    ROSTER          GATHERED, with every site's keys (this and the next three for masks)
    SEALS           GATHERED, with the sites' common key, sealed for each
    MOMENTS         GATHERED, with the total of the tables' masked moments
    KEYS            nothing; it precedes each READY, and the first "train" has all
    SUMMARY         GATHERED, with every site's counts and shapes
    READY           instructions, as in `actors/rounds/protocol.py`, or first a LAP
                    with the MEANS of each round that the site missed (`mean_log.py`)
    "end"           FINISH, with the result
    SEND_MODEL      MODEL or DECLINE, to a site that lacks the result's checkpoint
    HAS_MODEL       BYE, or SEND_MODEL if the coordinator lacks it
    MODEL, DECLINE  BYE

A site that connects again goes from HELLO to READY. FINISH may come at any time after
READY, and a site may end with FAIL at any time.
"""

import hashlib
import math
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.legality.finding import LegalityError
from diamond.runtime.failures import (
    DataError,
    InvalidSchemeError,
    RunError,
    RunInterruptedError,
    SetupError,
)
from diamond.runtime.federation.network.errors import clean_text

HELLO, SCHEME = "hello", "scheme"
SCAN, SUMMARY, GATHERED = "scan", "summary", "gathered"
ROSTER, SEALS, MOMENTS, KEYS = "roster", "seals", "moments", "keys"
FETCH, FILE = "fetch", "file"
SUMS = "sums"
LAP, MEANS = "lap", "means"
HAS_MODEL, SEND_MODEL = OFFERS = "has model", "send model"
MODEL, DECLINE = "model", "decline"
FINISH, BYE, FAIL = "finish", "bye", "fail"
LEAVE = "leave"  # A site asks that all save and pause after this round. See `leaving`.


class PolicyError(SetupError):
    """The coordinator has asked for something that the site did not agree to."""


class DeclinedError(SetupError):
    """A site has seen what would leave it, and has not agreed."""


class QuotaError(RunError):
    """A message would exceed the bytes that a policy allows, and was not sent."""


# All that the coordinator learns of an error, whose text may quote a row.
FAILURES: dict[str, tuple[Any, str]] = {
    "data": (DataError, "could not read its data, or may not use it"),
    "scheme": (
        (InvalidSchemeError, SchemeError, LegalityError),
        "cannot train this scheme, or may not",
    ),
    "policy": (PolicyError, "was asked for more than its policy allows"),
    "consent": (DeclinedError, "has seen the scheme, and not agreed to it yet"),
    "quota": (QuotaError, "has sent all that its policy allows"),
    "setup": (SetupError, "could not be set up"),
    "stop": ((RunInterruptedError, KeyboardInterrupt), "was stopped"),
    "other": (BaseException, "failed"),
}


def classify_failure(error: BaseException) -> str:
    """Returns the first key of `FAILURES` that applies."""
    return next(key for key, (cls, _) in FAILURES.items() if isinstance(error, cls))


def describe_silence(patience: float) -> str:
    """Returns why a site is dropped that is connected, but hangs."""
    return f"has not answered for {patience:g} s (see --patience of `serve`)"


def read_version() -> str:
    """Returns Diamond's version, which must be equal at all sites."""
    return metadata.version("diamondc")


def digest_plugins(plugin_files: Sequence[str]) -> dict[str, str]:
    """Returns the SHA-256 of each plugin by file name."""
    # A checkout on Windows changes the line ends, but not the code.
    return {
        path.name: hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).hexdigest()
        for path in map(Path, plugin_files)
    }


def check_plugins(theirs: Mapping[str, Any], own: Mapping[str, str]) -> None:
    """Raises `SetupError` unless a site has just the coordinator's plugins."""
    for name in sorted(theirs.keys() | own.keys()):
        if theirs.get(name) != own.get(name):
            raise SetupError(_describe_plugin(clean_text(name), theirs, own))


def _describe_plugin(
    name: str, theirs: Mapping[str, Any], own: Mapping[str, str]
) -> str:
    if name not in own:
        return (
            f"the scheme needs the plugin `{name}`, and no code is sent: get the file "
            "from its author, read it, and pass it with --plugin"
        )
    if name not in theirs:
        return f"the coordinator has no plugin `{name}`: omit it, or serve with it too"
    return f"`{name}` differs from the coordinator's file: use the same one"


def is_count(value: Any, limit: int = 2**53) -> bool:
    """Returns whether a JSON value is an integer from 0 to `limit`."""
    return type(value) is int and 0 <= value <= limit


def is_finite(value: Any) -> bool:
    """Returns whether a JSON value is a finite number."""
    return is_count(value) or (type(value) is float and math.isfinite(value))
