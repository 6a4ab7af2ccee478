"""Activations whose tokens are predicted from similar ones of the same message."""

import functools

import jax
import numpy as np
import pytest

from diamond.compiler.parallelism.stages.messages import decode_message, encode_message
from diamond.dsl.vocabulary import Rotated
from diamond.runtime.core.reference.pipeline import round_trip

CODEC = Rotated(bits=3, predict=True)


@jax.jit
def send(x):
    message = encode_message(CODEC, x, is_gradient=False)
    return decode_message(CODEC, message, x, is_gradient=False)


def make_rows(length, width):
    """Returns three rows of a few recurring words, with a sink and a row of padding."""
    rng = np.random.default_rng(0)
    words = rng.normal(size=(9, width))
    x = words[rng.integers(9, size=(3, length))]
    x += 0.3 * rng.normal(size=x.shape)
    x[0, 0] *= 1e3
    x[1] = words[0]
    return x


@pytest.mark.parametrize("length", [91, 1, 16])
@pytest.mark.parametrize("width", [21, 576])
@pytest.mark.fast_cases("21-91")
def test_activations_decode_as_in_the_reference(length, width):
    x = make_rows(length, width)
    only_padding = np.broadcast_to(x[1], x.shape)
    with jax.enable_x64(True):
        for values in (x, only_padding, 0 * x):
            expected = round_trip(CODEC, values, is_gradient=False)
            np.testing.assert_allclose(send(values), expected, rtol=0, atol=1e-11)
        for value in (np.nan, np.inf):
            x[2, 0, 7] = value
            assert np.all(np.isnan(send(x)))


def test_similar_tokens_save_a_bit_and_independent_ones_lose_little():
    def measure_error(codec, x):
        return np.sum((round_trip(codec, x, is_gradient=False) - x) ** 2)

    similar = make_rows(length=200, width=96)[2]
    assert measure_error(CODEC, similar) < 1.2 * measure_error(Rotated(bits=4), similar)
    noise = np.random.default_rng(0).normal(size=similar.shape)
    assert measure_error(CODEC, noise) < 1.05 * measure_error(Rotated(bits=3), noise)


def test_the_size_follows_from_the_shape_and_gradients_are_not_predicted():
    def count_bytes(is_gradient):
        encode = functools.partial(encode_message, CODEC, is_gradient=is_gradient)
        x = jax.ShapeDtypeStruct((1, 2048, 8192), "bfloat16")
        return jax.eval_shape(encode, x).size

    assert count_bytes(is_gradient=False) == 2048 * (3072 + 9) + 6 * 8192
    assert count_bytes(is_gradient=True) == 2048 * (3072 + 1) + 8192
