"""Keeps the garbage collector away from modules, which live as long as the command.

Searching them, during imports and again at exit, takes a third of a run's start.
"""

import atexit
import contextlib
import gc
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def freeze_imports() -> Iterator[None]:
    """Collects nothing during a block of imports, nor later among what they made."""
    num_modules, was_enabled = len(sys.modules), gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > num_modules:
            gc.freeze()
        if was_enabled:
            gc.enable()


def collect_at_exit() -> None:
    """Lets Python finalize all objects, such as files that a user's code left open."""
    atexit.register(gc.unfreeze)
