"""One small transformer in Linen, NNX, Equinox and a dict, each scanned and unrolled.

All begin with `WEIGHTS`. They differ in their names, in the order of their leaves, in
the dim of their stacks and in the layout of their matrices.
"""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

LAYERS, WIDTH, HEADS, HIDDEN, VOCABULARY = 3, 16, 2, 32, 24
SPLIT = HEADS, WIDTH // HEADS
_BY_HEAD = "query", "key", "value"
_random = np.random.default_rng(0)
_SHAPES = {
    **dict.fromkeys(("query", "key", "value", "out"), (WIDTH, WIDTH)),
    "up": (WIDTH, HIDDEN),
    "down": (HIDDEN, WIDTH),
    "bias": (HIDDEN,),
    "scale": (WIDTH,),
}


def _draw(*shape):
    return (_random.normal(size=shape) / 4).astype(np.float32)


WEIGHTS = {
    "embed": _draw(VOCABULARY, WIDTH),
    "head": _draw(WIDTH, VOCABULARY),
    "blocks": [{k: _draw(*x) for k, x in _SHAPES.items()} for _ in range(LAYERS)],
}
BATCHES = [{"x": _random.integers(VOCABULARY, size=(12, 7))} for _ in range(3)]


def loss(model, batch):
    apply = model if callable(model) else lambda x: _apply_dict(model, x)
    logits = apply(batch["x"][:, :-1])
    targets = batch["x"][:, 1:]
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()


def _normalize(x, scale):
    return x * jax.lax.rsqrt(jnp.mean(x * x, -1, keepdims=True) + 1e-6) * (1 + scale)


def _attend(query, key, value):
    """Takes and returns `[..., tokens, heads, head_dim]`."""
    weights = jax.nn.softmax(jnp.einsum("...qhd,...khd->...hqk", query, key))
    return jnp.einsum("...hqk,...khd->...qhd", weights, value)


def _stack(blocks, dim=0):
    return jax.tree.map(lambda *rows: jnp.stack(rows, dim), *blocks)


def _apply_dict(params, tokens):
    def block(x, own):
        h = _normalize(x, own["scale"])
        heads = ((h @ own[k]).reshape(*x.shape[:2], *SPLIT) for k in _BY_HEAD)
        x = x + _attend(*heads).reshape(x.shape) @ own["out"]
        return x + jnp.tanh(x @ own["up"] + own["bias"]) @ own["down"], None

    x = params["embed"][tokens]
    if isinstance(params["blocks"], list):
        for own in params["blocks"]:
            x, _ = block(x, own)
    else:
        x, _ = jax.lax.scan(block, x, params["blocks"])
    return x @ params["head"]


def make_dict(is_scanned):
    blocks = _stack(WEIGHTS["blocks"]) if is_scanned else WEIGHTS["blocks"]
    return WEIGHTS | {"blocks": blocks}


def _split_heads(block):
    """Returns a block's weights in the layouts of Flax's attention."""
    split = {name: block[name].reshape(WIDTH, *SPLIT) for name in _BY_HEAD}
    return block | split | {"out": block["out"].reshape(*SPLIT, WIDTH)}


class LinenBlock(nn.Module):
    @nn.compact
    def __call__(self, x, _=None):
        h = _normalize(x, self.param("scale", nn.initializers.zeros, WIDTH, "float32"))
        heads = (
            nn.DenseGeneral(SPLIT, use_bias=False, name=name)(h) for name in _BY_HEAD
        )
        out = nn.DenseGeneral(WIDTH, (-2, -1), use_bias=False, name="out")
        x = x + out(_attend(*heads))
        h = jnp.tanh(nn.Dense(HIDDEN, name="up")(x))
        return x + nn.Dense(WIDTH, use_bias=False, name="down")(h), None


class LinenModel(nn.Module):
    is_scanned: bool

    @nn.compact
    def __call__(self, tokens):
        x = nn.Embed(VOCABULARY, WIDTH, name="embed")(tokens)
        if self.is_scanned:  # MaxText stacks along dim 1, and recomputes each block.
            options = {"variable_axes": {"params": 1}, "split_rngs": {"params": True}}
            stack = nn.scan(nn.remat(LinenBlock), **options, length=LAYERS)
            x, _ = stack(name="layers")(x, None)
        else:
            for index in range(LAYERS):
                x, _ = LinenBlock(name=f"layers_{index}")(x)
        return nn.Dense(VOCABULARY, use_bias=False, name="head")(x)


def _name_layers(block):
    own = _split_heads(block)
    layers = {name: {"kernel": x} for name, x in own.items() if x.ndim > 1}
    layers["up"]["bias"] = own["bias"]
    return layers | {"scale": own["scale"]}


