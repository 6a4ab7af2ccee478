"""How a run that began in a directory of format 1 or 2 prepares a table for sums.

Its parameters belong to that preparation: levels sort as text, rows without a category
are the reference, means ignore weights, and `inputs = []` takes all columns.
"""

import contextlib
import contextvars
from collections.abc import Iterator
from dataclasses import replace
from typing import TypeVar

from diamond.dsl.vocabulary.arguments import Unlisted
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.regime import find_regime
from diamond.dsl.vocabulary.roles import list_cohort_settings

T = TypeVar("T")
# In `inputs.json`, where it outlasts the checkpoints of format 2.
MARKER = {"format": 2}
_IS_ACTIVE = contextvars.ContextVar("format_2", default=False)


@contextlib.contextmanager
def activate(is_older: bool = True) -> Iterator[None]:
    """Turns these rules on for the data that this thread opens, if `is_older`."""
    token = _IS_ACTIVE.set(is_older or _IS_ACTIVE.get())
    try:
        yield
    finally:
        _IS_ACTIVE.reset(token)


def is_active() -> bool:
    """Returns whether this thread opens such a run."""
    return _IS_ACTIVE.get()


def applies_to(config: object) -> bool:
    """Returns whether these rules apply. A setting that they lack ends them."""
    is_plain = isinstance(config, Table) and not list_cohort_settings(config)
    return is_plain and _IS_ACTIVE.get()


def unset_empty_inputs(config: T, model: object) -> T:
    """Keeps the old meaning of `inputs = []`, which gradient descent also has."""
    is_old = applies_to(config) or find_regime(model).has_gradients
    if is_old and isinstance(config, Table) and config.inputs == ():
        return replace(config, inputs=Unlisted())
    return config
