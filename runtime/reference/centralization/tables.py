"""Combines the values of the members along an axis.

All members get the mean, or an alternative:

`allreduce`                      the mean, for every algorithm
`allreduce(reduce = adasum)`     see `adasum`
`allreduce(reduce = majority)`   see `majority`
`parameter_server`               see `parameter_server`

`gossip` is separate, since each member gets a different result; see `gossip`.
"""

from typing import Any

from diamond.dsl.vocabulary import Gossip, ParameterServer, Sign, Term
from diamond.runtime.reference import compression
from diamond.runtime.reference.centralization import adasum, majority, parameter_server
from diamond.runtime.reference.vectors import ExchangeContext, Leaves

Mean = tuple[Leaves, list[Any]]


def init(
    term: Term, codec: Term, leaves: Leaves, size: int, context: ExchangeContext
) -> list[Any]:
    """Returns the codec's initial state for each member."""
    if isinstance(term, ParameterServer | Gossip):
        return compression.init_push(codec, leaves, size, context)
    return compression.init(codec, leaves, size, context)


def mean(
    term: Any,
    codec: Term,
    values: list[Leaves],
    states: list[Any],
    context: ExchangeContext,
) -> Mean:
    """Returns the result, and the codec's new state for each member.

    Example:
        >>> import numpy as np
        >>> from diamond.dsl.vocabulary import AllReduce
        >>> from diamond.dsl.vocabulary import NoCompression
        >>> values, meeting = (
        ...     [[np.ones(1)], [-np.ones(1)]],
        ...     ExchangeContext("a", ("w",), 0),
        ... )
        >>> mean(AllReduce(), NoCompression(), values, [None, None], meeting)[0]
        [array([0.])]
    """
    if isinstance(term, ParameterServer):
        return parameter_server.mean(term, codec, values, states, context)
    if term.reduce == "adasum":
        return adasum.combine(values), states
    if term.reduce == "majority":
        assert isinstance(codec, Sign)
        return majority.majority_vote(codec, values, context.paths), states
    return compression.mean(codec, values, states, context)
