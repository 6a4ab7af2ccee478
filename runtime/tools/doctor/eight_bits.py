"""Times a linear layer with products in eight bits, and compares it with one in bf16.

The time includes the scaling and the rounding, and whatever kernel XLA chooses. It
thus shows whether `train.products` pays on a device, which a data sheet cannot.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.kernels.quantized_matmul.linear import (
    EightBitKernel,
    apply_kernel,
)
from diamond.runtime.assembly.estimates.probes import time_probes
from diamond.runtime.base.processes import Peers
from diamond.runtime.tools.doctor.report import Result

# For normal operands, the rounding alone gives relative errors of half as much.
TOLERANCES = {"int8": 0.025, "fp8": 0.075}


@functools.partial(jax.jit, static_argnums=0)
def _run_layer(products: str, x: jax.Array, kernel: jax.Array, dy: jax.Array) -> Any:
    """Returns the output of a linear layer, and both of its gradients."""

    def multiply(x: jax.Array, kernel: jax.Array) -> jax.Array:
        form = kernel if products == "none" else EightBitKernel(kernel, products)
        return apply_kernel(jnp.matmul, x, form)

    y, pull_back = jax.vjp(multiply, x, kernel)
    return y, *pull_back(dy)


def _measure_error(expected: jax.Array, actual: jax.Array) -> float:
    wide = expected.astype(jnp.float32)
    return float(jnp.linalg.norm(actual - wide) / jnp.linalg.norm(wide))


def check_products(products: str, peers: Peers) -> Result:
    """Runs both passes of a square layer in a format, on one device of each process."""
    size = 256 if jax.default_backend() == "cpu" else 8192
    operands = [
        jax.random.normal(jax.random.key(seed), (size, size), jnp.bfloat16)
        for seed in range(3)
    ]
    probes = [functools.partial(_run_layer, x, *operands) for x in ("none", products)]
    errors = [*map(_measure_error, *(probe() for probe in probes))]
    error, tolerance = float(np.max(errors)), TOLERANCES[products]
    (wide_seconds, seconds), _ = time_probes(probes, duration=0.5)
    # The slowest device sets the pace of a mesh.
    ratio = max(peers.all_gather(seconds / wide_seconds))
    detail = f"a layer takes {ratio:.2f} of its time in bf16"
    detail += ", so leave `products` off here" * (ratio >= 1)
    detail += f"; error {error:.1e}, tolerance {tolerance:g}"
    # An error of NaN fails this comparison.
    verdict = "passed" if error <= tolerance else "wrong"
    return Result(
        verdict, detail, {"ratio": ratio, "error": error, "tolerance": tolerance}
    )
