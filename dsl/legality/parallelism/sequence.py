"""Legality rules for sequence parallelism.

`sequence over AXIS` splits the tokens of each example across a mesh axis. Attention
then either passes keys and values around a ring (`method = ring`) or reshards from
tokens to heads and back (`method = all_to_all`).
"""

from collections.abc import Iterator

from diamond.dsl.legality.finding import (
    Finding,
    format_near_multiples,
    suggest_multiple,
)
from diamond.dsl.legality.timeline import iter_active_strategies, iter_strategies
from diamond.dsl.vocabulary.data import Digits, Text
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Sequence, Tensor
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_token_data(scheme: Scheme) -> Iterator[Finding]:
    """Rejects a built-in model or dataset that has no token dim to split."""
    if scheme.model is not None and not isinstance(scheme.model, Transformer):
        block = "model"
        name = term_name(scheme.model)
    elif isinstance(scheme.data, Digits):
        block = "data"
        name = term_name(scheme.data)
    else:
        return
    for axis, _ in iter_active_strategies(scheme, Sequence):
        yield Finding(
            "D097",
            f"`sequence over {axis.name}` splits token sequences, but {block} `{name}` "
            "has none",
            ("parallelism", axis.name),
            expected="model `transformer`, and token data such as `text`",
            help=f"use `zero` or replicas over `{axis.name}`, which split the batch",
            labels=(((block,), f"no tokens in this {block}"),),
        )


def check_token_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires the context length to split into equal chunks.

    Only `text` data is covered, because its sequence length is the model's `context`.
    The compiler checks other data once its shapes are known.
    """
    model = scheme.model
    if not isinstance(model, Transformer) or not isinstance(scheme.data, Text):
        return
    for axis, term in iter_active_strategies(scheme, Sequence):
        # The ring gives each device an early and a late chunk, which balances the work
        # under a causal mask.
        chunks = 2 * axis.size if term.method == "ring" else axis.size
        if model.context % chunks:
            per_device = "two on each" if term.method == "ring" else "one on each"
            yield Finding(
                "D095",
                f"`sequence(method = {term.method})` over `{axis.name}` needs to split "
                f"{model.context} tokens into {chunks} equal chunks, {per_device} of "
                f"{axis.size} devices",
                ("parallelism", axis.name),
                expected=suggest_multiple(model.context, chunks),
                help=f"change `context` of the model, or the size of `{axis.name}`",
                labels=(
                    (("model", "context"), f"{model.context} tokens"),
                    (("mesh", axis.name), f"{axis.size} devices"),
                ),
            )


def check_head_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires query and key/value heads to split evenly under `all_to_all`."""
    model = scheme.model
    if not isinstance(model, Transformer):
        return
    # A tensor axis shards the heads first, and the all-to-all splits the rest.
    tensor_size, per_device = 1, ""
    for tensor_axis, _ in iter_strategies(scheme, Tensor):
        tensor_size = tensor_axis.size
        per_device = f" per device of `{tensor_axis.name}`" if tensor_size > 1 else ""
    head_counts = [("heads", "heads", model.heads)]
    if model.kv_heads is not None and model.kv_heads != model.heads:
        head_counts.append(("kv_heads", "key/value heads", model.kv_heads))
    for axis, term in iter_active_strategies(scheme, Sequence):
        if term.method != "all_to_all":
            continue
        for argument, noun, num_heads in head_counts:
            device_heads, remainder = divmod(num_heads, tensor_size)
            # A nonzero remainder is reported by `check_tensor_divisibility`.
            if remainder or device_heads % axis.size == 0:
                continue
            yield Finding(
                "D096",
                f"`sequence(method = all_to_all)` over `{axis.name}` gives each of "
                f"{axis.size} devices the same number of {noun}, but there are "
                f"{device_heads}{per_device}",
                ("parallelism", axis.name),
                expected=f"a multiple of {axis.size * tensor_size} {noun}, such as "
                f"{format_near_multiples(num_heads, axis.size * tensor_size)}",
                help=f"change `{argument}` of the model, or use `method = ring`, "
                "which does not split heads",
                labels=(
                    (("model", argument), f"{num_heads} {noun}"),
                    (("mesh", axis.name), f"{axis.size} devices"),
                ),
            )


def check_window(scheme: Scheme) -> Iterator[Finding]:
    """Rejects sliding-window attention with `method = ring`, which lacks it."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.window is None:
        return
    for axis, term in iter_active_strategies(scheme, Sequence):
        if term.method == "ring":
            yield Finding(
                "D151",
                f"`sequence(method = ring)` over `{axis.name}` does not support "
                "`window`",
                ("model", "window"),
                help="use `method = all_to_all`",
                labels=((("parallelism", axis.name), "the ring"),),
            )
