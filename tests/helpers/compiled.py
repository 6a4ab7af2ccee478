"""Keeps what JAX has traced and compiled for later tests, within bounds."""

import functools
import gc
from pathlib import Path

import jax
from jax._src import xla_bridge

MAX_EXECUTABLES = 2500
# Linux allows a process 65,530 mappings of memory; compiled code takes many of them.
MAX_MAPPINGS = 15_000
MAPPINGS = Path("/proc/self/maps")
# Listing the mappings is slow, so they are counted once for so many new executables.
COUNT_EVERY = 20


def forget_if_many() -> None:
    """Clears JAX's caches if they hold too many executables."""
    if not xla_bridge.backends_are_initialized():
        return
    num_executables = len(jax.devices()[0].client.live_executables())
    if _are_many(num_executables - num_executables % COUNT_EVERY):
        jax.clear_caches()
        gc.collect()


@functools.lru_cache(maxsize=1)  # most tests compile nothing
def _are_many(num_executables: int) -> bool:
    num_mappings = MAPPINGS.read_bytes().count(b"\n") if MAPPINGS.exists() else 0
    return num_executables > MAX_EXECUTABLES or num_mappings > MAX_MAPPINGS
