"""Legality rules for sequence parallelism.

`sequence over AXIS` splits the tokens of each example across a mesh axis. Attention
then either passes keys and values around a ring (`method = ring`) or reshards from
tokens to heads and back (`method = all_to_all`).
"""

from collections.abc import Iterator

from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import Finding, label_size, suggest_multiple
from diamond.dsl.vocabulary.data import Digits, Text
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Sequence
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Scheme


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
            fixes=fixes.replace_strategy(scheme, axis.name),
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
    for axis, sequence in iter_active_strategies(scheme, Sequence):
        # The ring gives each device an early and a late chunk, which balances the work
        # under a causal mask.
        num_chunks = 2 * axis.size if sequence.method == "ring" else axis.size
        if model.context % num_chunks:
            per_device = "two on each" if sequence.method == "ring" else "one on each"
            yield Finding(
                "D095",
                f"`sequence(method = {sequence.method})` over `{axis.name}` needs to "
                f"split {model.context} tokens into {num_chunks} equal chunks, "
                f"{per_device} of {axis.size} devices",
                ("parallelism", axis.name),
                expected=suggest_multiple(model.context, num_chunks),
                fixes=(
                    *fixes.write_multiple(
                        ("model", "context"), model.context, num_chunks
                    ),
                    *fixes.resize(axis, fixes.list_divisors(model.context)),
                    *fixes.replace_strategy(scheme, axis.name),
                ),
                labels=(
                    (("model", "context"), f"{model.context} tokens"),
                    label_size(axis),
                ),
            )


def check_window(scheme: Scheme) -> Iterator[Finding]:
    """Rejects sliding-window attention with `method = ring`, which lacks it."""
    model = scheme.model
    if not isinstance(model, Transformer) or model.window is None:
        return
    for axis, sequence in iter_active_strategies(scheme, Sequence):
        if sequence.method == "ring":
            yield Finding(
                "D151",
                f"`sequence(method = ring)` over `{axis.name}` does not support "
                "`window`",
                ("model", "window"),
                fixes=(
                    fixes.write(("parallelism", axis.name, "method"), "all_to_all"),
                    fixes.remove(("model", "window")),
                ),
                labels=((("parallelism", axis.name), "the ring"),),
                is_unbuilt=True,
            )
