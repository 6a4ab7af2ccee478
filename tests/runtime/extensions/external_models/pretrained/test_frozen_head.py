"""A frozen head on a CPU computes no logits for the tokens that the loss ignores."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.kernels.cross_entropy.factored import FrozenLogits
from diamond.runtime.core.models.transformer import TransformerModule
from diamond.runtime.core.tasks.losses import make_example_losses
from diamond.runtime.core.tasks.objective import make_objective


@pytest.mark.parametrize("vocab_dim", [0, 1])
def test_losses_and_gradients_are_those_of_all_logits(vocab_dim) -> None:
    rng = np.random.default_rng(0)
    x = rng.standard_normal((3, 47, 5), np.float32)
    kernel = rng.standard_normal((11, 5), np.float32)
    config = diamond.CrossEntropy(ignore=-100, smoothing=0.1, z_loss=0.1)
    losses = make_example_losses(config, 11, None)

    def differentiate(head):
        return jax.jit(jax.value_and_grad(lambda x, y: losses(head(x), y)[0].sum()))

    stored = jnp.asarray(kernel.T if vocab_dim else kernel)
    skipping = differentiate(lambda x: FrozenLogits(x, stored, vocab_dim))
    plain = differentiate(lambda x: x @ kernel.T)
    for count in (0, 1, 64, 65, 128, 129, 141):
        y = np.where(rng.permutation(141) < count, rng.integers(11, size=141), -100)
        batch = x, y.reshape(3, 47)
        for found, expected in zip(skipping(*batch), plain(*batch), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-5)


def test_a_head_that_may_learn_has_all_its_logits() -> None:
    config = diamond.Transformer(layers=1, width=8, heads=2)

    def skips(adapter=None, **settings):
        train = diamond.Train(adapt=diamond.Lora(base="nf4"), **settings)
        results = []

        def apply():
            module = TransformerModule(config, 11)
            module.head.adapter = nnx.data(adapter)
            objective = make_objective(train, None)
            results.append(objective.apply_head(module, jnp.ones((1, 4, 8))))

        jax.eval_shape(apply)
        return isinstance(results[0], FrozenLogits)

    assert skips()
    assert not skips(adapter=lambda x: 0)
    assert not skips(groups=(diamond.Group(paths=("head/*",)),))
