"""Trains the embeddings of selected tokens while the embedding and head stay frozen.

Under `lora(tokens = ...)`, each of those two *tables* gets a parameter `token_rows` of
shape `[tokens, width]`, whose values take the place of the table's. A head that is tied
to the embedding shares its rows. No table is ever joined with its rows in a step, since
that would take a gradient of the table's size.
"""

from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.kernels.cross_entropy.factored import TokenLogits
from diamond.compiler.kernels.precision import fp32_einsum, widen_to_fp32
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.dsl.vocabulary.queries.groups import TOKEN_ROWS, is_token_rows

# These are the names that `transformers` gives to the tables of its language models.
_TORCH_TABLES = {"embed_tokens", "embed_in", "embeddings", "word_embeddings", "wte"}
_TORCH_TABLES |= {"lm_head", "embed_out"}
# These are the tables of the built-in transformer, each with its dim of tokens.
_BUILT_IN_TABLES = {TOKEN_ROWS: ("embed", 0), f"head.{TOKEN_ROWS}": ("head.kernel", 1)}


def add_token_rows(module: Any, tokens: tuple[int, ...]) -> list[Any]:
    """Gives a model's tables rows for `tokens`, and returns the layers that hold them.

    Raises:
        ValueError: If the model has no such tables, or a token lies beyond them.
    """
    tables = [
        (layer, layer.weight[...])
        for path, layer in nnx.iter_graph(module)
        if _TORCH_TABLES.intersection(path[-1:])
        and hasattr(getattr(layer, "weight", None), "torch_role")
    ]
    num_shards = 1
    if hasattr(module, "vocab_group"):
        tables = [(module, module.embed[...])]
        if module.head is not None:
            tables.append((module.head, module.head.kernel[...].T))
        num_shards = module.vocab_group.size if module.vocab_group else 1
    if not tables:
        raise ValueError(
            "`tokens` of `lora` needs a `transformer`, or a language model of "
            "`transformers`: train the embedding of any other model with `groups`"
        )
    for layer, table in tables:
        if max(tokens) >= (size := num_shards * len(table)):
            raise ValueError(
                f"`tokens` of `lora` has {max(tokens)}, but the model's tokens end at "
                f"{size - 1}: take the IDs from the data's `tokenizer.json`"
            )
        # A shard is built only for its shapes, so its rows may be any.
        rows = jnp.take(table, jnp.array(tokens), axis=0, mode="clip")
        layer.token_rows = nnx.Param(rows, dims=("entries", "embed"), tokens=tokens)
    return [layer for layer, _ in tables]


def replace_embeddings(x: jax.Array, tokens: jax.Array, rows: Any) -> jax.Array:
    """Gives the trained ones among `tokens` their `rows` in place of those in `x`."""
    matches = tokens[..., None] == jnp.array(rows.tokens)[None, None]
    # A row's gradient sums over all occurrences of its token, which needs fp32.
    vectors = widen_to_fp32(rows[...])[matches.argmax(-1)].astype(x.dtype)
    return jnp.where(matches.any(-1, keepdims=True), vectors, x)


def compute_token_logits(
    x: jax.Array, rows: Any, num_local: int, group: DeviceGroup | None
) -> TokenLogits:
    """Applies a head's `rows` to `x`, on a device that has `num_local` logits."""
    columns = jnp.array(rows.tokens)
    vectors = rows[...]
    if group is not None:
        vectors = group.copy_parameter(vectors)
        columns -= group.rank * num_local
        columns = jnp.where(columns < 0, num_local, jnp.minimum(columns, num_local))
    return TokenLogits(columns, fp32_einsum("bte,ve->btv", x, vectors))


def name_rows(table: str) -> str:
    """Returns the dotted name of a table's rows, as `head.token_rows`."""
    return ".".join([*table.split(".")[:-1], TOKEN_ROWS])


def find_tables(names: Collection[str]) -> dict[str, tuple[str, int]]:
    """Maps the rows among some dotted names to their table, and its dim of tokens."""
    return {
        name: _BUILT_IN_TABLES.get(name, (f"{name.removesuffix(TOKEN_ROWS)}weight", 0))
        for name in names
        if is_token_rows(name.replace(".", "/"))
    }
