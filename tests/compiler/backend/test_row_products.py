"""A weight's gradient is rewritten as a plain product, with the same result."""

import re

import jax
import numpy as np
import pytest

from diamond.compiler.backend import compat
from diamond.compiler.backend.row_products import find_faster_product


def make_operands(*shapes, dtype="float32"):
    draw = np.random.default_rng(0).integers
    return [draw(-3, 4, shape).astype(dtype) for shape in shapes]


@pytest.mark.parametrize(
    ("shapes", "summed", "batched"),
    [
        ([(1024, 32), (1024, 48)], (0,), ()),
        ([(8, 128, 3, 16), (8, 128, 35)], (0, 1), ()),
        ([(2, 1024, 35), (2, 1024, 40)], (1,), (0,)),
        ([(2, 320, 64), (2, 320, 256)], (1,), (0,)),
    ],
)
def test_the_product_is_that_of_dot_general(shapes, summed, batched):
    operands, numbers = make_operands(*shapes), ((summed, summed), (batched, batched))
    product = jax.jit(find_faster_product(operands, numbers))(*operands)
    np.testing.assert_array_equal(product, jax.lax.dot_general(*operands, numbers))


@pytest.mark.parametrize(
    ("shapes", "summed", "dtype"),
    [
        ([(256, 256), (256, 256)], ((1,), (0,)), "float32"),
        ([(16, 16, 256), (16, 16, 256)], ((0, 1), (1, 0)), "float32"),
        ([(64, 64), (64, 64)], ((0,), (0,)), "float32"),
        ([(256, 256), (256, 256)], ((0,), (0,)), "float16"),
    ],
)
def test_other_products_stay_as_they_are(shapes, summed, dtype):
    operands = make_operands(*shapes, dtype=dtype)
    assert find_faster_product(operands, (summed, ((), ()))) is None


@pytest.mark.parametrize(("width", "is_rewritten"), [(1536, False), (2048, True)])
def test_avx512_needs_help_only_with_rows_of_whole_pages(width, is_rewritten):
    operands, numbers = (
        make_operands((128, 384), (128, width)),
        (((0,), (0,)), ((), ())),
    )
    assert find_faster_product(operands, numbers)
    assert bool(find_faster_product(operands, numbers, has_avx512=True)) == is_rewritten


def test_a_product_keeps_the_algorithm_that_its_model_asks_for():
    def multiply(x, dy):
        numbers = ((0,), (0,)), ((), ())
        return jax.lax.dot_general(x, dy, numbers, precision="F16_F16_F16")

    # In fp16, each of these values is rounded to 1.
    x = np.full((256, 256), 1 + 2**-12, np.float32)
    mesh = compat.make_mesh((1,), ("chip",), jax.devices()[:1])
    compiled = compat.compile_traced(jax.jit(multiply).trace(x, x), mesh)
    np.testing.assert_array_equal(compiled(x, x), jax.jit(multiply)(x, x))


def test_only_diamond_s_own_programs_are_rewritten():
    def list_summed(compiled):
        return re.findall(r"lhs_contracting_dims=\{(\d)\}", compiled.as_text())

    def multiply(x, dy):
        return jax.lax.dot_general(x, dy, (((0,), (0,)), ((), ())))

    mesh = compat.make_mesh((1,), ("chip",), jax.devices()[:1])
    traced = jax.jit(multiply).trace(*make_operands((256, 256), (256, 512)))
    # A JAX whose own product is fast gets no rewriting.
    expected = ["1"] if compat.HAS_SLOW_ROW_PRODUCTS else ["0"]
    assert list_summed(compat.compile_traced(traced, mesh)) == expected
    assert list_summed(traced.lower().compile()) == ["0"]
