"""Keeps Python's cyclic garbage collector out of tracing.

Tracing a deep model creates millions of objects that all stay alive, and the collector
would scan them, and every imported module, again and again. The CLI uses this
module before it loads JAX, so it imports only the standard library.
"""

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def pause_collector() -> Iterator[None]:
    """Disables the collector within a block or a decorated function.

    Example:
        >>> with pause_collector():
        ...     gc.isenabled()
        False
        >>> gc.isenabled()
        True
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
