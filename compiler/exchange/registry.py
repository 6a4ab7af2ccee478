"""Registry that maps the terms of the language to their implementations.

A *term* is a frozen dataclass from `dsl.vocabulary` that holds a user's choice, such as
`Int8(block=256)`. Each table maps a term's class to a factory for one of the interfaces
in `contract.py`. The compiler calls `make_mixer` (the communication) and `make_rule`
(what is averaged, and when) for each exchange between replicas.

To add an algorithm, write its module and add one row here; see
`docs/development/adding_an_algorithm.md`.
"""

from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from functools import partial
from typing import Any

from diamond.compiler.backend.random_bits import Stream
from diamond.compiler.exchange.centralization.adasum import adasum
from diamond.compiler.exchange.centralization.allreduce import allreduce
from diamond.compiler.exchange.centralization.choco import choco
from diamond.compiler.exchange.centralization.gossip import gossip
from diamond.compiler.exchange.centralization.majority import majority
from diamond.compiler.exchange.centralization.masked import common_int8, sum_as_integers
from diamond.compiler.exchange.centralization.parameter_server import parameter_server
from diamond.compiler.exchange.centralization.robust import robust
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
from diamond.compiler.exchange.compression.tile_topk import tile_topk
from diamond.compiler.exchange.compression.topk import topk
from diamond.compiler.exchange.consistency.asynchronous import asynchronous
from diamond.compiler.exchange.consistency.buffered import buffered
from diamond.compiler.exchange.consistency.elastic import elastic
from diamond.compiler.exchange.consistency.hogwild import hogwild
from diamond.compiler.exchange.consistency.local import (
    NO_CORRECTION,
    average_parameters,
    local,
    mix_outer_steps,
)
from diamond.compiler.exchange.consistency.mixing import (
    mix_parameters,
    offer_old_parameters,
    offer_released_updates,
)
from diamond.compiler.exchange.consistency.pipelined import pipelined
from diamond.compiler.exchange.consistency.queued import queued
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
from diamond.compiler.exchange.outer.fedopt import fedopt
from diamond.compiler.exchange.outer.nesterov import nesterov
from diamond.compiler.exchange.outer.slowmo import slowmo
from diamond.compiler.exchange.own_codec import make_own_codec
from diamond.compiler.exchange.own_rule import plugin_rule
from diamond.compiler.exchange.payloads.compressed_mean import compressed_mean
from diamond.compiler.exchange.payloads.gathered import make_gatherer
from diamond.compiler.exchange.payloads.shard_layout import group_leaves
from diamond.compiler.exchange.payloads.uncompressed import (
    exempt_leaves,
    find_uncompressed,
    skip_vectors,
)
from diamond.compiler.exchange.rule_calls import RuleCalls
from diamond.compiler.exchange.staleness import make_delay_distribution
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import TensorSpec
from diamond.dsl import vocabulary
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.plugins import PluginCodec, PluginRule, get_term_kind
from diamond.dsl.vocabulary.queries.traits import (
    BLOCKWISE_CODECS,
    VECTOR_CODECS,
    count_queued_rounds,
    get_consensus_rate,
    is_choco,
    is_encoded_once,
    is_streaming,
)
from diamond.dsl.vocabulary.registry import check_implementations
from diamond.dsl.vocabulary.scheme import Centralization, Compression, Consistency


def _make_allreduce(
    config: Any, compression: Compression, context: ExchangeContext
) -> Mixer:
    if config.reduce == "adasum":
        stacked = frozenset(i for i, t in enumerate(context.tensors) if t.is_stacked)
        return adasum(
            wire=context.wire,
            sharding_axes=context.sharding_axes,
            stacked_indices=stacked,
        )
    if config.is_robust:
        codec = make_codec(compression) if has_codec(compression) else compression
        gatherer = make_gatherer(codec, context.tensors, _get_exclude(compression))
        return robust(
            wire=context.wire,
            gatherer=gatherer,
            reduce=config.reduce,
            faulty=config.faulty,
        )
    if config.reduce == "majority":
        # Voting works for any shape, so only the `exclude` patterns exempt tensors.
        reasons = find_uncompressed(context.tensors, none(), _get_exclude(compression))
        return majority(wire=context.wire, uncompressed=frozenset(reasons))
    context = context._replace(centralization=config)
    return allreduce(
        wire=sum_as_integers(context.wire) if config.masked else context.wire,
        compressor=make_compressor(compression, context, is_masked=config.masked),
        algorithm=config.algorithm,
    )


