"""Models whose blocks are no list named `blocks`, in the forms that users write."""

import jax
import jax.numpy as jnp
from flax import linen, nnx

from tests.helpers.own_blocks import Block, entropies
from tests.helpers.shards import TOKENS, VOCAB

DEPTH = 4


class Listed(nnx.Module):
    """Has a nested list, learned positions, a mask, a last norm and a tied head."""

    def __init__(self, rngs, block=Block, **settings):
        self.table = nnx.Embed(VOCAB, 8, rngs=rngs)
        self.positions = nnx.Param(jax.random.normal(rngs.params(), (TOKENS, 8)))
        self.body = nnx.Sequential(*(block(rngs, **settings) for _ in range(DEPTH)))
        self.norm = nnx.RMSNorm(8, rngs=rngs)

    def __call__(self, tokens):
        """Returns logits."""
        mask = jnp.tril(tokens[:, :, None] >= tokens[:, None]) / 4
        x = self.run(self.table(tokens) + self.positions[...], mask)
        return self.table.attend(self.norm(x))

    def run(self, x, mask):
        """Applies the blocks, each with a gain of its own."""
        for index, block in enumerate(self.body.layers):
            x = block(x, mask, gain=0.5**index)
        return x


class Named(Listed):
    """Has a dict of blocks, whose order is not that of their names."""

    names = ("first", "second", "third", "fourth")

    def __init__(self, rngs):
        super().__init__(rngs)
        self.body = nnx.Dict({name: Block(rngs, dropout=0.2) for name in self.names})

    def run(self, x, mask):
        """Applies the blocks."""
        for name in self.names:
            x = self.body[name](x, mask)
        return x


class Spread(Listed):
    """Has the layers of a block in two lists, of which one has a further layer."""

    def __init__(self, rngs):
        super().__init__(rngs)
        self.body = nnx.List([nnx.Linear(8, 8, rngs=rngs) for _ in range(DEPTH)])
        self.norms = nnx.List([nnx.LayerNorm(8, rngs=rngs) for _ in range(DEPTH + 1)])

    def run(self, x, mask):
        """Applies the blocks."""
        for linear, norm in zip(self.body, self.norms, strict=False):
            x = x + jnp.tanh(linear(norm(x)))
        return self.norms[-1](x)


def in_sequence(rngs):
    """Returns one list with the embedding, layers, their activations and the head."""
    hidden = (x for _ in range(DEPTH) for x in (nnx.Linear(8, 8, rngs=rngs), nnx.gelu))
    embed, head = nnx.Embed(VOCAB, 8, rngs=rngs), nnx.Linear(8, VOCAB, rngs=rngs)
    return nnx.Sequential(embed, *hidden, head)


class Scanned(Listed):
    """Stacks its blocks and their dropout keys, under the name that Diamond uses."""

    def __init__(self, rngs, **settings):
        super().__init__(rngs)
        make = nnx.vmap(lambda rngs: Block(rngs, dropout=0.2, **settings))
        self.body, self.blocks = None, nnx.split_rngs(splits=DEPTH)(make)(rngs)

    def run(self, x, mask):
        """Applies the blocks."""
        scan = nnx.scan(in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
        return scan(lambda x, block: block(x, mask))(x, self.blocks)


class _Layer(linen.Module):
    deterministic: bool

    @linen.compact
    def __call__(self, x, _=None):
        h = linen.Dense(8)(linen.gelu(linen.Dense(12)(linen.LayerNorm()(x))))
        return x + linen.Dropout(0.2, deterministic=self.deterministic)(h), None


class _Body(linen.Module):
    scan_dim: int | None
    deterministic: bool
    has_remat: bool

    @linen.compact
    def __call__(self, tokens):
        x = linen.Embed(VOCAB, 8)(tokens)
        if self.scan_dim is None:
            layer = linen.remat(_Layer) if self.has_remat else _Layer
            for _ in range(DEPTH):
                x, _ = layer(self.deterministic)(x)
        else:
            x, _ = linen.scan(
                linen.remat(_Layer),
                variable_axes={"params": self.scan_dim},
                split_rngs={"params": True, "dropout": True},
                length=DEPTH,
            )(self.deterministic, name="layers")(x, None)
        return linen.Dense(VOCAB)(x)


class _Outer(linen.Module):
    scan_dim: int | None
    has_remat: bool
    deterministic: bool = False

    @linen.compact
    def __call__(self, tokens):
        return _Body(self.scan_dim, self.deterministic, self.has_remat)(tokens)


def in_linen(rngs, scan_dim=None, has_remat=False):
    """Returns a model with Linen's own names, such as `_Body_0/_Layer_1`."""
    model = nnx.bridge.ToNNX(_Outer(scan_dim, has_remat), rngs=rngs)
    return model.lazy_init(jnp.zeros((1, TOKENS), jnp.uint8))


def make_stacks(rngs, depth=DEPTH, width=8):
    """Returns a dict with stacked arrays beside others."""
    shapes = {"table": (VOCAB, width), "kernels": (depth, width, width)}
    shapes |= {"biases": (depth, width), "gains": (depth,)}
    return {k: jax.random.normal(rngs.params(), x) / 3 for k, x in shapes.items()}


def scan_stacks(model, batch):
    """Is the loss of `make_stacks`, for one example at a time and inside a `jit`."""

    def block(x, weights):
        kernel, bias, gain = weights
        return x + gain * jnp.tanh(x @ kernel + bias), None

    @jax.jit
    def apply(tokens):
        stacks = model["kernels"], model["biases"], model["gains"]
        return jax.lax.scan(block, model["table"][tokens], stacks)[0] @ model["table"].T

    return entropies(jax.vmap(apply)(batch["x"]), batch["y"]).mean()
