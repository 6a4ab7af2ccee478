"""Keeps what JAX has traced and compiled for later tests, within bounds."""

import functools
import gc
import threading
from pathlib import Path

import jax
import numpy as np
from jax._src import xla_bridge
from jax._src.interpreters import mlir

MAX_EXECUTABLES = 2500
# Linux allows a process 65,530 mappings of memory; compiled code takes many of them.
MAX_MAPPINGS = 15_000
MAPPINGS = Path("/proc/self/maps")
# The hook is private to JAX, so it is used only on the version it was checked on.
SHARES_EQUATIONS = jax.__version__ == "0.10.2"

# Primitives whose StableHLO follows from their parameters and operands' shapes and
# dtypes, and refers to nothing else in its module. No collective is among them.
_SELF_CONTAINED = """
    abs add add_any and bitcast_convert_type broadcast_in_dim clamp concatenate
    convert_element_type cos div dynamic_slice dynamic_update_slice eq erf_inv exp floor
    ge gt iota is_finite le log lt max min mul ne neg not or pad pow reduce_and
    reduce_max reduce_min reduce_or reduce_sum rem reshape round rsqrt select_n
    shift_left shift_right_logical sign sin slice split sqrt square squeeze sub tanh
    transpose xor
"""
SELF_CONTAINED = frozenset(_SELF_CONTAINED.split())

_make_context = mlir.make_ir_context
_lower_equation = getattr(mlir, "_cached_lowering_miss", None)
lowered_equations: dict[tuple, object] = {}


@functools.lru_cache(maxsize=8)
def _get_context(thread: int) -> mlir.ir.Context:
    return _make_context()


def _adds_constraints(mesh: jax.sharding.AbstractMesh) -> bool:
    return not (mesh.empty or mesh.are_all_axes_manual or mesh.are_all_axes_auto)


def _lower_equation_once(module, equation, module_key, operands, /, **params):
    types = tuple((x.shape, x.dtype) for x in operands if hasattr(x, "dtype"))
    if (
        equation.primitive.name not in SELF_CONTAINED
        # With symbolic shapes, every equation takes the dims as extra operands.
        or module.shape_poly_state.dim_vars
        # PRNG keys, and arrays on some meshes, are lowered with their shardings.
        or not all(isinstance(dtype, np.dtype) for _, dtype in types)
        or _adds_constraints(equation.outvars[0].aval.sharding.mesh)
    ):
        return _lower_equation(module, equation, module_key, operands, **params)
    target = module.context, module_key.platforms
    key = target, equation.primitive, types, module_key.params
    if key not in lowered_equations:
        lowered = _lower_equation(module, equation, module_key, operands, **params)
        lowered_equations[key] = lowered
    module.lowering_cache[module_key] = lowered_equations[key]
    return lowered_equations[key]


def share_lowering() -> None:
    """Lets programs share work that JAX repeats for each one that it lowers.

    JAX makes an MLIR context per program and loads all dialects into it. It also lowers
    each distinct equation once per program. For the thousands of small, similar
    programs of the tests, these two are most of the cost of lowering. The StableHLO is
    unchanged (`tests/test_shared_lowering.py`), and subprocesses use JAX as it is.
    """
    mlir.make_ir_context = lambda: _get_context(threading.get_ident())
    if SHARES_EQUATIONS:
        mlir._cached_lowering_miss = _lower_equation_once


def forget_if_many() -> None:
    """Clears JAX's caches if they hold too many executables."""
    if not xla_bridge.backends_are_initialized():
        return
    if _are_many(len(jax.devices()[0].client.live_executables())):
        jax.clear_caches()
        lowered_equations.clear()
        _get_context.cache_clear()
        gc.collect()


@functools.lru_cache(maxsize=1)  # most tests compile nothing
def _are_many(num_executables: int) -> bool:
    num_mappings = MAPPINGS.read_bytes().count(b"\n") if MAPPINGS.exists() else 0
    return num_executables > MAX_EXECUTABLES or num_mappings > MAX_MAPPINGS
