"""Dispatches a scheme's `compression` clause to its NumPy reference codec.

A codec compresses the arrays (leaves) that the model replicas along a mesh axis (the
members) exchange. Its `config` is the dataclass of settings from the scheme, such as
`Int8(block=256)`. Each codec has a row in one of three tables:

    BLOCK_CODECS  quantize the concatenated leaves block by block
    LEAF_CODECS   average each leaf separately
    TREE_CODECS   handle all leaves themselves

The warm-ups of `powersgd` and `dgc` are not handled here. Callers first resolve them to
the codec of the current step with `Agreement.codec_at`.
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
    TileTopK,
    TopK,
)
from diamond.dsl.vocabulary.plugins import PluginCodec, get_term_kind
from diamond.dsl.vocabulary.registry import check_implementations
from diamond.runtime.core.reference.compression import (
    absmax,
    cast,
    dgc,
    gradiveq,
    onebit,
    own,
    powersgd,
    qsgd,
    randomk,
    sign,
    ternary,
    tile_topk,
    topk,
)
from diamond.runtime.core.reference.compression.blockwise import BlockCodec
from diamond.runtime.core.reference.compression.leafwise import LeafCodec
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.vectors import Leaves, average_leaves

State = Any  # One member's codec state, opaque outside the codec.
MeanAndStates = tuple[Leaves, list[State]]


class TreeCodec(NamedTuple):
    """A codec that directly implements this module's `init` and `all_reduce`."""

    init: Callable[[Any, Leaves, int, ExchangeContext], State]
    all_reduce: Callable[
        [Any, list[Leaves], list[State], ExchangeContext], MeanAndStates
    ]


BLOCK_CODECS: dict[type[Term], BlockCodec] = {
    Cast: BlockCodec(cast.round_trip),
    Int8: BlockCodec(absmax.round_trip, block_size=lambda config: config.block),
    Int4: BlockCodec(absmax.round_trip, block_size=lambda config: config.block),
    Qsgd: BlockCodec(qsgd.round_trip, block_size=lambda config: config.bucket),
    Sign: BlockCodec(sign.round_trip, block_size=lambda config: config.block),
    PluginCodec: BlockCodec(own.round_trip, block_size=lambda config: config.block),
}
LEAF_CODECS: dict[type[Term], LeafCodec] = {
    Ternary: LeafCodec(ternary.init, ternary.average_leaf),
    TopK: LeafCodec(topk.init, topk.average_leaf),
    TileTopK: LeafCodec(topk.init, tile_topk.average_leaf),
    RandomK: LeafCodec(topk.init, randomk.average_leaf),
    Dgc: LeafCodec(dgc.init, dgc.average_leaf, dgc.init_dense, dgc.update_dense),
    PowerSgd: LeafCodec(powersgd.init, powersgd.average_leaf),
    Gradiveq: LeafCodec(gradiveq.init, gradiveq.average_leaf),
}
TREE_CODECS: dict[type[Term], TreeCodec] = {
    NoCompression: TreeCodec(
        init=lambda config, leaves, num_members, context: None,
        all_reduce=lambda config, values, states, _: (average_leaves(values), states),
    ),
    OneBit: TreeCodec(onebit.init, onebit.all_reduce),
}

_CODECS: dict[type[Term], BlockCodec | LeafCodec | TreeCodec] = {
    **BLOCK_CODECS,
    **LEAF_CODECS,
    **TREE_CODECS,
}
# Fails at import time if the language has a codec without a reference.
check_implementations(
    "compression", _CODECS, "a table of runtime/core/reference/compression/registry.py"
)


def init(
    config: Term, leaves: Leaves, num_members: int, context: ExchangeContext
) -> State:
    """Returns the initial codec state. It is never mutated, so members can share it.

    Args:
        config: Codec settings.
        leaves: Arrays with the shapes and dtype that one member will send.
        num_members: Size of the group for `all_reduce`. Pass 1 for `push`, which has no
            second quantization phase, just like a mean over a single member.
        context: Leaf paths and the inputs to the random seeds. `index` is ignored.
    """
    return _CODECS[get_term_kind(config)].init(config, leaves, num_members, context)


def all_reduce(
    config: Term, values: list[Leaves], states: list[State], context: ExchangeContext
) -> MeanAndStates:
    """Simulates a compressed all-reduce.

    Args:
        config: Codec settings.
        values: Arrays to average, indexed `[member][leaf]`.
        states: Each member's state, from `init` or the previous call.
        context: Leaf paths and the inputs to the random seeds.

    Returns:
        The mean of each leaf, which all members share, and each member's new state.

    Example:
        >>> import numpy as np
        >>> values = [[np.array([3.0])], [np.array([1.0])]]
        >>> context = ExchangeContext("site", paths=("w",), index=0)
        >>> all_reduce(NoCompression(), values, [None, None], context)
        ([array([2.])], [None, None])
    """
    return _CODECS[get_term_kind(config)].all_reduce(config, values, states, context)


def push(
    config: Term,
    values: list[Leaves],
    states: list[State],
    context: ExchangeContext,
    *,
    seed_by_leaf: bool = False,
) -> tuple[list[Leaves], list[State]]:
    """Simulates compressed point-to-point messages, to a server or a gossip neighbor.

    Args:
        config: Settings of `none` or a block codec. Other codecs cannot push.
        values: Arrays to send, indexed `[member][leaf]`.
        states: Each member's state, from `init` or the previous call.
        context: Leaf paths and the inputs to the random seeds.
        seed_by_leaf: Whether to seed the rounding noise separately for each leaf.

    Returns:
        `values` as a receiver decodes them, and each member's new state.
    """
    if isinstance(config, NoCompression):
        return values, states
    codec = BLOCK_CODECS[get_term_kind(config)]
    return codec.push(config, values, states, context, seed_by_leaf=seed_by_leaf)