def _load_ends(model, blocks):
    ends = {
        "embed": {"embedding": WEIGHTS["embed"]},
        "head": {"kernel": WEIGHTS["head"]},
    }
    nnx.update(model, jax.tree.map(jnp.asarray, ends) | blocks)
    return model


def make_linen(is_scanned):
    model = nnx.bridge.ToNNX(LinenModel(is_scanned), rngs=nnx.Rngs(0))
    model.lazy_init(BATCHES[0]["x"])
    blocks = jax.tree.map(jnp.asarray, [*map(_name_layers, WEIGHTS["blocks"])])
    if is_scanned:
        return _load_ends(model, {"layers": _stack(blocks, 1)})
    return _load_ends(model, {f"layers_{i}": x for i, x in enumerate(blocks)})


class NnxBlock(nnx.Module):
    def __init__(self, rngs):
        options = {"use_bias": False, "rngs": rngs}
        self.scale = nnx.Param(jnp.zeros(WIDTH, jnp.float32))
        for name in _BY_HEAD:
            setattr(self, name, nnx.LinearGeneral(WIDTH, SPLIT, **options))
        self.out = nnx.LinearGeneral(SPLIT, WIDTH, axis=(-2, -1), **options)
        self.up = nnx.Linear(WIDTH, HIDDEN, rngs=rngs)
        self.down = nnx.Linear(HIDDEN, WIDTH, **options)

    def __call__(self, x):
        h = _normalize(x, self.scale[...])
        x = x + self.out(_attend(self.query(h), self.key(h), self.value(h)))
        return x + self.down(jnp.tanh(self.up(x)))


class NnxModel(nnx.Module):
    def __init__(self, is_scanned, rngs):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.head = nnx.Linear(WIDTH, VOCABULARY, use_bias=False, rngs=rngs)
        if is_scanned:
            make = nnx.vmap(lambda key: NnxBlock(nnx.Rngs(key)))
            self.blocks = make(jax.random.split(rngs.params(), LAYERS))
        else:
            self.blocks = nnx.List(NnxBlock(rngs) for _ in range(LAYERS))

    def __call__(self, tokens):
        x = self.embed(tokens)
        if isinstance(self.blocks, nnx.List):
            for block in self.blocks:
                x = block(x)
        else:
            scan = nnx.scan(in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
            x = scan(lambda x, block: block(x))(x, self.blocks)
        return self.head(x)


def make_nnx(is_scanned):
    blocks = jax.tree.map(jnp.asarray, [*map(_name_layers, WEIGHTS["blocks"])])
    blocks = _stack(blocks) if is_scanned else dict(enumerate(blocks))
    return _load_ends(NnxModel(is_scanned, nnx.Rngs(0)), {"blocks": blocks})


def _make_linear(kernel, bias=None):
    linear = eqx.nn.Linear(*kernel.shape, bias is not None, key=jax.random.key(0))
    linear = eqx.tree_at(lambda x: x.weight, linear, jnp.asarray(kernel.T))
    return linear if bias is None else eqx.tree_at(lambda x: x.bias, linear, bias)


class EquinoxBlock(eqx.Module):
    scale: jax.Array
    linears: dict

    def __init__(self, weights):
        self.scale = jnp.asarray(weights["scale"])
        self.linears = {
            name: _make_linear(x, weights["bias"] if name == "up" else None)
            for name, x in weights.items()
            if x.ndim > 1
        }

    def __call__(self, x):
        own = {name: jax.vmap(linear) for name, linear in self.linears.items()}
        h = _normalize(x, self.scale)
        heads = (own[name](h).reshape(-1, *SPLIT) for name in _BY_HEAD)
        x = x + own["out"](_attend(*heads).reshape(x.shape))
        return x + own["down"](jnp.tanh(own["up"](x)))


class EquinoxModel(eqx.Module):
    embed: eqx.nn.Embedding
    blocks: EquinoxBlock | list
    head: eqx.nn.Linear

    def __call__(self, tokens):
        return jax.vmap(self.apply_one)(tokens)

    def apply_one(self, tokens):
        x = jax.vmap(self.embed)(tokens)
        if isinstance(self.blocks, list):
            for block in self.blocks:
                x = block(x)
        else:
            x, _ = jax.lax.scan(lambda x, block: (block(x), None), x, self.blocks)
        return jax.vmap(self.head)(x)


def make_equinox(is_scanned):
    blocks = [*map(EquinoxBlock, WEIGHTS["blocks"])]
    embed = eqx.nn.Embedding(weight=jnp.asarray(WEIGHTS["embed"]))
    head = _make_linear(WEIGHTS["head"])
    return EquinoxModel(embed, _stack(blocks) if is_scanned else blocks, head)


MAKERS = {
    "dict": make_dict,
    "linen": make_linen,
    "nnx": make_nnx,
    "equinox": make_equinox,
}
