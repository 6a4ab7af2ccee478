"""Gradients near the largest number: codecs give a finite mean, as without one."""

import jax
import numpy as np
import pytest

from diamond.compiler.exchange.contract import ExchangeContext
from diamond.compiler.exchange.registry import make_compressor
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import TensorSpec
from diamond.dsl.vocabulary import (
    Cast,
    Dgc,
    Int4,
    Int8,
    NoCompression,
    Qsgd,
    RandomK,
    Sign,
    Ternary,
    TopK,
)
from tests.compiler.exchange.members import over_members

SHAPE = (32, 64)
FORMS = (
    NoCompression(),
    Cast(),
    Int8(),
    Int4(),
    Qsgd(bits=8, bucket=4),
    Sign(),
    Ternary(clip=0.0),
    Ternary(),
    TopK(density=1.0),
    RandomK(density=1.0),
    Dgc(density=1.0),
)


@pytest.mark.each_value
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("form", FORMS, ids=str)
def test_a_codec_gives_the_mean_of_the_largest_gradients(form, size) -> None:
    def mean(wire: Wire, leaf: jax.Array) -> jax.Array:
        site = ExchangeContext(wire, (TensorSpec("w", SHAPE, "float32"),))
        compressor = make_compressor(form, site)
        return compressor.mean([leaf], compressor.init([leaf]), wire, 0)[0][0]

    for value in (1e38, -3e38):
        values = np.full((size, *SHAPE), value, np.float32)
        found = np.asarray(over_members(mean, values))
        if form == Ternary():  # of equal values the deviation is 0, and so is the scale
            assert np.isfinite(found).all()
        else:
            np.testing.assert_allclose(found, value, rtol=0.05)
