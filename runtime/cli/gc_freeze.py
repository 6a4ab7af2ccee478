"""Shortens startup by exempting imported modules from garbage collection.

Importing JAX and its dependencies creates many objects that live until the process
exits. Python's cyclic collector scans them repeatedly during the imports and again at
shutdown, which took about a third of a run's startup time. The CLI therefore wraps its
large imports in `freeze_imports`, and all of a short command in `skip_collection`.
"""

import contextlib
import gc
import sys
from collections.abc import Iterator

from diamond.compiler.backend.collector import pause_collector


@contextlib.contextmanager
def freeze_imports() -> Iterator[None]:
    """Disables the collector in the block, then calls `gc.freeze`.

    Freezing exempts every object that exists at that point from future collections, so
    the block should contain only imports. Blocks may be nested.
    """
    num_modules = len(sys.modules)
    with pause_collector():
        try:
            yield
        finally:
            # If all imports were cached, freezing would only leak existing garbage.
            if len(sys.modules) > num_modules:
                gc.freeze()


@contextlib.contextmanager
def skip_collection() -> Iterator[None]:
    """Never collects what a block creates, so the process must exit after it.

    A mere pause would not do, since the collector would scan all new objects when it
    resumes, and again at shutdown.
    """
    with pause_collector():
        try:
            yield
        finally:
            gc.freeze()
