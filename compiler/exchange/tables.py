"""Registry that maps the terms of the language to their implementations.

A *term* is a frozen dataclass from `dsl.vocabulary` that holds a user's choice, such as
`Int8(block=256)`. Each table maps a term's class to a factory for one of the interfaces
in `contract.py`. The compiler calls `make_mixer` (the communication) and `make_rule`
(what is averaged, and when) for each exchange between replicas.

To add an algorithm, write its module and add one row here; see
`docs/adding_an_algorithm.md`.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from diamond.compiler.exchange.centralization.adasum import adasum
from diamond.compiler.exchange.centralization.allreduce import allreduce
from diamond.compiler.exchange.centralization.gossip import gossip
from diamond.compiler.exchange.centralization.majority import majority
from diamond.compiler.exchange.centralization.parameter_server import (
    parameter_server,
)
from diamond.compiler.exchange.compression.cast import cast
from diamond.compiler.exchange.compression.dgc import dgc
from diamond.compiler.exchange.compression.gradiveq import gradiveq
from diamond.compiler.exchange.compression.int4 import int4
from diamond.compiler.exchange.compression.int8 import int8
from diamond.compiler.exchange.compression.none import none
from diamond.compiler.exchange.compression.onebit import onebit
from diamond.compiler.exchange.compression.powersgd import powersgd
from diamond.compiler.exchange.compression.qsgd import qsgd
from diamond.compiler.exchange.compression.randomk import randomk
from diamond.compiler.exchange.compression.sign import sign
from diamond.compiler.exchange.compression.ternary import ternary
from diamond.compiler.exchange.compression.topk import topk
from diamond.compiler.exchange.consistency.asynchronous import asynchronous
from diamond.compiler.exchange.consistency.elastic import elastic
from diamond.compiler.exchange.consistency.hogwild import hogwild
from diamond.compiler.exchange.consistency.local import (
    NO_CORRECTION,
    average_parameters,
    local,
)
from diamond.compiler.exchange.consistency.pipelined import pipelined
from diamond.compiler.exchange.consistency.stale_synchronous import stale_synchronous
from diamond.compiler.exchange.consistency.streaming import streaming
from diamond.compiler.exchange.consistency.synchronous import synchronous
from diamond.compiler.exchange.contract import (
    Codec,
    Compressor,
    DriftCorrection,
    ExchangeContext,
    Mixer,
    OuterOptimizer,
    Rule,
)
from diamond.compiler.exchange.correction.proximal import proximal
from diamond.compiler.exchange.correction.scaffold import scaffold
from diamond.compiler.exchange.outer.average import average
from diamond.compiler.exchange.outer.bmuf import bmuf
from diamond.compiler.exchange.outer.nesterov import nesterov
from diamond.compiler.exchange.outer.slowmo import slowmo
from diamond.compiler.exchange.payloads.compressed_mean import compressed_mean
from diamond.compiler.exchange.payloads.shard_layout import group_leaves
from diamond.compiler.exchange.payloads.uncompressed import (
    exempt_leaves,
    find_uncompressed,
    skip_vectors,
)
from diamond.compiler.exchange.staleness import (
    DelayDistribution,
    make_delay_distribution,
)
from diamond.compiler.plan import TensorSpec
from diamond.compiler.random_bits import Stream
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.scheme import Centralization, Compression, Consistency
from diamond.dsl.vocabulary.tables import check_implementations
from diamond.dsl.vocabulary.traits import BLOCKWISE_CODECS, VECTOR_CODECS, is_streaming

Encoder = TypeVar("Encoder", Codec, Compressor)


def _make_allreduce(
    term: Any, compression: Compression, context: ExchangeContext
) -> Mixer:
    if term.reduce == "adasum":
        stacked = frozenset(i for i, t in enumerate(context.tensors) if t.is_stacked)
        return adasum(
            wire=context.wire,
            sharding_axes=context.sharding_axes,
            stacked_indices=stacked,
        )
    if term.reduce == "majority":
        # Voting works for any shape, so only the `exclude` patterns exempt tensors.
        reasons = find_uncompressed(context.tensors, none(), _get_exclude(compression))
        return majority(wire=context.wire, uncompressed=frozenset(reasons))
    return allreduce(
        wire=context.wire,
        compressor=make_compressor(compression, context),
        algorithm=term.algorithm,
    )


def _make_server(
    term: vocabulary.ParameterServer, compression: Compression, context: ExchangeContext
) -> Mixer:
    # The shard layout is fixed for the run, so it must suit every scheduled codec.
    schedule = context.all_compressions or (compression,)
    blocks = [make_codec(phase).block for phase in schedule]
    uncompressed = [find_exempt_leaves(phase, context.tensors) for phase in schedule]
    return parameter_server(
        wire=context.wire,
        codec=make_codec(compression),
        groups=group_leaves(blocks, uncompressed, len(context.tensors)),
        uncompressed=find_exempt_leaves(compression, context.tensors),
        num_owners=term.shards or context.wire.size,
        num_late=term.backup,
    )


def _make_local(
    term: Any, context: ExchangeContext, is_exact: bool, has_anchor: bool
) -> Rule:
    """Builds plain local SGD, or Streaming DiLoCo if any streaming option is set."""
    outer = OUTERS[type(term.outer)](term.outer, context)
    if is_streaming(term):
        return streaming(
            every=term.every,
            outer=outer,
            delay=term.delay,
            merge=term.merge,
            progress=term.progress,
        )
    correction = NO_CORRECTION
    if term.correction is not None:
        correction = CORRECTIONS[type(term.correction)](term.correction, term)
    return local(
        every=term.every,
        outer=outer,
        is_exact=is_exact,
        has_anchor=has_anchor,
        optimizer_state=term.state,
        correction=correction,
    )


# Blockwise encodings, which do not depend on how the payloads are communicated.
CODECS: dict[type, Callable[[Any], Codec]] = {
    vocabulary.NoCompression: lambda term: none(),
    vocabulary.Cast: lambda term: cast(to=term.to, feedback=term.feedback),
    vocabulary.Int8: lambda term: int8(block=term.block, feedback=term.feedback),
    vocabulary.Int4: lambda term: int4(block=term.block, feedback=term.feedback),
    vocabulary.Qsgd: lambda term: qsgd(bits=term.bits, bucket=term.bucket),
    vocabulary.Sign: lambda term: sign(block=term.block, feedback=term.feedback),
}
# Methods that run their own collectives, and so work only with `allreduce`.
COMPRESSORS: dict[type, Callable[[Any, ExchangeContext], Compressor]] = {
    vocabulary.TopK: lambda term, context: topk(
        density=term.density, feedback=term.feedback
    ),
    vocabulary.RandomK: lambda term, context: randomk(
        density=term.density, feedback=term.feedback
    ),
    vocabulary.Dgc: lambda term, context: dgc(
        density=term.density, momentum=term.momentum
    ),
    vocabulary.PowerSgd: lambda term, context: powersgd(
        rank=term.rank,
        feedback=term.feedback,
        seed=context.wire.derive_shared_seed(Stream.FACTORS),
    ),
    vocabulary.Ternary: lambda term, context: ternary(
        clip=term.clip, num_members=context.wire.size
    ),
    # The planner splits `onebit` into two stages, the second with `start = 0`.
    vocabulary.OneBit: lambda term, context: onebit(
        is_warmup=term.start > 0, adam=context.adam, num_members=context.wire.size
    ),
    vocabulary.Gradiveq: lambda term, context: gradiveq(
        slice=term.slice,
        keep=term.keep,
        every=term.every,
        feedback=term.feedback,
        seed=context.wire.derive_shared_seed(Stream.BASES),
    ),
}
MIXERS: dict[type, Callable[[Any, Any, ExchangeContext], Mixer]] = {
    vocabulary.AllReduce: _make_allreduce,
    vocabulary.ParameterServer: _make_server,
    vocabulary.Gossip: lambda term, compression, context: gossip(
        wire=context.wire,
        codec=make_codec(compression),
        uncompressed=find_exempt_leaves(compression, context.tensors),
        topology=term.topology,
        push_sum=term.push_sum,
    ),
}
OUTERS: dict[type, Callable[[Any, ExchangeContext], OuterOptimizer]] = {
    vocabulary.Average: lambda term, context: average(),
    vocabulary.Nesterov: lambda term, context: nesterov(
        lr=term.lr, momentum=term.momentum
    ),
    vocabulary.SlowMo: lambda term, context: slowmo(lr=term.lr, momentum=term.momentum),
    vocabulary.Bmuf: lambda term, context: bmuf(
        lr=term.lr,
        momentum=term.momentum,
        nesterov=term.nesterov,
        num_replicas=context.wire.size,
    ),
}
CORRECTIONS: dict[type, Callable[[Any, vocabulary.Local], DriftCorrection]] = {
    vocabulary.Scaffold: lambda term, rule: scaffold(every=rule.every),
    vocabulary.Proximal: lambda term, rule: proximal(mu=term.mu),
}
# `local` also depends on the compression, so `make_rule` builds it separately.
RULES: dict[type, Callable[[Any, ExchangeContext], Rule]] = {
    vocabulary.Synchronous: lambda term, context: synchronous(),
    vocabulary.Pipelined: lambda term, context: pipelined(delay=term.delay),
    vocabulary.StaleSynchronous: lambda term, context: stale_synchronous(
        distribution=_make_delays(term.delays, term.bound), wire=context.wire
    ),
    vocabulary.Asynchronous: lambda term, context: asynchronous(
        max_staleness=term.max_staleness,
        compensation=term.compensation,
        strength=term.strength,
        distribution=_make_delays(term.delays, term.max_staleness),
        wire=context.wire,
    ),
    vocabulary.Hogwild: lambda term, context: hogwild(
        max_staleness=term.max_staleness,
        wire=context.wire,
        global_positions=context.global_positions,
    ),
    vocabulary.Elastic: lambda term, context: elastic(
        every=term.every, rho=term.rho, wire=context.wire
    ),
}

# A missing implementation fails at import, not in the middle of a run.
_LOCATION = "of compiler/exchange/tables.py"
check_implementations(
    "compression", (*CODECS, *COMPRESSORS), f"CODECS or COMPRESSORS {_LOCATION}"
)
check_implementations("centralization", MIXERS, f"MIXERS {_LOCATION}")
check_implementations("outer", OUTERS, f"OUTERS {_LOCATION}")
check_implementations("correction", CORRECTIONS, f"CORRECTIONS {_LOCATION}")
check_implementations("consistency", (*RULES, vocabulary.Local), f"RULES {_LOCATION}")
assert set(BLOCKWISE_CODECS) <= set(CODECS), (
    "a codec declared `is_blockwise` needs a row in CODECS"
)


def make_codec(term: object) -> Codec:
    """Builds the codec for a blockwise compression term.

    Example:
        >>> make_codec(vocabulary.Int8(block=64)).block
        64
    """
    return _exempt_vectors(CODECS[type(term)](term), term)


def make_compressor(term: Compression, context: ExchangeContext) -> Compressor:
    """Builds the compressor for any compression term.

    Tensors that match the term's `exclude` patterns, or whose shape the algorithm
    skips, are averaged uncompressed.
    """
    if type(term) in CODECS:
        compressor = compressed_mean(make_codec(term), context.wire.size)
    else:
        compressor = _exempt_vectors(COMPRESSORS[type(term)](term, context), term)
    reasons = find_uncompressed(context.tensors, compressor, _get_exclude(term))
    return exempt_leaves(compressor, reasons, len(context.tensors))


def _exempt_vectors(codec: Encoder, term: object) -> Encoder:
    """Makes a codec or compressor skip vectors, unless it `encodes_vectors`."""
    if isinstance(term, VECTOR_CODECS):
        return codec
    return codec._replace(
        skip_reason=lambda shape: skip_vectors(shape) or codec.skip_reason(shape)
    )


def make_mixer(
    centralization: Centralization, compression: Compression, context: ExchangeContext
) -> Mixer:
    """Builds the communication of an exchange: all-reduce, server or gossip."""
    return MIXERS[type(centralization)](centralization, compression, context)


def make_rule(
    consistency: Consistency,
    centralization: Centralization,
    context: ExchangeContext,
    *,
    is_exact: bool,
    has_anchor: bool = False,
) -> Rule:
    """Builds the rule that determines what replicas average, and when.

    Args:
        consistency: The consistency term, e.g. `Local(every=8)`.
        centralization: The centralization term of the same axis. Gossip always averages
            parameters and takes only the period from `consistency`.
        context: Axis and tensors of the exchange.
        is_exact: Whether parameters can be averaged directly; see
            `can_average_directly`.
        has_anchor: Whether `local` must store the parameters of the last exchange even
            if it averages directly, because another phase of the run needs them.
    """
    if isinstance(centralization, vocabulary.Gossip):
        every = consistency.every if isinstance(consistency, vocabulary.Local) else 1
        return average_parameters(every=every)
    if isinstance(consistency, vocabulary.Local):
        return _make_local(consistency, context, is_exact, has_anchor)
    return RULES[type(consistency)](consistency, context)


def can_average_directly(
    compression: Compression, centralization: Centralization
) -> bool:
    """Returns whether parameters can be averaged directly.

    Gossip always mixes parameters. Otherwise lossy codecs, majority votes and Adasum
    are applied to the displacement since the last exchange, which is smaller than the
    parameters and so incurs a smaller error.
    """
    match centralization:
        case vocabulary.Gossip():
            return True
        case vocabulary.AllReduce(reduce=reduce) if reduce != "mean":
            return False
    return type(compression) in CODECS and make_codec(compression).is_exact


def find_exempt_leaves(
    term: Compression, tensors: Sequence[TensorSpec]
) -> frozenset[int]:
    """Returns the indices of the leaves that the term excludes or its codec skips."""
    return frozenset(find_uncompressed(tensors, make_codec(term), _get_exclude(term)))


def _get_exclude(term: Compression) -> tuple[str, ...]:
    return getattr(term, "exclude", ())


def _make_delays(term: vocabulary.Delays, bound: int) -> DelayDistribution:
    return make_delay_distribution(
        distribution=term.distribution, mean=term.mean, seed=term.seed, bound=bound
    )
