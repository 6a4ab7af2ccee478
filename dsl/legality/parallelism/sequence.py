"""Rules about the strategy `sequence`, which splits rows of tokens over an axis."""

from collections.abc import Iterator

from diamond.dsl.legality.finding import (
    Finding,
    SchemePath,
    format_near_multiples,
    suggest_multiple,
)
from diamond.dsl.legality.timeline import active_strategies, iter_strategies
from diamond.dsl.vocabulary.data import Digits, Text
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Sequence, Tensor
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name


def check_token_data(scheme: Scheme) -> Iterator[Finding]:
    """Checks that model and data use tokens."""
    for mesh_axis, _ in active_strategies(scheme, Sequence):
        axis, model, data = mesh_axis.name, scheme.model, scheme.data
        obstacle: tuple[SchemePath, object] | None = None
        if model is not None and not isinstance(model, Transformer):
            obstacle = ("model",), model
        elif isinstance(data, Digits):
            obstacle = ("data",), data
        if obstacle is not None:
            [part], term = obstacle
            yield Finding(
                "D097",
                f"`sequence over {axis}` splits rows of tokens, but {part} "
                f"`{term_name(term)}` has none",
                ("parallelism", axis),
                expected="model `transformer`, and data of tokens such as `text`",
                help=f"use `zero` or replicas over `{axis}`, which split the batch",
                labels=(((part,), f"no tokens in this {part}"),),
            )


def check_token_count(scheme: Scheme) -> Iterator[Finding]:
    """Checks that rows of tokens can be split into equal chunks.

    This covers `text`, whose rows are as long as the model's context. The length of
    other rows is only known when the data is read, and is checked by the compiler.
    """
    model = scheme.model
    if not isinstance(model, Transformer) or not isinstance(scheme.data, Text):
        return
    for mesh_axis, term in active_strategies(scheme, Sequence):
        axis, size, method = mesh_axis.name, mesh_axis.size, term.method
        chunks = 2 * size if method == "ring" else size
        if model.context % chunks:
            per_device = "two on each" if method == "ring" else "one on each"
            yield Finding(
                "D095",
                f"`sequence(method = {method})` over `{axis}` needs to split "
                f"{model.context} tokens into {chunks} equal chunks, {per_device} of "
                f"{size} devices",
                ("parallelism", axis),
                expected=suggest_multiple(model.context, chunks),
                help=f"change `context` of the model, or the size of `{axis}`",
                labels=(
                    (("model", "context"), f"{model.context} tokens"),
                    (("mesh", axis), f"{size} devices"),
                ),
            )


def check_head_count(scheme: Scheme) -> Iterator[Finding]:
    """Checks that an all-to-all gives each device the same number of heads."""
    model = scheme.model
    if not isinstance(model, Transformer):
        return
    # A tensor axis shards the heads first, and the all-to-all splits the rest.
    num_tensor, per_device = 1, ""
    for tensor_axis, _ in iter_strategies(scheme, Tensor):
        num_tensor = tensor_axis.size
        per_device = f" per device of `{tensor_axis.name}`" if num_tensor > 1 else ""
    kinds_of_heads = [("heads", "heads", model.heads)]
    if model.kv_heads is not None and model.kv_heads != model.heads:
        kinds_of_heads.append(("kv_heads", "heads of keys and values", model.kv_heads))
    for mesh_axis, term in active_strategies(scheme, Sequence):
        if term.method != "all_to_all":
            continue
        axis, size = mesh_axis.name, mesh_axis.size
        for argument, kind, num_heads in kinds_of_heads:
            device_heads, rest = divmod(num_heads, num_tensor)
            if rest or device_heads % size == 0:  # `tensor` reports a remainder
                continue
            yield Finding(
                "D096",
                f"`sequence(method = all_to_all)` over `{axis}` gives each of {size} "
                f"devices the same number of {kind}, but there are "
                f"{device_heads}{per_device}",
                ("parallelism", axis),
                expected=f"a multiple of {size * num_tensor} {kind}, such as "
                f"{format_near_multiples(num_heads, size * num_tensor)}",
                help=f"change `{argument}` of the model, or use `method = ring`, "
                "which does not split heads",
                labels=(
                    (("model", argument), f"{num_heads} {kind}"),
                    (("mesh", axis), f"{size} devices"),
                ),
            )
