"""A CPU differentiates through a large head in bf16 without a copy of it in fp32."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.kernels import precision


def compute_loss(x, kernel, dims):
    return jax.nn.logsumexp(precision.fp32_einsum(f"bte,{dims}->btv", x, kernel))


@pytest.mark.parametrize("dims", ["ev", "ve"])
def test_the_head_is_not_widened(dims):
    x = jax.ShapeDtypeStruct((1, 32, 4096), jnp.bfloat16)
    kernel = x.update(shape=[{"e": 4096, "v": 128256}[dim] for dim in dims])

    def count_bytes(function):
        lowered = jax.jit(lambda *x: function(*x, dims)).lower(x, kernel)
        return lowered.compile().memory_analysis().temp_size_in_bytes

    # Where XLA has no product of bf16 for the processor, both passes must widen.
    assert count_bytes(jax.grad(compute_loss)) < count_bytes(compute_loss) + kernel.size


@pytest.mark.parametrize("dims", ["ev", "ve"])
def test_the_gradients_are_those_of_a_small_head(dims, monkeypatch):
    rng = np.random.default_rng(0)
    x, kernel = (rng.normal(size=s).astype(jnp.bfloat16) for s in [(2, 3, 7), (7, 7)])
    results = []
    for limit in (kernel.size, 0):
        monkeypatch.setattr(precision, "MAX_WIDENED_VALUES", limit)
        gradient = jax.grad(lambda *x: compute_loss(*x, dims))
        results.append(np.asarray(jax.jit(gradient)(x, kernel), np.float32))
    np.testing.assert_allclose(*results, rtol=2**-7)
