"""Gradients with bits by token: who gets the bits, and what the reference says."""

import functools

import jax
import numpy as np
import pytest

from diamond.compiler.parallelism.stages.messages import decode_message, encode_message
from diamond.dsl.vocabulary import Rotated
from diamond.runtime.core.reference.pipeline import round_trip


@functools.partial(jax.jit, static_argnums=0)
def send(codec, gradient, x):
    message = encode_message(codec, gradient, is_gradient=True, activations=x)
    return decode_message(codec, message, gradient, is_gradient=True)


def make_rows(width=48):
    """Returns the gradients and activations of three rows, of which one is padding."""
    rng = np.random.default_rng(0)
    gradient, x = rng.normal(size=(2, 3, 35, width))
    gradient *= 1e-6 * np.exp(rng.normal(0, 1.5, (3, 35, 1)))
    gradient[1] = 0
    # The first token is an attention sink.
    x[0, 0] *= 1e4
    gradient[0, 0] = 1e-8 * rng.normal(size=width)
    return gradient, x


def measure_error(decoded, exact):
    return np.sum((np.asarray(decoded) - exact) ** 2) / np.sum(exact**2)


@pytest.mark.parametrize("bits", [1.5, 0.001, 3, 8])
@pytest.mark.parametrize("width", [13, 1, 576])
@pytest.mark.fast_cases("13-1.5")
def test_a_gradient_decodes_as_in_the_reference(bits, width):
    codec = Rotated(gradient_bits=bits)
    gradient, x = make_rows(width)
    x[2, 3] = 0
    equal_tokens = np.broadcast_to(gradient[0, 1], x.shape), np.ones_like(x)
    with jax.enable_x64(True):
        for values, own in (gradient, x), (0 * gradient, x), equal_tokens:
            expected = round_trip(codec, values, is_gradient=True, activations=own)
            assert np.any(expected) == np.any(values)
            np.testing.assert_allclose(send(codec, values, own), expected, 0, 1e-17)


def test_bits_go_to_large_gradients_and_to_sinks_but_not_to_padding():
    gradient, x = (each.astype(np.float32) for each in make_rows())
    decoded = send(Rotated(gradient_bits=1), gradient, x)
    uniform = round_trip(Rotated(bits=3), gradient, is_gradient=True)
    assert measure_error(decoded, gradient) < measure_error(uniform, gradient)
    assert measure_error(decoded[0, 0], gradient[0, 0]) < 0.01
    assert not np.any(decoded[1])
    # Without its huge activations, the sink's gradient is too small to be sent.
    assert not np.any(send(Rotated(gradient_bits=1), gradient, np.ones_like(x))[0, 0])


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_divergence_stays_visible(value):
    gradient, x = (each.astype(np.float32) for each in make_rows())
    gradient[2, 5, 7] = x[2, 5, 7] = value
    assert np.all(np.isnan(send(Rotated(gradient_bits=1), gradient, x)))


def test_eight_bits_by_token_equal_eight_for_all():
    gradient, x = make_rows()
    send_back = functools.partial(round_trip, is_gradient=True, activations=x)
    by_token = send_back(Rotated(gradient_bits=8), gradient)
    np.testing.assert_array_equal(by_token, send_back(Rotated(bits=8), gradient))


def test_the_size_follows_from_the_shape():
    x = jax.ShapeDtypeStruct((1, 2048, 8192), "bfloat16")
    codec = Rotated(gradient_bits=0.5)
    encode = functools.partial(encode_message, codec, is_gradient=True)
    assert jax.eval_shape(encode, x, activations=x).size == 2048 * (512 + 2) + 8192
