"""Tells how the tokens of a mixture of experts are routed.

Either a `transformer` has `experts`, and the strategy `expert` only places them, or
that strategy also declares them. The functions here give the settings of both forms as
one `Expert`.
"""

from dataclasses import replace

from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Expert
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.scheme import Scheme

# Both `transformer` and `expert` have these arguments.
MIXTURE_SETTINGS = "experts", "top_k", "balance"


def find_own_experts(model: object) -> Expert | None:
    """Returns the routing of a model that has `experts`, which drops no token."""
    if not isinstance(model, Transformer) or model.experts is None:
        return None
    return Expert(model.experts, model.top_k, None, model.balance)


def find_experts(scheme: Scheme) -> Expert | None:
    """Returns the routing of the scheme's mixture, or None if it has no experts."""
    own = find_own_experts(scheme.model)
    if own is None:
        strategies = (clause.strategy for clause in scheme.parallelism)
        return next((each for each in strategies if isinstance(each, Expert)), None)
    for _, strategy in iter_active_strategies(scheme, Expert):
        return replace(own, capacity=strategy.capacity)
    return own


def normalizes_top_k(model: Transformer, top_k: int) -> bool:
    """Returns whether the weights of a token's experts are scaled to a sum of 1."""
    # A single weight would become 1, and pass no gradient to the router.
    return top_k > 1 if model.top_k_norm is None else model.top_k_norm


def may_drop_tokens(routing: Expert) -> bool:
    """Returns whether an expert could lack room for some tokens that choose it.

    Example:
        >>> [may_drop_tokens(Expert(8, 2, capacity)) for capacity in (None, 1.25, 4.0)]
        [False, True, False]
    """
    capacity = routing.capacity
    return capacity is not None and capacity * routing.top_k < routing.experts
