"""A user's language model with odd sizes, and schemes in which XLA shards it."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme
from tests.helpers.compilers import list_devices
from tests.helpers.modules import next_tokens

EXAMPLES, TOKENS, VOCAB, WIDTH, HIDDEN, EXPERTS = 12, 6, 53, 10, 12, 2
RULES = """
    shard "blocks/*/up/kernel" (_, mlp)
    shard "blocks/*/down" (expert, mlp, _)
    shard "embed/embedding" (vocab, _)
"""


class Block(nnx.Module):
    """A gated perceptron with two outputs, over the running sums of the tokens."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.up = nnx.Linear(WIDTH, 2 * HIDDEN, use_bias=False, rngs=rngs)
        self.down = nnx.Param(0.3 * rngs.params.normal((EXPERTS, HIDDEN, WIDTH)))
        self.dropout = nnx.Dropout(0.2, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, tokens, WIDTH]` to the same shape."""
        # To split a sharded dim, as of fused queries and keys, XLA needs a permute.
        gate, value = jnp.split(self.up(jnp.cumsum(x, axis=1)), 2, axis=-1)
        y = jnp.einsum("eth,xhw->etw", jnp.tanh(gate) * value, self.down[...])
        # This is NaN for the zeros in a stage's rows of padding.
        return x + self.dropout(y / jnp.linalg.norm(self.down[...]))


class TiedHead(nnx.Module):
    """Computes logits with the embedding's table."""

    def __init__(self, embed: nnx.Embed) -> None:
        self.table = embed.embedding

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[..., WIDTH]` to `[..., VOCAB]`."""
        return x @ self.table[...].T


class Tied(nnx.Module):
    """Tokens to logits through four blocks."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        dtype = jnp.result_type(float)
        self.embed = nnx.Embed(VOCAB, WIDTH, dtype=dtype, rngs=rngs)
        self.blocks = nnx.List([Block(rngs) for _ in range(4)])
        self.head = TiedHead(self.embed)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `int[examples, tokens]` to `[examples, tokens, VOCAB]`."""
        x = self.embed(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def batch_at(step: int) -> dict[str, np.ndarray]:
    """Returns the batch of a step."""
    draw = np.random.default_rng(step)
    rows = draw.integers(0, VOCAB, (EXAMPLES, TOKENS + 1), dtype=np.int32)
    return {"x": rows[:, :-1], "y": rows[:, 1:]}


def make_scheme(
    mesh: str = "", strategies: str = "", train: str = "precision = fp64"
) -> Scheme:
    """Returns a scheme that clips, by default for one device."""
    text = f"train {{ optimizer = adam(lr = 0.01); clip = 0.1; steps = 3; {train} }}\n"
    if mesh:
        is_named = "tensor" in strategies or "expert" in strategies
        rules = RULES if is_named and "shard" not in strategies else ""
        text += f"mesh {{ {mesh} }}\nparallelism {{ {strategies}\n{rules} }}"
        text += "\nreplicas over site {}" * ("site" in mesh)
    return load_text(text)[0]


def compile_tied(scheme: Scheme, **options: Any) -> diamond.Program:
    """Returns the program of `Tied` under a scheme."""
    parts = {"model": Tied, "loss": next_tokens, "batch": batch_at(0)}
    return diamond.compile(scheme, **parts | options)


def certify_for(device: str) -> None:
    """Prints the certificate of stages with ZeRO and `tensor`, for an accelerator."""
    scheme = make_scheme(
        "stage = 2; host = 2; chip = 2",
        "pipeline(microbatches = 3) over stage; zero(stage = 3) over host; "
        "tensor over chip",
        "precision = bf16",
    )
    print(compile_tied(scheme, devices=list_devices(device, 8)).certify())
