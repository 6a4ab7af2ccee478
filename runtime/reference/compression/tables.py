"""The implementations of all codecs, and their common interface.

A codec is of one of three kinds:

block  encodes one long vector by blocks: see `blockwise`
leaf   forms the mean of each compressed leaf separately: see `leafwise`
whole  forms the mean of all leaves at once

A codec has a state for each member, whose type only the codec knows. The `start` of
`powersgd` and the `warmup` of `dgc` are not used here: they select other codecs for
some steps (`Agreement.codec_at`).
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from diamond.dsl.vocabulary import (
    Cast,
    Dgc,
    Gradiveq,
    Int4,
    Int8,
    NoCompression,
    OneBit,
    PowerSgd,
    Qsgd,
    RandomK,
    Sign,
    Term,
    Ternary,
    TopK,
)
from diamond.dsl.vocabulary.tables import check_implementations
from diamond.runtime.reference.compression import (
    blockwise,
    cast,
    dgc,
    gradiveq,
    int4,
    int8,
    leafwise,
    none,
    onebit,
    powersgd,
    qsgd,
    randomk,
    sign,
    ternary,
    topk,
)
from diamond.runtime.reference.compression.blockwise import BlockCodec
from diamond.runtime.reference.compression.leafwise import LeafCodec
from diamond.runtime.reference.vectors import ExchangeContext, Leaves

State = Any
Mean = tuple[Leaves, list[State]]


class TreeCodec(NamedTuple):
    """A codec that treats all leaves together."""

    init: Callable[[Any, Leaves, int, ExchangeContext], list[State]]
    mean: Callable[[Any, list[Leaves], list[State], ExchangeContext], Mean]


BLOCK_CODECS: dict[type[Term], BlockCodec] = {
    Cast: BlockCodec(cast.block_size, cast.round_trip),
    Int8: BlockCodec(int8.block_size, int8.round_trip),
    Int4: BlockCodec(int4.block_size, int4.round_trip),
    Qsgd: BlockCodec(qsgd.block_size, qsgd.round_trip),
    Sign: BlockCodec(sign.block_size, sign.round_trip, needs_mask=True),
}
LEAF_CODECS: dict[type[Term], LeafCodec] = {
    Ternary: LeafCodec(ternary.init, ternary.exchange),
    TopK: LeafCodec(topk.init, topk.exchange),
    RandomK: LeafCodec(randomk.init, randomk.exchange),
    Dgc: LeafCodec(dgc.init, dgc.exchange, dgc.init_dense, dgc.update_dense),
    PowerSgd: LeafCodec(powersgd.init, powersgd.exchange),
    Gradiveq: LeafCodec(gradiveq.init, gradiveq.exchange),
}
TREE_CODECS: dict[type[Term], TreeCodec] = {
    NoCompression: TreeCodec(none.init, none.mean),
    OneBit: TreeCodec(onebit.init, onebit.mean),
}

_HERE = "a table of runtime/reference/compression/tables.py"
check_implementations("compression", (*BLOCK_CODECS, *LEAF_CODECS, *TREE_CODECS), _HERE)


def init(
    term: Term, leaves: Leaves, size: int, context: ExchangeContext
) -> list[State]:
    """Returns the initial state of each member.

    Args:
        term: The codec.
        leaves: Leaves with the shapes and the type of those that will be exchanged.
        size: The number of members.
        context: The axis and the paths; its count is not used.
    """
    kind = type(term)
    if kind in BLOCK_CODECS:
        return list(blockwise.init(BLOCK_CODECS[kind], term, leaves, size, context))
    if kind in LEAF_CODECS:
        return list(leafwise.init(LEAF_CODECS[kind], term, leaves, size, context))
    return TREE_CODECS[kind].init(term, leaves, size, context)


def mean(
    term: Term, values: list[Leaves], states: list[State], context: ExchangeContext
) -> Mean:
    """Returns the mean that every member gets, and each member's new state.

    Example:
        >>> import numpy as np
        >>> values = [[np.array([3.0])], [np.array([1.0])]]
        >>> mean(
        ...     NoCompression(),
        ...     values,
        ...     [None, None],
        ...     ExchangeContext("site", ("w",), 0),
        ... )
        ([array([2.])], [None, None])
    """
    kind = type(term)
    if kind in BLOCK_CODECS:
        return blockwise.mean(BLOCK_CODECS[kind], term, values, states, context)
    if kind in LEAF_CODECS:
        return leafwise.mean(LEAF_CODECS[kind], term, values, states, context)
    return TREE_CODECS[kind].mean(term, values, states, context)


def init_push(
    term: Term, leaves: Leaves, size: int, context: ExchangeContext
) -> list[State]:
    """Returns each member's initial state for pushes."""
    if isinstance(term, NoCompression):
        return none.init(term, leaves, size, context)
    return list(
        blockwise.init_push(BLOCK_CODECS[type(term)], term, leaves, size, context)
    )


def push(
    term: Term,
    values: list[Leaves],
    states: list[State],
    context: ExchangeContext,
    *,
    by_leaf: bool = False,
) -> tuple[list[Leaves], list[State]]:
    """Returns each member's values after decoding, without a mean.

    Only `none` and the block codecs support this. With `by_leaf`, each leaf has its own
    random numbers.
    """
    if isinstance(term, NoCompression):
        return values, states
    codec = BLOCK_CODECS[type(term)]
    return blockwise.push(codec, term, values, states, context, by_leaf=by_leaf)
