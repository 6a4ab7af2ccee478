"""Products in tiles against one product for each choice, however uneven the router."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.kernels.grouped_matmul import tiles as expert_tiles
from diamond.compiler.kernels.grouped_matmul.ragged import sort_without_padding
from diamond.compiler.program.estimation.model_flops import count_model_flops

NUM_EXPERTS = 5


@pytest.fixture(params=["cpu", "gpu", "ragged"])
def device(request, monkeypatch):
    """Has these small kernels take the loops that a device takes for large ones."""
    monkeypatch.setattr(
        expert_tiles, "is_traced_for_cpu", lambda: request.param == "cpu"
    )
    monkeypatch.setattr(expert_tiles, "MAX_NARROW_SIDE", 0)
    monkeypatch.setattr(expert_tiles, "_MAX_COPIED_VALUES", 60)  # Five kernels.
    if request.param == "ragged":
        monkeypatch.setattr(expert_tiles, "sort_into_tiles", sort_without_padding)


def draw(num_tokens):
    """Returns inputs of which expert 0 gets every token, and expert 2 none."""
    random = np.random.default_rng(0)
    others = random.choice([1, 3, 4], num_tokens, p=[0.8, 0.15, 0.05])
    choices = np.stack([others, 0 * others], axis=1)
    shapes = (num_tokens, 3), (NUM_EXPERTS, 3, 4), (NUM_EXPERTS, 4), (num_tokens, 2)
    return [random.standard_normal(shape, np.float32) for shape in shapes], choices


def in_tiles(arrays, choices, transposed=False):
    x, kernels, biases, weights = arrays
    tiles = expert_tiles.sort_into_tiles(choices, NUM_EXPERTS)
    kernels = kernels.mT if transposed else kernels
    rows = tiles.multiply(tiles.dispatch(x), kernels, transposed=transposed)
    return jnp.sin(
        tiles.combine((rows + tiles.select(biases)) * tiles.slots.spread(weights))
    ).sum()


def one_by_one(arrays, choices):
    x, kernels, biases, weights = arrays
    rows = jnp.einsum("tm,tkmn->tkn", x, kernels[choices]) + biases[choices]
    return jnp.sin(jnp.einsum("tk,tkn->tn", weights, rows)).sum()


@pytest.mark.fast_cases("cpu-99-False", "gpu-99-True", "ragged-99-True")
@pytest.mark.parametrize("transposed", [False, True])
@pytest.mark.parametrize("num_tokens", [1, 7, 99, 400])
def test_values_and_gradients(device, num_tokens, transposed):
    arrays, choices = draw(num_tokens)

    @jax.jit
    def both(arrays):
        found = jax.value_and_grad(in_tiles)(arrays, choices, transposed)
        return found, jax.value_and_grad(one_by_one)(arrays, choices)

    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, 1e-4, 1e-4), *both(arrays)
    )


@given(st.lists(st.integers(0, 3000), min_size=1, max_size=200).filter(any))
def test_the_tiles_hold_any_loads_with_a_quarter_of_padding(loads):
    count, size = expert_tiles.measure_tiles(sum(loads), len(loads))
    assert sum(-(-load // size) for load in loads) <= count
    assert count * size <= 1.25 * sum(loads)


@pytest.mark.parametrize("device", ["gpu"], indirect=True)
@pytest.mark.parametrize(("load", "per_expert"), [(256, 1), (1024, 2), (16384, 8)])
def test_an_accelerator_copies_few_kernels(device, load, per_expert, monkeypatch):
    monkeypatch.setattr(expert_tiles, "_MAX_COPIED_VALUES", 2**27)  # One turn.
    traced = jax.make_jaxpr(in_tiles)(*draw(NUM_EXPERTS * load // 2))
    gathers = [x for x in iter_equations(traced.jaxpr) if x.primitive.name == "gather"]
    shapes = [x.outvars[0].aval.shape for x in gathers]
    assert [x[0] for x in shapes if x[1:] == (3, 4)] == [NUM_EXPERTS * per_expert]


@given(st.lists(st.integers(2, 3000), min_size=1, max_size=200), st.booleans())
def test_primary_tiles_hold_any_loads_in_at_most_twice_the_rows(loads, is_one_chosen):
    loads = [sum(loads)] + [0] * (len(loads) - 1) if is_one_chosen else loads
    count, size = expert_tiles.measure_tiles(sum(loads), len(loads), has_primaries=True)
    assert sum(max(1, -(-load // size)) for load in loads) <= count
    assert count * size <= 2 * sum(loads)


def test_padding_is_no_work_that_the_model_needs(device):
    arrays, choices = draw(99)
    is_trained = [False, True, False, False]
    flops = count_model_flops(lambda a, _: in_tiles(a, choices), arrays, {}, is_trained)
    # The kernels' products count, and so do their gradients.
    assert flops == pytest.approx(2 * (2 * 198 * 3 * 4), abs=3)


@pytest.mark.slow
def test_each_example_can_have_its_own_gradient(device):
    arrays, choices = draw(99)
    both = np.stack([choices, 4 - choices])
    found, expected = (
        jax.jit(jax.vmap(jax.grad(function), (None, 0)))(arrays, both)
        for function in (in_tiles, one_by_one)
    )
    for a, b in zip(found, expected, strict=True):
        np.testing.assert_allclose(a, b, 1e-4, 1e-4)
