r"""A Llama in plain Flax beside the built-in `transformer`, compiled for 8 `a100`.

Both have the 8B shape. Nothing is run. It needs the GPU compiler (`make compilers`):

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers \
        python -m benchmarks.large_models.own_llama
"""

import argparse
import functools
import multiprocessing
import os
import statistics
import time
from pathlib import Path

import jax
import jax.numpy as jnp
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base import targets
from diamond.runtime.core.tasks.user_code.user_parts import UserParts

LAYERS, WIDTH, HIDDEN, VOCABULARY = 32, 4096, 14336, 128256
KV_WIDTH, HEAD_DIM = 1024, 128
SCHEME = """
model transformer {{
  layers = 32; width = 4096; heads = 32; kv_heads = 8; expansion = 3.5
  context = {tokens}; vocabulary = 128256
}}
data text {{ batch = 8 }}
train {{ optimizer = adamw(lr = 3e-4); precision = bf16; remat = block }}
mesh {{ chip = 8 }}
parallelism {{ zero(stage = 3) over chip }}
hardware {{ device = a100 }}
"""


def rotate(x: jax.Array, angles: jax.Array) -> jax.Array:
    """Applies rotary positions to `[examples, tokens, heads, head_dim]`."""
    (a, b), cos, sin = jnp.split(x, 2, -1), jnp.cos(angles), jnp.sin(angles)
    return jnp.concatenate([a * cos - b * sin, b * cos + a * sin], -1).astype(x.dtype)


ATTENTION = {
    "plain": functools.partial(jax.nn.dot_product_attention, is_causal=True),
    "diamond": diamond.causal_attention,
}


class Block(nnx.Module):
    """Grouped-query attention and SwiGLU."""

    def __init__(self, attention: str, rngs: nnx.Rngs) -> None:
        self.attend = ATTENTION[attention]
        linear = functools.partial(nnx.Linear, use_bias=False, rngs=rngs)
        self.attention_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.q, self.out = linear(WIDTH, WIDTH), linear(WIDTH, WIDTH)
        self.k, self.v = linear(WIDTH, KV_WIDTH), linear(WIDTH, KV_WIDTH)
        self.mlp_norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.gate, self.up = linear(WIDTH, HIDDEN), linear(WIDTH, HIDDEN)
        self.down = linear(HIDDEN, WIDTH)

    def __call__(self, x: jax.Array, angles: jax.Array) -> jax.Array:
        """Maps `[examples, tokens, width]` to the same shape."""
        h, heads = self.attention_norm(x), (*x.shape[:2], -1, HEAD_DIM)
        q, k, v = (layer(h).reshape(heads) for layer in (self.q, self.k, self.v))
        h = self.attend(rotate(q, angles), rotate(k, angles), v)
        x += self.out(h.reshape(x.shape))
        h = self.mlp_norm(x)
        return x + self.down(jax.nn.silu(self.gate(h)) * self.up(h))


class Llama(nnx.Module):
    """Uses nothing of Diamond, but perhaps its attention."""

    def __init__(self, attention: str, rngs: nnx.Rngs) -> None:
        self.embed = nnx.Embed(VOCABULARY, WIDTH, dtype=jnp.bfloat16, rngs=rngs)
        self.blocks = nnx.List([Block(attention, rngs) for _ in range(LAYERS)])
        self.norm = nnx.RMSNorm(WIDTH, rngs=rngs)
        self.head = nnx.Linear(WIDTH, VOCABULARY, use_bias=False, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Returns logits."""
        rates = 5e5 ** -(jnp.arange(0, HEAD_DIM, 2) / HEAD_DIM)
        angles = jnp.arange(tokens.shape[1])[:, None, None] * rates
        x = self.embed(tokens)
        for block in self.blocks:
            x = block(x, angles)
        return self.head(self.norm(x))


def measure(tokens: int, attention: str | None) -> tuple[float, float]:
    """Returns a device's GiB, and the processor seconds from model to certificate."""
    scheme, _ = load_text(SCHEME.format(tokens=tokens))
    data = diamond.open_data(scheme, Path())
    shapes, start = data.example_shapes(), time.process_time()
    model = functools.partial(Llama, attention) if attention else None
    task = UserParts(model).make_task(scheme, data, shapes, None)
    program = targets.compile_for_target(scheme, task, shapes)
    program.certify()
    return targets.count_compiled_bytes(program) / 2**30, time.process_time() - start


def main() -> None:
    """Prints both figures and their ratios, for each length of a sequence."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--tokens", type=int, nargs="+", default=[1024, 2048, 4096, 8192]
    )
    parser.add_argument("--pairs", type=int, default=3, help="runs of each model")
    parser.add_argument("--attention", choices=ATTENTION, default="plain")
    options = parser.parse_args()
    os.environ.pop("JAX_COMPILATION_CACHE_DIR", None)  # Every run compiles.
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        for tokens in options.tokens:
            turns = [options.attention, None] * options.pairs
            runs = [pool.apply(measure, (tokens, turn)) for turn in turns]
            for unit, values in zip(("GiB", "s"), zip(*runs, strict=True), strict=True):
                own, built_in = map(statistics.median, (values[::2], values[1::2]))
                figures = f"{own:.1f} / {built_in:.1f} {unit} = {own / built_in:.2f}"
                print(f"{tokens} tokens: {figures}", flush=True)


if __name__ == "__main__":
    main()
