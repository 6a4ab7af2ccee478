"""Keeps what JAX has traced and compiled for later tests, within bounds."""

import functools
import gc
import threading
from pathlib import Path

import jax
from jax._src import xla_bridge
from jax._src.interpreters import mlir

MAX_EXECUTABLES = 2500
# Linux allows a process 65,530 mappings of memory; compiled code takes many of them.
MAX_MAPPINGS = 15_000
MAPPINGS = Path("/proc/self/maps")

_make_context = mlir.make_ir_context


@functools.lru_cache(maxsize=8)
def _context_of(thread: int) -> mlir.ir.Context:
    return _make_context()


def share_mlir_context() -> None:
    """Lowers all programs of a thread in one context of MLIR.

    JAX makes one for each program and loads all dialects into it, which for a small
    program takes longer than lowering it. Commands that tests start do so still.
    """
    mlir.make_ir_context = lambda: _context_of(threading.get_ident())


def forget_if_many() -> None:
    """Clears JAX's caches if they hold too many executables."""
    if not xla_bridge.backends_are_initialized():
        return
    if _are_many(len(jax.devices()[0].client.live_executables())):
        jax.clear_caches()
        _context_of.cache_clear()
        gc.collect()


@functools.lru_cache(maxsize=1)  # most tests compile nothing
def _are_many(num_executables: int) -> bool:
    num_mappings = MAPPINGS.read_bytes().count(b"\n") if MAPPINGS.exists() else 0
    return num_executables > MAX_EXECUTABLES or num_mappings > MAX_MAPPINGS
