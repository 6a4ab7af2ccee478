"""Keeps the kernels that XLA has chosen by timing them on a GPU.

XLA times each distinct product and fusion, which takes longer than all the rest of a
compilation. A changed step has mostly the same ones, and so need not time them again.

XLA can keep its choices in a folder, but processes that write to one folder at once can
lose each other's temporary files, which fails their compilations. So each compilation
gets a folder of its own, and the choices are kept as one archive in a store.
"""

import contextlib
import io
import os
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

import jax

FOLDER_OPTION = "xla_gpu_per_fusion_autotune_cache_dir"
# Each compilation unpacks all choices, so only the latest are kept. A step has dozens.
MAX_CHOICES = 1024


class Store(Protocol):
    """Keeps bytes under a key, and may lose them at any time."""

    def get(self, key: str) -> bytes | None:
        """Returns what was put, or None."""

    def put(self, key: str, value: bytes) -> None:
        """Replaces an entry as a whole."""


_store: Store | None = None


def keep_autotuning_in(store: Store | None) -> None:
    """Has `reuse_autotuning` use a store from now on, or none."""
    global _store
    _store = store


@contextlib.contextmanager
def reuse_autotuning(device: jax.Device | None) -> Iterator[dict[str, Any]]:
    """Yields XLA's options for a compilation in the block, and keeps its choices.

    `device` is the GPU that it is for, or None for any other compilation.
    """
    if _store is None or device is None:
        yield {}
        return
    # Under the flag for deterministic kernels, no choice may come from a timing.
    setup = jax.__version__, device.client.platform_version, os.environ.get("XLA_FLAGS")
    key = f"autotuning for {device.device_kind} with {setup}"
    with tempfile.TemporaryDirectory(prefix="diamondc-") as name:
        folder, known = Path(name), _unpack(_store.get(key))
        for path, choice in known.items():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_bytes(choice)
        yield {FOLDER_OPTION: name}
        paths = [str(x.relative_to(folder)) for x in folder.rglob("*") if x.is_file()]
        if new := {x: (folder / x).read_bytes() for x in paths if x not in known}:
            # Another process may have added choices meanwhile.
            _store.put(key, _pack(_unpack(_store.get(key)) | new))


def _unpack(archive: bytes | None) -> dict[str, bytes]:
    """Returns the files of an archive, or none if it is missing or damaged."""
    try:
        with zipfile.ZipFile(io.BytesIO(archive or b"")) as files:
            return {name: files.read(name) for name in files.namelist()}
    except Exception:  # Each kind of damage has an exception of its own.
        return {}


def _pack(choices: dict[str, bytes]) -> bytes:
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as files:
        for name in list(choices)[-MAX_CHOICES:]:
            files.writestr(name, choices[name])
    return archive.getvalue()
