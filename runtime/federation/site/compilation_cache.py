"""Keeps a site's compiled steps, so that a restarted site need not compile again.

The other sites may be waiting for it, and compiling can take minutes. The steps may
hold constants from the site's data, so they do not go into the cache that other
commands share (`storage/program_cache.py`). They get a folder for this run, which is
deleted when the run ends. If it never ends well, a later `join` deletes the folder once
it is stale.
"""

import contextlib
import hashlib
import shutil
from collections.abc import Iterator
from pathlib import Path

from diamond.runtime.base.storage.caches import inventory, marks
from diamond.runtime.base.storage.files import find_cache_directory
from diamond.runtime.base.storage.program_cache import allow_cache, keep_programs_in
from diamond.runtime.base.system.notes import NoteFn


@contextlib.contextmanager
def keep_compiled(run_dir: Path, note: NoteFn) -> Iterator[None]:
    """Keeps compiled programs, and removes them if the block ends without error.

    If the user has already set JAX's cache directory, that cache is used and never
    removed.
    """
    allow_cache(None)
    # The entries are machine code, which JAX would execute. They are not kept in the
    # run directory, because that may have been copied from somebody who is not trusted.
    name = hashlib.sha256(bytes(run_dir.resolve())).hexdigest()[:16]
    folder = find_cache_directory() / "compiled" / name
    cache = keep_programs_in(folder, note)
    if cache is not None:
        marks.mark_in_use(folder)
        with contextlib.suppress(OSError):  # Tidying up is not worth a failed start.
            entries = inventory.list_entries(find_cache_directory(), ["compiled"])
            inventory.delete_entries(entry for entry in entries if entry.is_stale)
    yield
    if cache is not None:
        shutil.rmtree(folder, ignore_errors=True)
