"""Keeps a site's compiled steps, so that a restarted site need not compile again."""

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
    # The entries are machine code, which must not come from a run directory.
    name = hashlib.sha256(bytes(run_dir.resolve())).hexdigest()[:16]
    folder = find_cache_directory() / "compiled" / name
    if not folder.is_absolute():  # A service may have no home.
        return None
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError:
        return None
    return folder