def _make_server(
    config: vocabulary.ParameterServer,
    compression: Compression,
    context: ExchangeContext,
) -> Mixer:
    def find_codec(term: Compression) -> Compression:
        # A compressor makes messages of its own, and so leaves the shards as they are.
        return term if has_codec(term) else vocabulary.NoCompression()

    # The shard layout is fixed for the run, so it must suit every scheduled codec.
    schedule = list(map(find_codec, context.all_compressions or (compression,)))
    blocks = [make_codec(phase).block for phase in schedule]
    uncompressed = [find_exempt_leaves(phase, context.tensors) for phase in schedule]
    codec = find_codec(compression)
    return parameter_server(
        wire=context.wire,
        codec=make_codec(codec),
        groups=group_leaves(blocks, uncompressed, len(context.tensors)),
        uncompressed=find_exempt_leaves(codec, context.tensors),
        num_owners=config.shards or context.wire.size,
        num_stragglers=config.backup,
        runs_optimizer=not context.is_loose,
        compressor=None
        if codec is compression
        else make_compressor(compression, context),
    )


def _make_gossip(
    config: Any, compression: Compression, context: ExchangeContext
) -> Mixer:
    if not is_choco(config, compression):
        return gossip(
            wire=context.wire,
            codec=make_codec(compression),
            uncompressed=find_exempt_leaves(compression, context.tensors),
            topology=config.topology,
            push_sum=config.push_sum,
        )
    codec = compression
    if isinstance(codec, vocabulary.TileTopK):
        codec = replace(codec, mean="all")
    # A compressor for one member gathers whole messages, and encodes nothing twice.
    alone = context._replace(wire=context.wire._replace(size=1))
    return choco(
        wire=context.wire,
        compressor=make_compressor(codec, alone),
        codec_name=format_term(compression),
        topology=config.topology,
        rate=get_consensus_rate(config, compression),
    )


def _make_randomk(config: vocabulary.RandomK, context: ExchangeContext) -> Compressor:
    rule = context.consistency
    is_unsent_kept = isinstance(rule, vocabulary.Local) and rule.unsent == "keep"
    return randomk(**_to_kwargs(config), is_unsent_kept=is_unsent_kept)


def _make_optax_outer(
    call: vocabulary.Call, context: ExchangeContext
) -> OuterOptimizer:
    assert context.outer is not None
    return fedopt(call=call, optimizer=context.outer, tensors=context.tensors)


def make_outer(rule: vocabulary.Local, context: ExchangeContext) -> OuterOptimizer:
    """Builds the outer optimizer of a rule."""
    return _look_up(OUTERS, rule.outer)(rule.outer, context)


def _make_local(
    config: Any, context: ExchangeContext, is_exact: bool, has_anchor: bool
) -> Rule:
    """Builds plain local SGD, or Streaming DiLoCo if any streaming option is set."""
    outer = make_outer(config, context)
    if config.buffer is not None:
        rule = local(
            every=config.every,
            outer=outer,
            is_exact=False,
            optimizer_state=config.state,
        )
        return buffered(
            rule=rule, size=min(config.buffer, context.wire.size), wire=context.wire
        )
    if count_queued_rounds(config):
        rule = streaming(
            every=config.every, outer=outer, merge=config.merge, unsent=config.unsent
        )
        return queued(rule=rule, delay=config.delay)
    if is_streaming(config):
        return streaming(
            every=config.every,
            outer=outer,
            delay=config.delay,
            merge=config.merge,
            progress=config.progress,
            unsent=config.unsent,
        )
    correction = NO_CORRECTION
    if config.correction is not None:
        make_correction = _look_up(CORRECTIONS, config.correction)
        correction = make_correction(config.correction, config, context.wire)
    return local(
        every=config.every,
        outer=outer,
        is_exact=is_exact,
        has_anchor=has_anchor,
        optimizer_state=config.state,
        correction=correction,
    )


def _mix_locally(config: vocabulary.Local, context: ExchangeContext) -> Rule:
    outer = _look_up(OUTERS, config.outer)(config.outer, context)
    if outer.is_mean:
        return average_parameters(every=config.every)
    return mix_outer_steps(every=config.every, outer=outer)


def _mix_released(config: Any, context: ExchangeContext) -> Rule:
    rule = _look_up(RULES, config)(config, context)
    delays = make_delay_distribution(config.delays, config.bound)
    return mix_parameters(offer=offer_released_updates(rule, delays.description))


