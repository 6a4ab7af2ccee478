"""Legality rules for expert parallelism in mixture-of-experts (MoE) models.

The `expert` strategy distributes `experts` feed-forward networks over a mesh axis and
routes each token to `top_k` of them. Given T tokens, an expert accepts at most
`ceil(capacity * top_k * T / experts)`.
"""

import math
from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding, label_size, suggest_multiple
from diamond.dsl.vocabulary.base.constraints import format_number
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme


def check_expert_count(scheme: Scheme) -> Iterator[Finding]:
    """Requires the number of experts to fit the axis size and `top_k`."""
    for axis, moe in iter_strategies(scheme, Expert):
        if moe.experts % axis.size:
            yield Finding(
                "D110",
                f"{moe.experts} experts cannot be spread evenly over {axis.size} "
                "devices",
                ("parallelism", axis.name, "experts"),
                expected=suggest_multiple(moe.experts, axis.size),
                help=f"change `experts`, or the size of `{axis.name}`",
                labels=(label_size(axis),),
            )
        if moe.top_k > moe.experts:
            yield Finding(
                "D111",
                f"`top_k = {moe.top_k}` sends each token to {moe.top_k} experts, but "
                f"there are only {moe.experts}",
                ("parallelism", axis.name, "top_k"),
                expected=f"at most {moe.experts}",
                help="change `top_k` or `experts`",
                labels=(
                    (("parallelism", axis.name, "experts"), f"{moe.experts} experts"),
                ),
            )


def check_unused_capacity(scheme: Scheme) -> Iterator[Finding]:
    """Warns about a capacity factor beyond the point at which no token is dropped."""
    for axis, moe in iter_strategies(scheme, Expert):
        # At `experts / top_k`, one expert can take every token. Round up to two
        # decimals so that the suggested value is short and still sufficient.
        max_capacity = math.ceil(100 * moe.experts / moe.top_k) / 100
        # A bound below 1 means `top_k > experts`, which is reported as an error above.
        if moe.capacity > max_capacity >= 1:
            yield Finding(
                "D114",
                f"`capacity = {format_number(moe.capacity)}` is more than needed: at "
                f"{format_number(max_capacity)}, which is {moe.experts} / "
                f"{moe.top_k}, an expert has room for all tokens",
                ("parallelism", axis.name, "capacity"),
                expected=f"at most {format_number(max_capacity)}",
                severity="warning",
            )
