"""Rules about mixtures of experts: their number and their capacity."""

import math
from collections.abc import Iterator

from diamond.dsl.legality.finding import Finding, suggest_multiple
from diamond.dsl.legality.timeline import iter_strategies
from diamond.dsl.vocabulary.arguments import format_number
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.scheme import Scheme


def check_expert_count(scheme: Scheme) -> Iterator[Finding]:
    """Checks that every device has the same number of experts."""
    for axis, term in iter_strategies(scheme, Expert):
        if term.experts % axis.size:
            yield Finding(
                "D110",
                f"{term.experts} experts cannot be spread evenly over {axis.size} "
                "devices",
                ("parallelism", axis.name, "experts"),
                expected=suggest_multiple(term.experts, axis.size),
                help=f"change `experts`, or the size of `{axis.name}`",
                labels=((("mesh", axis.name), f"{axis.size} devices"),),
            )


def check_expert_choices(scheme: Scheme) -> Iterator[Finding]:
    """Checks that a token does not choose more experts than there are."""
    for axis, term in iter_strategies(scheme, Expert):
        if term.top_k > term.experts:
            yield Finding(
                "D111",
                f"`top_k = {term.top_k}` sends each token to {term.top_k} experts, "
                f"but there are {term.experts}",
                ("parallelism", axis.name, "top_k"),
                expected=f"at most {term.experts}",
                help="change `top_k` or `experts`",
                labels=(
                    (("parallelism", axis.name, "experts"), f"{term.experts} experts"),
                ),
            )


def check_unused_capacity(scheme: Scheme) -> Iterator[Finding]:
    """Warns of experts with capacity for more tokens than there are."""
    for axis, term in iter_strategies(scheme, Expert):
        largest_used = math.ceil(100 * term.experts / term.top_k) / 100
        if term.capacity > largest_used >= 1:
            yield Finding(
                "D114",
                f"`capacity = {format_number(term.capacity)}` is more than needed: at "
                f"{format_number(largest_used)}, which is {term.experts} / "
                f"{term.top_k}, an expert has room for all tokens",
                ("parallelism", axis.name, "capacity"),
                expected=f"at most {format_number(largest_used)}",
                severity="warning",
            )
