"""Dispatches a scheme's `centralization` clause to its NumPy reference.

The clause selects how the model replicas along a mesh axis (the members) combine their
values: by an all-reduce (mean, Adasum or majority vote), through a parameter server, or
by gossip. `reference.exchange` calls this module for one group of members at a time.
Gossip gives every member a different result, so it uses only `init`.
"""

from typing import Any

from diamond.dsl.vocabulary import AllReduce, Gossip, ParameterServer, Sign, Term
from diamond.runtime.reference import compression
from diamond.runtime.reference.centralization import adasum, majority, parameter_server
from diamond.runtime.reference.context import ExchangeContext
from diamond.runtime.reference.vectors import Leaves


def init(
    term: Term, codec: Term, leaves: Leaves, num_members: int, context: ExchangeContext
) -> list[Any]:
    """Returns each member's initial codec state.

    Args:
        term: The `centralization` clause, which determines the residuals needed.
        codec: The `compression` clause.
        leaves: Arrays with the shapes and dtype that one member will send.
        num_members: Size of the group that exchanges.
        context: Leaf paths and the inputs to the random seeds.
    """
    if isinstance(term, ParameterServer | Gossip):
        return compression.init_push(codec, leaves, num_members, context)
    return compression.init(codec, leaves, num_members, context)


def reduce_group(
    term: AllReduce | ParameterServer,
    codec: Term,
    values: list[Leaves],
    states: list[Any],
    context: ExchangeContext,
) -> tuple[Leaves, list[Any]]:
    """Reduces the members' values to a single result that all of them receive.

    Args:
        term: The `centralization` clause.
        codec: The codec that is active at this step.
        values: Arrays to reduce, indexed `[member][leaf]`.
        states: Each member's codec state.
        context: Leaf paths and the inputs to the random seeds.

    Returns:
        The reduced leaves, and each member's new codec state.

    Example:
        >>> import numpy as np
        >>> from diamond.dsl.vocabulary import NoCompression
        >>> values = [[np.ones(1)], [-np.ones(1)]]
        >>> context = ExchangeContext("host", paths=("w",), index=0)
        >>> reduce_group(AllReduce(), NoCompression(), values, [None, None], context)[0]
        [array([0.])]
    """
    if isinstance(term, ParameterServer):
        return parameter_server.average_pushes(term, codec, values, states, context)
    if term.reduce == "adasum":
        return adasum.reduce_pairwise(values), states
    if term.reduce == "majority":
        # The legality check rejects a majority vote with any other codec.
        assert isinstance(codec, Sign)
        return majority.majority_vote(codec, values, context.paths), states
    # `term.algorithm` (ring, tree, ...) only routes messages, so it is ignored.
    return compression.all_reduce(codec, values, states, context)
