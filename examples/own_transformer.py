"""Trains a user-defined transformer on two sites, by a scheme and in a custom loop.

The byte-level model uses AdamW with warmup and cosine decay, and no weight decay on
one-dimensional parameters such as biases and norm scales. The devices of a site average
their gradients, and the sites average their models in 8-bit integers every ten steps.

Run `python examples/own_transformer.py FILE`, where FILE is a text file.
"""

import os

os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=8")

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import AxisType, PartitionSpec

import diamond


class Block(nnx.Module):
    """A pre-norm transformer block: causal attention and an MLP, with residuals."""

    def __init__(self, width: int, heads: int, *, rngs: nnx.Rngs) -> None:
        self.norms = nnx.List(nnx.LayerNorm(width, rngs=rngs) for _ in range(2))
        self.attention = nnx.MultiHeadAttention(heads, width, decode=False, rngs=rngs)
        self.up = nnx.Linear(width, 4 * width, rngs=rngs)
        self.down = nnx.Linear(4 * width, width, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, tokens, width]` to the same shape."""
        mask = nnx.make_causal_mask(x[..., 0])
        x = x + self.attention(self.norms[0](x), mask=mask)
        return x + self.down(nnx.gelu(self.up(self.norms[1](x))))


class Language(nnx.Module):
    """A small language model over bytes."""

    def __init__(self, width: int = 32, depth: int = 2, *, rngs: nnx.Rngs) -> None:
        self.embed = nnx.Embed(256, width, rngs=rngs)
        self.places = nnx.Embed(WINDOW, width, rngs=rngs)
        self.blocks = nnx.List(Block(width, 4, rngs=rngs) for _ in range(depth))
        self.head = nnx.Linear(width, 256, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `int[examples, tokens]` to logits, `[examples, tokens, 256]`."""
        x = self.embed(x) + self.places(jnp.arange(x.shape[1]))
        for block in self.blocks:
            x = block(x)
        return self.head(x)


STEPS, BATCH, WINDOW = 200, 32, 32
OPTIMIZER = optax.adamw(
    optax.warmup_cosine_decay_schedule(0.0, 1e-2, 20, STEPS),
    weight_decay=0.1,
    mask=partial(jax.tree.map, lambda param: param.ndim > 1),
)
Batch = dict[str, jax.Array]


def loss(model: Language, batch: Batch) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns the next-token cross entropy, and the accuracy as `guessed`."""
    logits, targets = model(batch["text"][:, :-1]), batch["text"][:, 1:]
    each = optax.softmax_cross_entropy_with_integer_labels(logits, targets)
    return each.mean(), {"guessed": jnp.mean(logits.argmax(-1) == targets)}


def batch_at(text: np.ndarray, step: int) -> dict[str, np.ndarray]:
    """Returns a batch of windows at random offsets in `text`."""
    starts = np.random.default_rng(step).integers(len(text) - WINDOW, size=(BATCH, 1))
    return {"text": text[starts + np.arange(WINDOW + 1)].astype(np.int32)}


def train_by_scheme(batches: Callable[[int], Batch], out: Path) -> dict[str, float]:
    """Trains with `diamond.run`, which adds checkpoints, metrics and evaluation."""
    scheme = diamond.Scheme(
        "own_transformer",
        train=diamond.Train(steps=STEPS),
        mesh=(diamond.Axis("site", 2), diamond.Axis("chip", 4)),
        replicas=(
            diamond.Replicas(
                "site", consistency=diamond.Local(every=10), compression=diamond.Int8()
            ),
            diamond.Replicas("chip"),
        ),
    )
    data = diamond.dataset(batches, held_out=batches(STEPS))
    parts = {"model": Language, "loss": loss, "optimizer": OPTIMIZER}
    return diamond.run(scheme, out, data=data, **parts).metrics


def train_in_own_loop(batches: Callable[[int], Batch]) -> dict[str, float]:
    """Trains in a custom `shard_map`, using the exchanges as optax transformations."""
    mesh = jax.make_mesh((2, 4), ("site", "chip"), axis_types=(AxisType.Auto,) * 2)
    graph, start = nnx.split(Language(rngs=nnx.Rngs(0)))
    inside = diamond.exchange.synchronous("chip")
    outside = diamond.exchange.local("site", every=10, compression=diamond.Int8())

    def compute(params, batch):
        return loss(nnx.merge(graph, params), batch)

    def step(carry, batch):
        params, a, b, c = carry
        gradients, aux = jax.grad(compute, has_aux=True)(params, batch)
        gradients, a = inside.update(gradients, a)
        updates, b = OPTIMIZER.update(gradients, b, params)
        params, c = outside.update(optax.apply_updates(params, updates), c)
        return (params, a, b, c), aux

    split, sites = PartitionSpec(None, ("site", "chip")), PartitionSpec("site")

    @jax.jit
    @partial(jax.shard_map, mesh=mesh, in_specs=split, out_specs=sites, check_vma=False)
    def train(batches):
        states = inside.init(start), OPTIMIZER.init(start), outside.init(start)
        (params, *_), _ = jax.lax.scan(step, (start, *states), batches)
        return jax.tree.map(lambda leaf: leaf[None], params)

    stacked = jax.tree.map(lambda *rows: np.stack(rows), *map(batches, range(STEPS)))
    params = jax.tree.map(lambda leaf: leaf.mean(0), train(stacked))
    value, aux = compute(params, batches(STEPS))
    return {"loss": float(value), "guessed": float(aux["guessed"])}


def main(file: Path, out: Path) -> dict[str, dict[str, float]]:
    """Trains both ways, and returns the metrics of a held-out batch."""
    batches = partial(batch_at, np.fromfile(file, np.uint8))
    by_scheme = train_by_scheme(batches, out)
    return {"by_scheme": by_scheme, "in_own_loop": train_in_own_loop(batches)}


if __name__ == "__main__":
    print(main(Path(sys.argv[1]), Path("runs/own_transformer")))
