"""Makes Diamond meet a JAX that lacks one of its private names."""

import re

from diamond.compiler.backend.compat.private import PRIVATE_NAMES


def list_names(*fallbacks):
    """Returns the private names that have one of these fallbacks."""
    return [name for name, row in PRIVATE_NAMES.items() if row.fallback in fallbacks]


def lose_name(monkeypatch, name):
    """Has a row ask for a name that JAX lacks, since JAX still needs the real one."""
    other = re.sub(r"(\w+)(\)?)$", r"\1_gone\2", name)
    monkeypatch.setitem(PRIVATE_NAMES, name, PRIVATE_NAMES[name]._replace(name=other))