# Blockwise encodings, which do not depend on how the payloads are communicated. Each
# factory takes the term's arguments as keywords.
CODECS: dict[type, Callable[..., Codec]] = {
    vocabulary.NoCompression: none,
    vocabulary.Cast: cast,
    vocabulary.Int8: int8,
    vocabulary.Int4: int4,
    vocabulary.Qsgd: qsgd,
    vocabulary.Sign: sign,
}
# Methods that run their own collectives, which a mixer may route as it needs.
COMPRESSORS: dict[type, Callable[[Any, ExchangeContext], Compressor]] = {
    vocabulary.TopK: lambda config, context: topk(**_to_kwargs(config)),
    vocabulary.TileTopK: lambda config, context: tile_topk(
        **_to_kwargs(config), tensors=context.tensors
    ),
    vocabulary.RandomK: _make_randomk,
    vocabulary.Dgc: lambda config, context: dgc(
        density=config.density, momentum=config.momentum
    ),
    vocabulary.PowerSgd: lambda config, context: powersgd(
        rank=config.rank,
        feedback=config.feedback,
        seed=context.wire.derive_shared_seed(Stream.FACTORS),
        roles={i: x.role for i, x in enumerate(context.tensors) if x.role},
    ),
    vocabulary.Ternary: lambda config, context: ternary(
        **_to_kwargs(config),
        num_members=context.wire.size,
        is_gathered=getattr(context.centralization, "algorithm", "") == "gather",
    ),
    # The planner splits `onebit` into two stages, the second with `start = 0`.
    vocabulary.OneBit: lambda config, context: onebit(
        is_warmup=config.start > 0,
        adam=context.adam,
        num_members=context.wire.size,
        is_gathered=is_encoded_once(context.centralization, context.consistency),
    ),
    vocabulary.Gradiveq: lambda config, context: gradiveq(
        **_to_kwargs(config), seed=context.wire.derive_shared_seed(Stream.BASES)
    ),
}
MIXERS: dict[type, Callable[[Any, Any, ExchangeContext], Mixer]] = {
    vocabulary.AllReduce: _make_allreduce,
    vocabulary.ParameterServer: _make_server,
    vocabulary.Gossip: _make_gossip,
}
OUTERS: dict[type, Callable[[Any, ExchangeContext], OuterOptimizer]] = {
    vocabulary.Call: _make_optax_outer,
    vocabulary.Average: lambda config, context: average(),
    vocabulary.Nesterov: lambda config, context: nesterov(**_to_kwargs(config)),
    vocabulary.SlowMo: lambda config, context: slowmo(**_to_kwargs(config)),
    vocabulary.Bmuf: lambda config, context: bmuf(
        **_to_kwargs(config), num_replicas=context.wire.size
    ),
}
CORRECTIONS: dict[type, Callable[[Any, vocabulary.Local, Wire], DriftCorrection]] = {
    vocabulary.Scaffold: lambda config, rule, wire: scaffold(
        every=rule.every, wire=wire
    ),
    vocabulary.Proximal: lambda config, rule, wire: proximal(**_to_kwargs(config)),
}
# `local` also depends on the compression, so `make_rule` builds it separately.
RULES: dict[type, Callable[[Any, ExchangeContext], Rule]] = {
    vocabulary.Synchronous: lambda config, context: synchronous(),
    vocabulary.Pipelined: lambda config, context: pipelined(**_to_kwargs(config)),
    vocabulary.StaleSynchronous: lambda config, context: stale_synchronous(
        distribution=make_delay_distribution(config.delays, config.bound),
        wire=context.wire,
    ),
    vocabulary.Asynchronous: lambda config, context: asynchronous(
        max_staleness=config.max_staleness,
        compensation=config.compensation,
        strength=config.strength,
        distribution=make_delay_distribution(config.delays, config.max_staleness),
        wire=context.wire,
    ),
    vocabulary.Hogwild: lambda config, context: hogwild(
        **_to_kwargs(config),
        wire=context.wire,
        global_positions=context.global_positions,
    ),
    PluginRule: lambda config, context: plugin_rule(
        calls=RuleCalls(
            config, context.tensors, context.wire.size, context.centralization
        ),
        every=config.every,
        delay=config.delay,
        wire=context.wire,
        has_epochs=context.has_epochs,
    ),
    vocabulary.Elastic: lambda config, context: elastic(
        **_to_kwargs(config), wire=context.wire
    ),
}
# A mixer that gives each member a mean of its own needs parameters under every rule.
MIXING_RULES: dict[type, Callable[[Any, ExchangeContext], Rule]] = {
    vocabulary.Synchronous: lambda config, context: average_parameters(every=1),
    vocabulary.Local: _mix_locally,
    vocabulary.Elastic: lambda config, context: mix_parameters(
        every=config.every, rate=config.rho
    ),
    vocabulary.Pipelined: lambda config, context: mix_parameters(
        delay=config.delay, rate=1 / config.delay
    ),
    vocabulary.StaleSynchronous: _mix_released,
    vocabulary.Asynchronous: lambda config, context: mix_parameters(
        offer=offer_old_parameters(_look_up(RULES, config)(config, context))
    ),
    PluginRule: RULES[PluginRule],
}

