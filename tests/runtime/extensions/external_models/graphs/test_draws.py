"""The rows that draw random numbers have the distributions of PyTorch's."""

import functools

import jax
import numpy as np
import pytest
from scipy import stats

from diamond.runtime.extensions.external_models.graphs.operators.table import (
    OPERATORS,
    find_row,
)
from tests.runtime.extensions.external_models.graphs import aten
from tests.runtime.extensions.external_models.graphs.aten import (
    make_draw,
    split_arguments,
    supply,
)

ONES = np.ones((4, 5000), np.float32)
INT = np.dtype("int64")
DRAWS = {
    "native_dropout": (ONES, 0.75, True),
    "rand": (ONES.shape,),
    "randn": (ONES.shape,),
    "rand_like": (ONES,),
    "randn_like": (ONES,),
    "randint": (5, ONES.shape, INT),
    "randint.low": (-2, 5, ONES.shape, INT),
    "randint_like": (ONES, 5),
    "randint_like.low_dtype": (ONES, 2, 5),
    "randperm": (20000, INT),
    "bernoulli": (ONES / 4,),
    "bernoulli.p": (ONES, 0.8),
    "bernoulli.Tensor": (ONES, ONES[0] / 3),
    "uniform": (ONES, -2.0, 3.0),
    "exponential": (ONES, 3.0),
    "normal.Tensor_float": (ONES, 2.0),
    "normal.float_Tensor": (3.0, ONES / 2),
    "normal.Tensor_Tensor": (ONES, 3 * ONES[0]),
    "normal.float_float": (2.0, 3.0, ONES.shape),
    "normal_functional": (ONES, 2.0, 3.0),
}


def test_no_row_is_left_out():
    files = {k: getattr(x, "func", x).__module__ for k, x in OPERATORS.items()}
    rows = {name for name, file in files.items() if file.endswith("draws")}
    assert rows == {name.partition(".")[0] for name in DRAWS}


@pytest.mark.slow
@pytest.mark.parametrize("name", DRAWS)
def test_a_draw_has_the_distribution_of_pytorchs(name):
    aten.import_torch().manual_seed(0)
    operator, call = aten.find_operator(name), split_arguments(name, DRAWS[name])
    args, named = jax.tree.map(aten.to_torch, call)
    call[1].update(dict.fromkeys(named, int))
    got = jax.jit(lambda: supply(name)(**aten.bind(operator, *call)))()
    for ours, theirs in zip(
        *map(jax.tree.leaves, (got, operator(*args, **named))), strict=True
    ):
        assert jax.typeof(ours) == jax.typeof(theirs.numpy())
        a, b = (np.asarray(x).astype(float).ravel() for x in (ours, theirs.numpy()))
        assert stats.ks_2samp(a, b).statistic < 0.02
        for lag in (1, 5000):
            assert abs(np.corrcoef(a[lag:], a[:-lag])[0, 1]) < 0.04


@pytest.mark.slow
def test_dropout_does_not_depend_on_how_the_batch_is_split():
    drop = functools.partial(find_row("native_dropout"), p=0.5, train=True)
    whole, _ = drop(ONES, draw=make_draw(0, 4))
    np.testing.assert_array_equal(drop(ONES[3:], draw=make_draw(3, 1))[0], whole[3:])
    np.testing.assert_array_equal(drop(ONES, train=False, draw=None)[0], ONES)
