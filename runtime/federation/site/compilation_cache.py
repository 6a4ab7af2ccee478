"""Keeps a site's compiled steps, so that a restarted site need not compile again.

The other sites may be waiting for it, and compiling can take minutes. The steps go into
JAX's persistent cache, in a folder for this run within the user's cache directory.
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

    If the user has already set JAX's cache directory, that cache is used and never
    removed.
    """
    chosen = jax.config.values["jax_compilation_cache_dir"]
    if chosen or not (folder := _make_folder(run_dir)):
        yield
        return
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    compilation_cache.set_cache_dir(str(folder))
    # A kill or a full disk can cut an entry short. JAX then compiles that step again,
    # so its warning is hidden.
    warnings.filterwarnings("ignore", "Error (reading|writing) persistent compilation")
    yield
    shutil.rmtree(folder, ignore_errors=True)


def _make_folder(run_dir: Path) -> Path | None:
    """Creates the cache's folder for a run, or returns None if that is impossible."""
    # The entries are machine code, which JAX would execute. They are not kept in the
    # run directory, because that may have been copied from somebody who is not trusted.
    name = hashlib.sha256(bytes(run_dir.resolve())).hexdigest()[:16]
    folder = find_cache_directory() / "compiled" / name
    # A service's account may have no home directory. The path is then relative, and no
    # cache is kept.
    if not folder.is_absolute():
        return None
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError:
        return None
    return folder
