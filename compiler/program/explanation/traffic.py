"""Splits the bytes that a device sends over an axis by what they hold.

A plan's messages have the size of their operand and HLO's name of their type. A reader
wants the bytes that leave the device, and to know that they are parameters in bf16.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from diamond.compiler.parallelism.features import FEATURES_DIM
from diamond.compiler.plan import (
    CollectiveKind,
    Exchange,
    MeshAxis,
    Message,
    Plan,
    select_busiest_traffic,
)
from diamond.compiler.plan.scopes import OPTIMIZER_SCOPE
from diamond.compiler.program.explanation.roles import describe_codec, name_sent
from diamond.compiler.step.clipping import CLIP_SCOPE
from diamond.compiler.step.global_batch import EXAMPLES_SCOPE
from diamond.compiler.step.model_variables import STATISTICS_SCOPE, VARIABLES_SCOPE
from diamond.compiler.step.weighted_loss import WEIGHT
from diamond.dsl import vocabulary

_ACTIVATIONS = "activations and their gradients"
# What a strategy's collectives hold, by the last part of their scope's name. The inner
# keys are kinds of collectives, and "" stands for all others.
_CONTENTS = {
    "zero": {"all-gather": "parameters", "": "gradients"},
    "tensor": {"": _ACTIVATIONS},
    "sequence": {
        "collective-permute": "keys, values and their gradients",
        "all-reduce": "gradients",
        "": _ACTIVATIONS,
    },
    "pipeline": {
        "all-reduce": "gradients of shared layers",
        "": _ACTIVATIONS,
    },
    "expert": {"all-reduce": "gradients", "": "routed tokens and their gradients"},
    "rows": {"all-reduce": "gradients", "": "embedding rows and their gradients"},
    FEATURES_DIM: {"": "partial products of the first layer"},
    CLIP_SCOPE: {"": "squared norms of the gradients"},
    OPTIMIZER_SCOPE: {"": "matrices for the optimizer"},
    WEIGHT: {"": "weights of the loss"},
    EXAMPLES_SCOPE: {"": "inputs of the loss and their gradients"},
    STATISTICS_SCOPE: {"": "batch statistics"},
    VARIABLES_SCOPE: {"": "variables that are not parameters"},
}
_DTYPE_PREFIXES = {"f": "fp", "s": "int", "u": "uint"}


class Flow(NamedTuple):
    """The collectives of one kind and content that a device runs over an axis.

    Attributes:
        kind: The collective.
        content: What it holds, such as `parameters in bf16`.
        bytes: The mean bytes that the device sends in a step.
    """

    kind: CollectiveKind
    content: str
    bytes: float


def list_flows(plan: Plan, axis: MeshAxis) -> list[Flow]:
    """Returns flows that add up to `plan.wire_bytes()[axis.name]`, the largest first.

    Example:
        >>> from diamond.compiler.plan import StrategyTraffic
        >>> axis = MeshAxis("dp", 4, strategy=vocabulary.Zero())
        >>> sent = StrategyTraffic("dp.zero", "dp", (Message("all-gather", "u16", 50),))
        >>> list_flows(Plan("tiny", 10, 8, "bf16", axes=(axis,), traffic=(sent,)), axis)
        [Flow(kind='all-gather', content='parameters in bf16', bytes=300.0)]
    """
    sizes: dict[tuple[CollectiveKind, str], float] = defaultdict(float)
    for message, content, rate in _iter_contents(plan, axis):
        sizes[message.kind, content] += rate * message.wire_bytes(axis.size)
    flows = [Flow(*key, size) for key, size in sizes.items() if size]
    return sorted(flows, key=lambda flow: -flow.bytes)


def name_dtype(dtype: str, codec: object = None) -> str:
    """Returns the usual name of a message's type, given the codec that made it.

    Floats of 16 bits travel as their bit patterns, which XLA then cannot widen.

    Example:
        >>> name_dtype("f32"), name_dtype("s8"), name_dtype("u16")
        ('fp32', 'int8', 'bf16')
    """
    if dtype == "u16":
        return codec.to if isinstance(codec, vocabulary.Cast) else "bf16"
    prefix = _DTYPE_PREFIXES.get(dtype[0])
    return prefix + dtype[1:] if prefix else dtype


def _iter_contents(plan: Plan, axis: MeshAxis) -> Iterator[tuple[Message, str, float]]:
    """Yields each message with what it holds, and how often a step sends it."""
    for traffic in select_busiest_traffic(plan.traffic):
        alone = replace(plan, traffic=(traffic,), copies=())
        for message, rate in alone.iter_strategy_rates(axis):
            yield message, _name_in_replica(axis, traffic.name, message), rate
    for message, rate in replace(plan, traffic=()).iter_strategy_rates(axis):
        yield message, "the state of the best members", rate
    for exchange in plan.exchanges:
        for message, rate in plan.iter_exchange_rates(exchange, axis):
            yield message, _name_in_exchange(plan, exchange, message), rate


def _name_in_replica(axis: MeshAxis, scope: str, message: Message) -> str:
    purpose = scope.rpartition(".")[2]
    contents = _CONTENTS.get(purpose, {"": f"values of `{purpose}`"})
    content = contents.get(message.kind, contents[""])
    is_encoded = (purpose, message.kind) in (
        ("zero", "all-to-all"),
        ("pipeline", "collective-permute"),
    )
    codec = getattr(axis.strategy, "compression", vocabulary.NoCompression())
    if is_encoded and (encoding := describe_codec(codec)):
        return content + encoding
    if message.dtype in ("s32", "u32"):
        return "indices and counts"
    return f"{content} in {name_dtype(message.dtype)}"


def _name_in_exchange(plan: Plan, exchange: Exchange, message: Message) -> str:
    agreement = exchange.agreement
    plain = f" in {name_dtype(message.dtype)}"
    if message.is_optimizer_state:
        return f"optimizer state{plain}"
    if message.axis not in ("", agreement.axis):
        return f"sums for the exchange over `{agreement.axis}`"
    sent, encoding = name_sent(agreement), describe_codec(agreement.compression)
    if message.kind == "all-reduce" and exchange.route != "sum":
        # Other routes need one only for what bypasses them, such as biases.
        return f"uncompressed values{plain}"
    if exchange.route != "server":
        return sent + (encoding or plain)
    pulled = "parameters" if plan.is_sharded_by_server(exchange) else "means"
    if message.kind == "collective-permute":
        return f"pushed {sent}{encoding} and pulled {pulled}"
    # A sparse codec's push is an all-gather too, but of less than a whole shard.
    shard = sum(x.elements for x in plan.list_sent(exchange))
    shard //= plan.axis(agreement.axis).size
    is_whole = message.dtype.startswith("f") and message.elements >= shard
    if message.kind == "all-gather" and is_whole:
        return f"pulled {pulled}{plain}"
    return f"pushed {sent}{encoding or plain}"