# A missing implementation fails at import, not in the middle of a run.
_LOCATION = "of compiler/exchange/registry.py"
check_implementations(
    "compression", (*CODECS, *COMPRESSORS), f"CODECS or COMPRESSORS {_LOCATION}"
)
check_implementations("centralization", MIXERS, f"MIXERS {_LOCATION}")
check_implementations("outer", OUTERS, f"OUTERS {_LOCATION}")
check_implementations("correction", CORRECTIONS, f"CORRECTIONS {_LOCATION}")
check_implementations("consistency", (*RULES, vocabulary.Local), f"RULES {_LOCATION}")
assert set(BLOCKWISE_CODECS) <= {*CODECS, PluginCodec}, (
    "a codec declared `is_blockwise` needs a row in CODECS"
)


def has_codec(config: object) -> bool:
    """Returns whether `make_codec` takes a compression term."""
    return type(config) in CODECS or isinstance(config, PluginCodec)


def make_codec(config: object) -> Codec:
    """Builds the codec for a blockwise compression term.

    Example:
        >>> make_codec(vocabulary.Int8(block=64)).block
        64
    """
    if isinstance(config, PluginCodec):
        return make_own_codec(config)
    return _exempt_vectors(_look_up(CODECS, config)(**_to_kwargs(config)), config)


def make_compressor(
    config: Compression, context: ExchangeContext, *, is_masked: bool = False
) -> Compressor:
    """Builds the compressor for any compression term.

    Tensors that match the term's `exclude` patterns, or whose shape the algorithm
    skips, are averaged uncompressed.
    """
    if is_masked and isinstance(config, vocabulary.Int8):
        compressor = common_int8(**_to_kwargs(config), num_members=context.wire.size)
    elif has_codec(config):
        compressor = compressed_mean(
            make_codec(config),
            context.wire.size,
            is_gathered=is_encoded_once(context.centralization, context.consistency),
        )
    else:
        compressor = _exempt_vectors(
            _look_up(COMPRESSORS, config)(config, context), config
        )
    reasons = find_uncompressed(context.tensors, compressor, _get_exclude(config))
    return exempt_leaves(compressor, reasons, len(context.tensors))


def _exempt_vectors[Encoder: (Codec, Compressor)](
    codec: Encoder, config: object
) -> Encoder:
    """Makes a codec or compressor skip vectors, unless it `encodes_vectors`."""
    if isinstance(config, VECTOR_CODECS):
        return codec
    return codec._replace(
        skip_reason=lambda shape: skip_vectors(shape) or codec.skip_reason(shape)
    )


def make_mixer(
    centralization: Centralization, compression: Compression, context: ExchangeContext
) -> Mixer:
    """Builds the communication of an exchange: all-reduce, server or gossip."""
    return _look_up(MIXERS, centralization)(centralization, compression, context)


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
        centralization: The centralization term of the same axis. Under gossip, every
            rule sends parameters.
        context: Axis and tensors of the exchange.
        is_exact: Whether parameters can be averaged directly; see
            `can_average_directly`.
        has_anchor: Whether `local` must store the parameters of the last exchange even
            if it averages directly, because another phase of the run needs them.
    """
    context = context._replace(centralization=centralization)
    if isinstance(centralization, vocabulary.Gossip):
        return _look_up(MIXING_RULES, consistency)(consistency, context)
    make_local = partial(_make_local, is_exact=is_exact, has_anchor=has_anchor)
    rules = RULES | {vocabulary.Local: make_local}
    return _look_up(rules, consistency)(consistency, context)


def can_average_directly(
    compression: Compression, centralization: Centralization
) -> bool:
    """Returns whether parameters can be averaged directly.

    Gossip always mixes parameters. Otherwise lossy codecs, and all reductions but the
    mean, are applied to the displacement since the last exchange, which is smaller than
    the parameters and so incurs a smaller error.
    """
    match centralization:
        case vocabulary.Gossip():
            return True
        case vocabulary.AllReduce(reduce=reduce) if reduce != "mean":
            return False
    return has_codec(compression) and make_codec(compression).is_exact


def find_exempt_leaves(
    config: Compression, tensors: Sequence[TensorSpec]
) -> frozenset[int]:
    """Returns the indices of the leaves that the term excludes or its codec skips."""
    return frozenset(
        find_uncompressed(tensors, make_codec(config), _get_exclude(config))
    )


def _look_up[T](table: dict[type, T], config: object) -> T:
    """Returns a table's factory for `config`, or raises a ValueError if it has none."""
    if get_term_kind(config) not in table:
        supported = ", ".join(cls.__name__ for cls in table)
        raise ValueError(
            f"{config!r} has no row in the table {_LOCATION} that lists {supported}"
        )
    return table[get_term_kind(config)]


def _to_kwargs(config: Any) -> dict[str, Any]:
    """Returns a term's arguments, without `exclude`, which this module applies."""
    names = [field.name for field in fields(config) if field.name != "exclude"]
    return {name: getattr(config, name) for name in names}


def _get_exclude(config: Compression) -> tuple[str, ...]:
    return getattr(config, "exclude", ())
