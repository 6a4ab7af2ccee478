"""Tries a kernel on a device before a program uses it.

A kernel depends on the versions of drivers and libraries, and on limits of the device
that no table here could list. So it first runs once on a local device, with the sizes
of its case, and must give what defines its operation.
"""

import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.kernels.operation import Case, Operation, Trial
from diamond.compiler.kernels.precision import widen_to_fp32

TRIAL_FAILS = "the fused kernel fails its trial"
# Relative to the norm of a result. Rounding to bf16 alone gives about 0.002.
MAX_TRIAL_ERROR = 0.04


class KernelCallError(Exception):
    """Diamond's own call of a kernel is at fault, and neither a driver nor a device."""


def draw_arrays(*shapes: tuple[int, ...]) -> list[jax.Array]:
    """Returns normal values in bf16 for a trial, the same at every call."""
    return [
        jax.random.normal(jax.random.key(seed), shape).astype(jnp.bfloat16)
        for seed, shape in enumerate(shapes)
    ]


@cache
def try_kernel(
    operation: Operation, kernel: Callable[..., Any], case: Case, device: jax.Device
) -> str:
    """Returns "" if a kernel runs and is right. Otherwise it warns, and returns why.

    Raises:
        KernelCallError: If the kernel cannot even be traced and lowered.
    """
    assert operation.make_trial is not None
    trial = operation.make_trial(kernel, case)
    try:
        # JAX keeps the current trace and mesh per thread, so a new one starts afresh.
        with ThreadPoolExecutor(1) as pool:
            error = pool.submit(_measure_error, operation, trial, device).result()
    except KernelCallError:
        raise
    except Exception as refusal:  # XLA, cuDNN and a lack of memory have several types.
        cause = _summarize(refusal)
    else:
        if error <= MAX_TRIAL_ERROR:
            return ""
        cause = f"its results are off by {error:.0%}"
    reason = f"{TRIAL_FAILS} on {device.device_kind}: {cause}"
    warnings.warn(
        f"using slower {operation.name}, since {reason}; set "
        f"{operation.portable_setting} to skip the trial",
        RuntimeWarning,
        stacklevel=1,
    )
    return reason


def _summarize(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__


def _measure_error(operation: Operation, trial: Trial, device: jax.Device) -> float:
    """Returns the largest relative error among a trial's results."""

    def compare(x: Any) -> jax.Array:
        pairs = jax.tree.map(widen_to_fp32, trial.compute(x))
        return jnp.stack(
            [jnp.linalg.norm(a - b) / jnp.linalg.norm(b) for a, b in pairs]
        )

    mesh, whole = Mesh([device], ("device",)), PartitionSpec()
    run = jax.jit(
        jax.shard_map(
            compare, mesh=mesh, in_specs=whole, out_specs=whole, check_vma=False
        )
    )
    try:
        # So far, neither the device nor its libraries are asked.
        run.lower(trial.inputs[0])
    except Exception as fault:
        raise KernelCallError(
            f"Diamond calls the fused kernel of {operation.name} wrongly for jax "
            f"{jax.__version__}; set {operation.portable_setting} to train without it: "
            f"{_summarize(fault)}"
        ) from fault
    return float(np.max([np.asarray(run(x)) for x in trial.inputs]))
