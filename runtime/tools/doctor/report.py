"""Holds the results of the doctor's checks, and keeps secrets out of them.

The report is meant for a public bug tracker. It therefore lists only a fixed choice of
environment variables, and all text that Diamond has not written itself, such as a
library's error message, passes through `redact`.
"""

import contextlib
import getpass
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# If the processes disagree on a check, the later verdict counts. A crash comes last,
# since it explains why the other processes hang.
VERDICTS = ("passed", "skipped", "hung", "wrong", "crashed")
_SECRET_NAME = re.compile("TOKEN|KEY|SECRET|PASS|CREDENTIAL|AUTH", re.IGNORECASE)
# A variable's value is hidden from this length on. Shorter ones are mostly ordinary
# words and numbers, unless the variable's name suggests a secret.
_MIN_VALUE_CHARS, _MIN_SECRET_CHARS = 16, 4
_PATTERNS = {
    # A variable's value may be the start of a host's name or of a path.
    "<hidden>": r"<hidden>(\.\w|/)[^\s'\"`,;:()]*",
    "<url>": r"\w+://\S+",
    "<path>": r"(?<![\w>])~?/[^\s'\"`,;:()]+",
    # The forms are IPv4, IPv6 that is shortened by `::`, and IPv6 in full.
    "<address>": r"\b\d{1,3}(\.\d{1,3}){3}\b|(?<![\w:])[\da-f:]*::[\da-f:]+\b"
    r"|\b([\da-f]{1,4}:){7}[\da-f]{1,4}\b",
}


@dataclass(frozen=True, slots=True)
class Result:
    """What one check has found.

    Attributes:
        verdict: One of `VERDICTS`.
        detail: A line for the reader, such as the reason for skipping the check.
        figures: What the check has measured, as JSON data.
    """

    verdict: str
    detail: str
    figures: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Report:
    """All that `diamondc doctor` prints.

    Attributes:
        environment: The versions of libraries and the values of variables, by name.
        checks: The results by the name of their check, in the order of running.
        hardware: A `mesh` and a `hardware` block, or "" if no device was found.
    """

    environment: Mapping[str, str]
    checks: Mapping[str, Result]
    hardware: str

    @property
    def failures(self) -> list[str]:
        """The names of the checks that have neither passed nor been skipped."""
        return [name for name, x in self.checks.items() if x.verdict in VERDICTS[2:]]

    def has_skipped(self, name: str) -> bool:
        """Returns whether a check was skipped, for `collectives` over every axis."""
        parts = [x for key, x in self.checks.items() if key.split()[0] == name]
        return {part.verdict for part in parts} == {"skipped"}


def redact(text: str, hosts: Iterable[str], shown: Iterable[str] = ()) -> str:
    """Replaces secrets, names of users and hosts, paths and addresses in a text.

    Args:
        text: Any text, which may have several lines.
        hosts: The names of all hosts that take part.
        shown: The environment variables whose values may stay.

    Example:
        >>> redact("node7.lab.org (10.0.0.7) cannot read /data/x.npy", ["node7"])
        '<host> (<address>) cannot read <path>'
    """
    # The two directories are named because a pattern would stop at a space in them.
    literals = dict.fromkeys((os.path.expanduser("~"), str(Path.cwd())), "/path")  # noqa: PTH111
    for name in os.environ.keys() - set(shown):
        limit = _MIN_SECRET_CHARS if _SECRET_NAME.search(name) else _MIN_VALUE_CHARS
        # A message may quote only one line of a value, as of a private key.
        for line in os.environ[name].splitlines():
            if len(line) >= limit:
                literals[line] = "/path" if line.startswith("/") else "<hidden>"
    # The longest go first, or replacing a part of a value would expose its rest.
    for literal in sorted(literals.keys() - {"/"}, key=len, reverse=True):
        text = text.replace(literal, literals[literal])
    for placeholder, pattern in _PATTERNS.items():
        text = re.sub(pattern, placeholder, text)
    names = {host.partition(".")[0]: "<host>" for host in hosts if host}
    with contextlib.suppress(KeyError, OSError):  # A container's user may have no name.
        names[getpass.getuser()] = "<user>"
    for name in sorted(names, key=len, reverse=True):
        # A host's name may be followed by its domain.
        pattern = rf"(?<![a-z0-9<]){re.escape(name)}(?![a-z0-9])(\.[\w-]+)*"
        text = re.sub(pattern, names[name], text, flags=re.IGNORECASE)
    return text
