"""The three matrix products of a dense layer: a step's against PyTorch's.

    python -m benchmarks.step_time.products    # needs torch

They take most of a transformer's step, and so bound the ratios of `against_pytorch`.
Both sides run in turns on one core, and ratios are of processor time.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from benchmarks.common.interleave import summarize
from diamond.compiler.backend.compat import make_mesh
from diamond.compiler.kernels.compiling import compile_traced
from diamond.runtime.devices import keep_memory

# The tokens, inputs and outputs of the widest layers in `against_pytorch`.
LAYERS = ((512, 256, 1024), (1024, 384, 1536))
NUM_PAIRS = 21


def differentiate(x: jax.Array, kernel: jax.Array, dy: jax.Array) -> Any:
    """Returns a layer's output and both gradients."""
    y, pull_back = jax.vjp(jax.numpy.matmul, x, kernel)
    return y, *pull_back(dy)


def time_call(function: Callable[[], Any]) -> float:
    """Returns the processor seconds of a call."""
    start = time.process_time()
    jax.block_until_ready(function())
    return time.process_time() - start


def measure(tokens: int, inputs: int, outputs: int) -> None:
    """Prints the ratio for one layer."""
    import torch

    torch.set_num_threads(1)
    shapes = (tokens, inputs), (inputs, outputs), (tokens, outputs)
    values = [np.random.default_rng(0).standard_normal(shape, "f") for shape in shapes]
    arrays, (x, kernel, dy) = jax.device_put(values), map(torch.tensor, values)
    mesh = make_mesh((1,), ("chip",), jax.devices()[:1])
    traced = jax.jit(differentiate).trace(*arrays)
    compiled = compile_traced(traced, mesh, has_all_replicas=True)
    pairs = [
        (
            time_call(lambda: compiled(*arrays)),
            time_call(lambda: (x @ kernel, dy @ kernel.T, x.T @ dy)),
        )
        for _ in range(NUM_PAIRS + 2)
    ]
    ratio = summarize(pairs[2:])  # The first two turns do not count.
    print(
        f"{tokens} tokens, {inputs} x {outputs}: "
        f"{ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f})"
    )


def main() -> None:
    """Measures each layer."""
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    keep_memory()
    for layer in LAYERS:
        measure(*layer)


if __name__ == "__main__":
    main()
