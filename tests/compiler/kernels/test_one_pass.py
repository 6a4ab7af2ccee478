"""The loss in one pass against the loss of the whole logits."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.kernels.cross_entropy.blockwise import Factors
from diamond.compiler.kernels.cross_entropy.factored import FactoredLogits
from diamond.compiler.kernels.cross_entropy.one_pass import score_in_one_pass
from diamond.dsl.vocabulary import CrossEntropy
from diamond.runtime.core.tasks.losses import (
    apply_example_weights,
    make_example_losses,
    reduce_losses,
)
from tests.helpers.lengths import blocks_of

WEIGHTED = CrossEntropy([1.0, 2.0, 0.5, 3.0], ignore=-1, smoothing=0.1, z_loss=0.01)


def make_score(config):
    def score(logits, batch):
        losses = make_example_losses(config)(logits, batch["y"])
        return reduce_losses(apply_example_weights(losses, batch))

    return score


@pytest.mark.parametrize(
    "config", [CrossEntropy(), WEIGHTED], ids=["plain", "weighted"]
)
def test_a_capped_head_with_an_adapter_has_the_same_gradients(config):
    rng, score = np.random.default_rng(0), make_score(config)
    arrays = [rng.normal(size=x) for x in [(2, 7, 5), (4, 5), (2, 7, 2), (4, 2)]]
    lowest = 0 if config.ignore is None else config.ignore
    batch = {"y": rng.integers(lowest, 4, (2, 7)), "w": np.array([0.5, 1.5])}

    def in_one_pass(x, kernel, low, up):
        logits = FactoredLogits(x, kernel, 0, added=[Factors(low, up)], cap=3.0)
        return score_in_one_pass(logits, score, batch)

    def whole(x, kernel, low, up):
        return score(3 * jnp.tanh((x @ kernel.T + low @ up.T) / 3), batch)

    def differentiate(function):
        # The logarithm makes the common factor differ from 1, and reads any weight.
        def loss(arrays):
            return jnp.log(sum(jax.tree.leaves(function(*arrays))))

        return jax.tree.leaves(
            jax.jit(lambda x: (loss(x), jax.value_and_grad(loss)(x)))(arrays)
        )

    with jax.enable_x64(True), blocks_of(3):
        for pair in zip(differentiate(in_one_pass), differentiate(whole), strict=True):
            np.testing.assert_allclose(*pair, rtol=0, atol=1e-12)


def test_a_target_out_of_range_gives_nan():
    def loss(x):
        logits = FactoredLogits(x, jnp.ones((2, 4)), 1)
        batch = {"y": jnp.array([[0, 1, 2, 4]])}
        return score_in_one_pass(logits, make_score(CrossEntropy()), batch)

    with blocks_of(3):
        assert np.isnan(jax.jit(jax.value_and_grad(loss))(jnp.ones((1, 4, 2)))[0])
