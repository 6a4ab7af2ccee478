"""A model with blocks and losses as users write them, and a comparison of programs."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import diamond
from diamond.compiler.program.build import build_program
from diamond.dsl.vocabulary import Call
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from tests.helpers.shards import VOCAB, Tokens, tokens_at

# Unlike Adam, it shows a gradient that is wrong by a factor.
SGD = Call("sgd", (("learning_rate", 0.1), ("momentum", 0.5)))


class Block(nnx.Module):
    """Mixes tokens by a mask, and has a list of layers."""

    def __init__(self, rngs, dropout=0.0, norm=nnx.RMSNorm):
        self.norm = norm(8, rngs=rngs)
        self.layers = nnx.List([nnx.Linear(8, 8, rngs=rngs) for _ in range(2)])
        self.drop = nnx.Dropout(dropout, rngs=rngs) if dropout else None

    def __call__(self, x, mask=None, *, gain=1.0):
        """Maps `[examples, tokens, 8]` to the same shape."""
        h = self.layers[1](jnp.tanh(self.layers[0](self.norm(x))))
        h = h if mask is None else mask.astype(h.dtype) @ h
        return x + gain * (self.drop(h) if self.drop else h)


class Deep(nnx.Module):
    """Has a final norm and an unused layer beside `embed`, `blocks` and `head`."""

    def __init__(self, rngs, tied=False, block=Block, **settings):
        self.embed = nnx.Embed(VOCAB, 8, rngs=rngs)
        self.blocks = nnx.List([block(rngs, **settings) for _ in range(3)])
        self.norm, self.unused = (nnx.RMSNorm(8, rngs=rngs) for _ in range(2))
        self.head = None if tied else nnx.Sequential(nnx.Linear(8, VOCAB, rngs=rngs))

    def __call__(self, tokens, scale=1.0):
        """Returns logits."""
        mask = jnp.tril(tokens[:, :, None] >= tokens[:, None]) / 4
        x = self.norm(self.run(scale * self.embed(tokens), mask))
        return self.embed.attend(x) if self.head is None else self.head(x)

    def run(self, x, mask):
        """Applies the blocks."""
        for block in self.blocks:
            x = block(x, mask, gain=0.5)
        return x


def entropies(logits, targets):
    """Returns the loss of each token."""
    return optax.softmax_cross_entropy(logits, jax.nn.one_hot(targets, VOCAB))


def plain(model, batch):
    """Equals the built-in loss."""
    return entropies(model(batch["x"]), batch["y"]).mean()


def shifted(model, batch):
    """Reads across tokens, has a weight, and logs a mean."""
    targets = batch["x"][:, 1:]
    losses, counts = entropies(model(batch["x"])[:, :-1], targets), targets > 5
    rest = diamond.Mean(jnp.sum(losses * ~counts), jnp.sum(~counts))
    return diamond.Mean(jnp.sum(losses * counts), jnp.sum(counts)), {"rest": rest}


def twice(model, batch):
    """Calls the model on two inputs."""
    return plain(model, batch) + 0.1 * jnp.mean(model(batch["y"]) ** 2)


def decayed(model, batch):
    """Reads all parameters."""
    params = jax.tree.leaves(nnx.state(model, nnx.Param))
    return plain(model, batch) + 0.01 * sum(jnp.sum(x**2) for x in params)


def make_own_task(scheme, **parts):
    """Returns the task of a scheme with parts from Python."""
    return UserParts(**parts).make_task(
        scheme, Tokens(), Tokens().example_shapes(), None
    )


def compile_own(scheme, **parts):
    """Returns its program."""
    task = make_own_task(scheme, **parts)
    return build_program(scheme, task, Tokens().example_shapes())


def train_briefly(engine):
    """Returns two steps' losses, the evaluation after them and the weights."""
    state, losses = engine.init(jax.random.key(0)), []
    for step in range(2):
        state, metrics = engine.step(state, tokens_at(step))
        losses.append(np.mean(metrics["loss"]))
    weights = engine.params(state)
    if isinstance(engine, ReferenceEngine):
        weights = engine.task.export(weights)
    return losses, engine.evaluate(state, tokens_at(9)), jax.tree.leaves(weights)


def assert_close(ours, theirs):
    """Holds two trees against each other."""
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, 0, 1e-10), ours, theirs)
