"""Keeps a site's compiled steps, so that a restarted site need not compile again.

The other sites may be waiting for it, and compiling can take minutes. The steps go into
JAX's persistent cache, in a folder of the user's that belongs to this run.
"""

import contextlib
import hashlib
import shutil
import warnings
from collections.abc import Iterator
from pathlib import Path

import jax
from jax.experimental.compilation_cache import compilation_cache

from diamond.runtime.storage.files import find_cache_directory


@contextlib.contextmanager
def keep_compiled(run_dir: Path) -> Iterator[None]:
    """Turns JAX's persistent cache on, and removes it if the block ends without error.

    A cache that the user has chosen is left alone.
    """
    chosen = jax.config.values["jax_compilation_cache_dir"]
    if chosen or not (folder := _make_folder(run_dir)):
        yield
        return
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    compilation_cache.set_cache_dir(str(folder))
    # A kill or a full disk can cut an entry short. JAX then compiles that step again.
    warnings.filterwarnings("ignore", "Error (reading|writing) persistent compilation")
    yield
    shutil.rmtree(folder, ignore_errors=True)


def _make_folder(run_dir: Path) -> Path | None:
    """Creates the cache's folder for a run, or returns None if that is impossible."""
    # The entries are machine code. They must not lie in a run directory, which may have
    # come from somebody else.
    name = hashlib.sha256(bytes(run_dir.resolve())).hexdigest()[:16]
    folder = find_cache_directory() / "compiled" / name
    if not folder.is_absolute():  # The account of a service may have no home directory.
        return None
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError:
        return None
    return folder
