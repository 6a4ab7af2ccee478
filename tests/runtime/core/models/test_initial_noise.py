"""Initial weights keep the values that a seed gives them, at any number of arrays."""

import jax
import numpy as np
import pytest

from diamond.compiler.step.task import KEEPS_PART
from diamond.runtime.core.models import initial_noise
from diamond.runtime.core.models.initial_noise import (
    sample_normal,
    sample_normal_by_keys,
)

SHAPES = [(40, 3), (7,), (40, 3), (2, 5, 4)]


def test_each_adapter_has_the_sample_of_its_own_key():
    key = jax.random.key(3)

    def sample_alone():
        keys = jax.random.split(key, len(SHAPES))
        return [jax.random.normal(keys[i], shape) for i, shape in enumerate(SHAPES)]

    found = jax.jit(lambda: sample_normal_by_keys(key, SHAPES))()
    for x, expected in zip(found, jax.jit(sample_alone)(), strict=True):
        np.testing.assert_allclose(x, expected, rtol=1e-6)


def test_a_large_model_is_sampled_without_one_long_vector(monkeypatch):
    monkeypatch.setattr(initial_noise, "MAX_VECTOR_SIZE", 100)
    sample = jax.jit(lambda: sample_normal(jax.random.key(0), SHAPES))
    assert "tensor<287x" not in sample.lower().as_text()
    arrays = sample()
    assert [x.shape for x in arrays] == SHAPES
    values = np.concatenate([np.ravel(x) for x in arrays])
    assert len(set(values.tolist())) == 287
    assert abs(values.mean()) < 0.2
    assert abs(values.std() - 1) < 0.15


@pytest.mark.parametrize("limit", ["MAX_VECTOR_SIZE", "MAX_DISCARDED"])
def test_a_stage_samples_only_what_it_keeps_and_gets_the_same_values(
    limit, monkeypatch
):
    monkeypatch.setattr(initial_noise, limit, 100)
    shapes, key = [(50, 20)] * 30, jax.random.key(0)

    def compile_last(keeps_part):
        with KEEPS_PART(keeps_part):
            sample = jax.jit(lambda key: sample_normal(key, shapes)[-1])
            return sample.lower(key).compile()

    whole, alone = compile_last(False), compile_last(True)
    np.testing.assert_array_equal(alone(key), whole(key))
    sizes = [x.memory_analysis().temp_size_in_bytes for x in (alone, whole)]
    assert sizes[0] < 30 * 50 * 20 * 4 <= sizes[1]


def test_offsets_continue_beyond_32_bits():
    key = jax.random.key(0)
    across = initial_noise._sample_at(key, 2**32 - 2, (4,))
    beyond, first = (initial_noise._sample_at(key, n, (4,)) for n in (2**32, 0))
    np.testing.assert_array_equal(across[2:], beyond[:2])
    assert not np.isin(beyond, first).any()
