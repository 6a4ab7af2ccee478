"""The factory of each term of the language, one row per term.

A new algorithm needs one file in these folders and one row here.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from diamond.compiler.exchange.centralization.adasum import adasum
from diamond.compiler.exchange.centralization.allreduce import allreduce
from diamond.compiler.exchange.centralization.gossip import gossip
from diamond.compiler.exchange.centralization.majority import majority
from diamond.compiler.exchange.centralization.parameter_server import (
    group_leaves,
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
    skip_vectors,
)
from diamond.compiler.exchange.correction.proximal import proximal
from diamond.compiler.exchange.correction.scaffold import scaffold
from diamond.compiler.exchange.outer.average import average
from diamond.compiler.exchange.outer.bmuf import bmuf
from diamond.compiler.exchange.outer.nesterov import nesterov
from diamond.compiler.exchange.outer.slowmo import slowmo
from diamond.compiler.exchange.payloads.compressed_mean import compressed_mean
from diamond.compiler.exchange.payloads.uncompressed import (
    find_uncompressed,
    leave_uncompressed,
)
from diamond.compiler.exchange.staleness import DelayDistribution, make_distribution
from diamond.compiler.random_bits import Stream
from diamond.dsl import vocabulary
from diamond.dsl.vocabulary.tables import check_implementations
from diamond.dsl.vocabulary.traits import BLOCKWISE_CODECS, VECTOR_CODECS

T = TypeVar("T")
Form = TypeVar("Form", Codec, Compressor)


def _make_allreduce(term: Any, compression: Any, context: ExchangeContext) -> Mixer:
    if term.reduce == "adasum":
        return adasum(
            wire=context.wire,
            sharding_axes=context.sharding_axes,
            stacked=frozenset(i for i, t in enumerate(context.tensors) if t.is_stacked),
        )
    if term.reduce == "majority":
        # A vote replaces the codec, except for the tensors that the term excludes.
        return majority(
            wire=context.wire,
            uncompressed=_uncompressed_leaves(compression, context, none()),
        )
    return allreduce(
        wire=context.wire,
        compressor=make_compressor(compression, context),
        algorithm=term.algorithm,
    )


def _make_server(term: Any, compression: Any, context: ExchangeContext) -> Mixer:
    codec = make_codec(compression)
    terms = context.all_compressions or (compression,)
    blocks = [make_codec(term).block for term in terms]
    uncompressed = [
        _uncompressed_leaves(term, context, make_codec(term)) for term in terms
    ]
    return parameter_server(
        wire=context.wire,
        codec=codec,
        groups=group_leaves(blocks, uncompressed, len(context.tensors)),
        uncompressed=_uncompressed_leaves(compression, context, codec),
        shards=term.shards,
        backup=term.backup,
    )


def _make_local(term: Any, context: ExchangeContext, **options: Any) -> Rule:
    outer = make_outer(term.outer, context)
    if term.fragments == 1 and term.delay == 0 and term.merge == 0:
        correction = NO_CORRECTION
        if term.correction is not None:
            correction = _look_up(CORRECTIONS, term.correction)(term.correction, term)
        return local(
            every=term.every,
            outer=outer,
            optimizer_state=term.state,
            correction=correction,
            **options,
        )
    return streaming(
        every=term.every,
        outer=outer,
        delay=term.delay,
        merge=term.merge,
        progress=term.progress,
    )


CODECS: dict[type, Callable[[Any], Codec]] = {
    vocabulary.NoCompression: lambda term: none(),
    vocabulary.Cast: lambda term: cast(to=term.to, feedback=term.feedback),
    vocabulary.Int8: lambda term: int8(block=term.block, feedback=term.feedback),
    vocabulary.Int4: lambda term: int4(block=term.block, feedback=term.feedback),
    vocabulary.Qsgd: lambda term: qsgd(bits=term.bits, bucket=term.bucket),
    vocabulary.Sign: lambda term: sign(block=term.block, feedback=term.feedback),
}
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
        seed=context.wire.shared_seed_for(Stream.FACTORS),
    ),
    vocabulary.Ternary: lambda term, context: ternary(
        clip=term.clip, size=context.wire.size
    ),
    vocabulary.OneBit: lambda term, context: onebit(
        warm=term.start > 0, adam=context.adam, size=context.wire.size
    ),
    vocabulary.Gradiveq: lambda term, context: gradiveq(
        slice=term.slice,
        keep=term.keep,
        every=term.every,
        feedback=term.feedback,
        seed=context.wire.shared_seed_for(Stream.BASES),
    ),
}
MIXERS: dict[type, Callable[[Any, Any, ExchangeContext], Mixer]] = {
    vocabulary.AllReduce: _make_allreduce,
    vocabulary.ParameterServer: _make_server,
    vocabulary.Gossip: lambda term, compression, context: gossip(
        wire=context.wire,
        codec=make_codec(compression),
        uncompressed=_uncompressed_leaves(
            compression, context, make_codec(compression)
        ),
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
        size=context.wire.size,
    ),
}
CORRECTIONS: dict[type, Callable[[Any, vocabulary.Local], DriftCorrection]] = {
    vocabulary.Scaffold: lambda term, rule: scaffold(every=rule.every),
    vocabulary.Proximal: lambda term, rule: proximal(mu=term.mu),
}
RULES: dict[type, Callable[..., Rule]] = {
    vocabulary.Synchronous: lambda term, context, **options: synchronous(),
    vocabulary.Pipelined: lambda term, context, **options: pipelined(delay=term.delay),
    vocabulary.StaleSynchronous: lambda term, context, **options: stale_synchronous(
        distribution=_make_delays(term.delays, term.bound), wire=context.wire
    ),
    vocabulary.Asynchronous: lambda term, context, **options: asynchronous(
        max_staleness=term.max_staleness,
        compensation=term.compensation,
        strength=term.strength,
        distribution=_make_delays(term.delays, term.max_staleness),
        wire=context.wire,
    ),
    vocabulary.Hogwild: lambda term, context, **options: hogwild(
        max_staleness=term.max_staleness,
        wire=context.wire,
        global_positions=context.global_positions,
    ),
    vocabulary.Local: _make_local,
    vocabulary.Elastic: lambda term, context, **options: elastic(
        every=term.every, rho=term.rho, wire=context.wire
    ),
}

# A missing implementation fails at import, not in the middle of a run.
_FILE = "of compiler/exchange/tables.py"
check_implementations("compression", (*CODECS, *COMPRESSORS), f"CODECS {_FILE}")
check_implementations("centralization", MIXERS, f"MIXERS {_FILE}")
check_implementations("outer", OUTERS, f"OUTERS {_FILE}")
check_implementations("correction", CORRECTIONS, f"CORRECTIONS {_FILE}")
check_implementations("consistency", RULES, f"RULES {_FILE}")
assert set(BLOCKWISE_CODECS) <= set(CODECS), (
    "a codec declared `is_blockwise` needs a row in CODECS"
)


def make_codec(term: Any) -> Codec:
    """Builds the codec of a compression term in CODECS."""
    return _skip_vectors(_look_up(CODECS, term)(term), term)


def make_compressor(term: Any, context: ExchangeContext) -> Compressor:
    """Builds the compressor of a compression term, which may skip some leaves."""
    if type(term) in CODECS:
        compressor = compressed_mean(make_codec(term), context.wire.size)
    else:
        compressor = _skip_vectors(_look_up(COMPRESSORS, term)(term, context), term)
    reasons = find_uncompressed(
        context.tensors, compressor, getattr(term, "exclude", ())
    )
    return leave_uncompressed(compressor, reasons, len(context.tensors))


def _skip_vectors(codec: Form, term: Any) -> Form:
    """Makes a codec or compressor skip vectors, unless it `encodes_vectors`."""
    if isinstance(term, VECTOR_CODECS):
        return codec
    return codec._replace(
        skip_reason=lambda shape: skip_vectors(shape) or codec.skip_reason(shape)
    )


def make_mixer(
    centralization: Any, compression: Any, context: ExchangeContext
) -> Mixer:
    """Builds the mixer of a centralization term and a compression term."""
    return _look_up(MIXERS, centralization)(centralization, compression, context)


def make_outer(term: Any, context: ExchangeContext) -> OuterOptimizer:
    """Builds the outer step of an outer term."""
    return _look_up(OUTERS, term)(term, context)


def make_rule(
    consistency: Any,
    centralization: Any,
    context: ExchangeContext,
    *,
    is_exact: bool,
    has_anchor: bool | None = None,
) -> Rule:
    """Builds the rule of a consistency term.

    Args:
        consistency: The term.
        centralization: That of the same axis. Under gossip the rule is always to mix
            parameters, and the term only says how often.
        context: Where the exchange takes place.
        is_exact: Whether the mean is exact.
        has_anchor: As for `local`.
    """
    if isinstance(centralization, vocabulary.Gossip):
        return average_parameters(every=getattr(consistency, "every", 1))
    return _look_up(RULES, consistency)(
        consistency, context, is_exact=is_exact, has_anchor=has_anchor
    )


def is_exact(compression: Any, centralization: Any) -> bool:
    """Whether parameters can be averaged directly, instead of their displacements.

    Gossip always does so. Otherwise codecs, votes and adaptive sums are applied to
    displacements since the last exchange: these are smaller, so the error is, too.
    """
    if isinstance(centralization, vocabulary.Gossip):
        return True
    if getattr(centralization, "reduce", "mean") != "mean":
        return False
    return type(compression) in CODECS and make_codec(compression).is_exact


def _uncompressed_leaves(
    compression: Any, context: ExchangeContext, codec: Codec
) -> frozenset[int]:
    """Returns the indices of the leaves that are sent uncompressed."""
    exclude = getattr(compression, "exclude", ())
    return frozenset(find_uncompressed(context.tensors, codec, exclude))


def _make_delays(term: vocabulary.Delays, bound: int) -> DelayDistribution:
    return make_distribution(
        distribution=term.distribution, mean=term.mean, seed=term.seed, bound=bound
    )


def _look_up(table: dict[type, T], term: Any) -> T:
    """Returns a table's entry for a term's type.

    Raises:
        ValueError: If there is none, for example if a string or a class was given.
    """
    if type(term) in table:
        return table[type(term)]
    built = ", ".join(kind.__name__ for kind in table)
    raise ValueError(f"expected an instance of {built}, not {term!r}")
