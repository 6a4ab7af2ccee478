"""The work of a device, counted in jaxprs and in whole steps."""

from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

from diamond.compiler.kernels.attention.blockwise import blockwise_attention
from diamond.compiler.parallelism.layers.block_loop import make_feed
from diamond.compiler.plan import Work
from diamond.compiler.plan.text import format_plan
from diamond.compiler.program.estimation.count_work import count_work
from diamond.compiler.program.estimation.estimates import add_work
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from tests.helpers.plans import parse_plan

SQUARE = jax.ShapeDtypeStruct((4, 4), "float32")
MODEL = """
model transformer { layers = 2; width = 16; heads = 2; context = 8 }
data text { batch = 8 }
mesh { host = 2 }
"""


def count(function, *shapes, **options):
    return count_work(jax.make_jaxpr(function)(*shapes).jaxpr, **options)


def plan_step(block="replicas over host { }", *overrides):
    scheme, _ = load_text(MODEL + block, overrides=overrides)
    session = open_session(scheme, Path(), engine=None)
    return add_work(session.plan, session.task, session.data.example_shapes())


def test_operations_fall_into_their_classes():
    work = count(lambda a: jnp.tanh(a.T @ a).reshape(16).sum(), SQUARE)
    assert work == Work(128, 3 * 64, other_bytes=64 + 4, elements=16, kernels=2)


def test_a_loop_counts_each_iteration_and_what_it_slices():
    stack = jax.ShapeDtypeStruct((5, 4, 4), "float32")
    work = count(lambda *a: jax.lax.scan(lambda x, w: (x @ w, None), *a), SQUARE, stack)
    assert work == Work(5 * 128, 5 * 192, other_bytes=5 * 64, kernels=5)


def test_a_loop_adds_rows_to_its_sum_in_place():
    def add_rows(total, rows):
        return jax.lax.fori_loop(0, 5, lambda i, x: x.at[i].add(rows), total)

    total = jax.ShapeDtypeStruct((101, 4, 4), "float32")
    assert count(add_rows, total, SQUARE).other_bytes == 5 * 3 * 64


def test_a_block_gets_its_frozen_weights_without_a_further_pass():
    kernel = jax.ShapeDtypeStruct((257, 129), "float32")

    def load(*blocks):
        return make_feed(blocks).load(jnp.int32(1), [blocks[0]])

    assert count(load, kernel, kernel).other_bytes == 0


@pytest.mark.parametrize(("is_on_cpu", "flops"), [(True, 128), (False, 256)])
def test_only_the_platforms_own_code_counts(is_on_cpu, flops):
    def choose(a):
        return jax.lax.platform_dependent(
            a, cpu=lambda a: a @ a, default=lambda a: a @ a @ a
        )

    assert count(choose, SQUARE, is_on_cpu=is_on_cpu).product_flops == flops


def test_the_tiles_of_long_attention_are_counted_apart():
    q = jax.ShapeDtypeStruct((1, 4096, 1, 8), "float32")
    gradient = jax.grad(lambda q: blockwise_attention(q, q, q, None, None).sum())
    work = count(gradient, q)
    assert work.tile_bytes > 4096**2 * 4 > work.product_bytes + work.other_bytes


@pytest.mark.slow
def test_a_step_has_the_devices_share_and_what_is_computed_again():
    plan = plan_step()
    assert parse_plan(format_plan(plan)) == plan

    def count_ratio(*arguments):
        return plan_step(*arguments).work.product_flops / plan.work.product_flops

    assert count_ratio("parallelism { tensor over host }") == 1
    assert 1.1 < count_ratio("replicas over host { }", "train.remat=block") < 4 / 3
    assert count_ratio("replicas over host { }", "train.optimizer=muon(lr = 0.1)") > 1.1
    # A stage has half of the layers for twice the examples, and repeats their forward.
    assert 1.1 < count_ratio("parallelism { pipeline over host }") < 4 / 3
