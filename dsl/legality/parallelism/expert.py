"""Legality rules for mixtures of experts (MoE), and for expert parallelism.

A mixture routes each token to `top_k` of its `experts` feed-forward networks. The
`expert` strategy distributes them over a mesh axis. With a `capacity`, an expert then
accepts of T tokens at most `ceil(capacity * top_k * T / experts)`.
"""

import math
from collections.abc import Container, Iterator

from diamond.dsl.legality import fixes
from diamond.dsl.legality.finding import (
    Finding,
    SchemePath,
    label_size,
    suggest_multiple,
)
from diamond.dsl.vocabulary.base.constraints import format_number
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.queries.experts import (
    MIXTURE_SETTINGS,
    find_experts,
    find_own_experts,
    may_drop_tokens,
)
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme


def _iter_mixtures(scheme: Scheme) -> Iterator[tuple[SchemePath, Expert]]:
    """Yields the block that declares the experts, together with their settings."""
    if own := find_own_experts(scheme.model):
        yield ("model",), own
    else:
        for axis, moe in iter_strategies(scheme, Expert):
            yield ("parallelism", axis.name), moe


def check_expert_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires the number of experts to fit the axis size and `top_k`."""
    for path, moe in _iter_mixtures(scheme):
        for axis, _ in iter_strategies(scheme, Expert):
            if moe.experts % axis.size and path[1:] in ((), (axis.name,)):
                yield Finding(
                    "D110",
                    f"{moe.experts} experts cannot be spread evenly over {axis.size} "
                    "devices",
                    (*path, "experts"),
                    expected=suggest_multiple(moe.experts, axis.size),
                    fixes=(
                        *fixes.write_multiple(
                            (*path, "experts"), moe.experts, axis.size
                        ),
                        *fixes.resize(axis, fixes.list_divisors(moe.experts)),
                        *fixes.replace_strategy(scheme, axis.name),
                    ),
                    labels=(label_size(axis),),
                )
        if moe.top_k > moe.experts:
            yield Finding(
                "D111",
                f"`top_k = {moe.top_k}` sends each token to {moe.top_k} experts, but "
                f"there are only {moe.experts}",
                (*path, "top_k"),
                expected=f"at most {moe.experts}",
                fixes=(
                    fixes.write((*path, "top_k"), moe.experts),
                    fixes.write((*path, "experts"), moe.top_k),
                ),
                labels=(((*path, "experts"), f"{moe.experts} experts"),),
            )


def check_one_declaration(
    scheme: Scheme, written: Container[SchemePath] = ()
) -> Iterator[Finding]:
    """Rejects a mixture's settings in the block that does not declare its experts.

    A setting that has its default value counts only if its path is among `written`.
    """
    model, own = scheme.model, find_own_experts(scheme.model)
    if own is None and isinstance(model, Transformer):
        for name in ("top_k", "top_k_norm", "balance"):
            is_changed = getattr(model, name) != getattr(Transformer, name)
            if is_changed or ("model", name) in written:
                yield Finding(
                    "D113",
                    f"`{name}` configures experts, but the model has none",
                    ("model", name),
                    help=f"give the model `experts`, or remove `{name}`",
                    depends_on=(("model", "experts"), ("train", "pretrained")),
                )
    for axis, strategy in iter_strategies(scheme, Expert) if own else ():
        for name in MIXTURE_SETTINGS:
            path, value = ("parallelism", axis.name, name), getattr(strategy, name)
            is_given = value != getattr(Expert, name) or path in written
            if is_given and value != getattr(own, name):
                yield Finding(
                    "D113",
                    f"`{name}` is {format_number(value)} here, but "
                    f"{format_number(getattr(own, name))} in the model, whose experts "
                    "`expert` only places",
                    path,
                    help=f"remove `{name}`, which belongs in `model`",
                )


def check_capacity(scheme: Scheme) -> Iterator[Finding]:
    """Warns about an unused capacity, or one that drops a pretrained model's tokens."""
    routing = find_experts(scheme)
    for axis, strategy in iter_strategies(scheme, Expert):
        if strategy.capacity is None:
            continue
        moe = find_own_experts(scheme.model) or strategy
        # At `experts / top_k`, one expert can take every token. Round up to two
        # decimals so that the suggested value is short and still sufficient.
        max_capacity = math.ceil(100 * moe.experts / moe.top_k) / 100
        path, enough = (
            ("parallelism", axis.name, "capacity"),
            format_number(max_capacity),
        )
        # A bound below 1 means `top_k > experts`, which is reported as an error above.
        if strategy.capacity > max_capacity >= 1:
            yield Finding(
                "D114",
                f"`capacity = {format_number(strategy.capacity)}` is more than needed: "
                f"at {enough}, which is {moe.experts} / {moe.top_k}, an expert has "
                "room for all tokens",
                path,
                expected=f"at most {enough}",
                severity="warning",
            )
        is_pretrained = moe is not strategy and scheme.train.pretrained is not None
        if is_pretrained and routing and may_drop_tokens(routing):
            yield Finding(
                "D114",
                f"`capacity = {format_number(strategy.capacity)}` drops the tokens for "
                "which an expert has no room, although a pretrained router may count "
                "on all: evaluations report their share as `dropped`",
                path,
                help="to drop none, remove `capacity`",
                severity="warning",
            )


def report_unbalanced_loss(action: str) -> Finding:
    """Returns the error about a loss to which the balance term cannot be added.

    Args:
        action: Verb phrase for the offending use, e.g. "reads `head` of the model".
    """
    return Finding(
        "D125",
        f"your loss {action}, but with the balance term of `experts` it only has the "
        "model's output",
        ("model", "experts"),
        expected="a loss that calls the model and only uses its output",
        help="replace parameter penalties with the optimizer's `weight_decay`, or set "
        "`balance = 0` in `model`",
        is_unbuilt=True,
    )
