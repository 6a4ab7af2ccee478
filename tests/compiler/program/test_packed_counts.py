"""A base in few bits takes fewer bytes, and has as many parameters as ever."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.backend.compat import dce_jaxpr
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.plan import TEMPORARIES
from diamond.compiler.program.estimation.count_work import count_work
from diamond.compiler.program.estimation.estimates import (
    add_activation_memory,
    describe_device,
)
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session

PIPELINE = "mesh { stage = 2 }; parallelism { pipeline over stage }"


def open_tuning(precision, base="", layout=""):
    text = f"""
    model transformer {{ layers = 3; width = 24; heads = 3; context = 8 }}
    data text {{ batch = 4 }}
    train {{ precision = {precision}; adapt = lora(rank = 2{base}) }}
    {layout}
    """
    return open_session(load_text(text)[0], Path())


@pytest.mark.fast_cases("nf4")
@pytest.mark.parametrize("base", ["nf4", "int8", "bf16"])
def test_memory_counts_bytes_and_parameters_count_values(base):
    session = open_tuning("bf16", f", base = {base}")
    sizes = {item.name: item.bytes for item in session.plan.memory}
    assert sizes["parameters"] == count_bytes(session.task.abstract_params())
    assert session.plan.num_parameters == open_tuning("fp32").plan.num_parameters


@pytest.mark.slow
def test_stacked_blocks_count_their_values_without_the_padding():
    plan = open_tuning("bf16", ", base = nf4", PIPELINE).plan
    assert plan.num_parameters == open_tuning("fp32").plan.num_parameters


def test_a_frozen_head_gets_no_gradient():
    def count_products(argnums):
        def loss(x, kernel):
            targets = jnp.zeros((1, 4), int)
            return FactoredLogits(x, kernel, 1).reduce(targets).lse.sum()

        arguments = np.ones((1, 4, 3), np.float32), np.ones((3, 5), np.float32)
        jaxpr = jax.make_jaxpr(jax.grad(loss, argnums))(*arguments).jaxpr
        live, _ = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
        return count_work(live).product_flops

    assert count_products(0) / count_products((0, 1)) == 3 / 4


@pytest.mark.slow
@pytest.mark.parametrize("layers", [2, 16])
def test_the_estimate_has_no_copy_of_frozen_weights(layers):
    text = f"""
    model transformer {{
      layers = {layers}; width = 256; context = 2; vocabulary = 9999
    }}
    data text {{ batch = 1 }}
    train {{ precision = bf16; adapt = lora(rank = 1); remat = block; clip = 1.0 }}
    """
    session = open_session(load_text(text)[0], Path())
    arguments = session.plan, session.task, session.step_shapes
    device = describe_device("rtx4090")
    plan = add_activation_memory(*arguments, is_on_cpu=False, device=device)
    sizes = {item.name: item.bytes for item in plan.memory}
    # The embedding alone has more bytes, and so have three of the blocks.
    assert sizes[TEMPORARIES] < 2 * 256 * 9999
