"""The interfaces of an exchange: codec, compressor, mixer, rule and outer optimizer.

A *codec* encodes a vector to a payload and decodes it, block by block. A *compressor*
forms a mean over members from payloads that may not decode one by one, such as low-rank
factors; `compressed_mean` builds one from any codec. A *mixer* (centralization) decides
who talks to whom. A *rule* (consistency) decides what each copy contributes to a mean,
and how it applies the mean. Each algorithm is a file with a factory that returns one of
these.

Values are lists of leaves, with None for leaves that are not exchanged this way. Some
algorithms repeat a cycle of different exchanges (in a gossip, the partner changes). The
index of an exchange in the cycle, its *pattern*, is static, so each pattern is traced
without
branches.

An `ExchangeContext` describes the axis and the tensors. `format_sum` helps to write the
equations.
"""

import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax

from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Route, Subject, TensorSpec
from diamond.dsl.vocabulary import scheme as families

Tree = Any
State = Any
Payload = Any
Leaves = list[Any]
Shape = tuple[int, ...]
OptimizerStatePolicy = Literal["keep", "average", "reset"]


def skip_nothing(shape: Shape) -> str:
    """Returns "": every leaf is compressed."""
    del shape
    return ""


def skip_vectors(shape: Shape) -> str:
    """Skips leaves of fewer than two dims, which have few and sensitive values."""
    return "vectors" if len(shape) < 2 else ""


def skip_smaller_than(block: int) -> Callable[[Shape], str]:
    """Returns the `skip_reason` that skips vectors and leaves smaller than a block.

    Example:
        >>> (
        ...     skip_smaller_than(8)((3, 3)),
        ...     skip_smaller_than(8)((2, 3)),
        ...     skip_smaller_than(8)((99,)),
        ... )
        ('', 'smaller than a block of 8', 'vectors')
    """

    def find_reason(shape: Shape) -> str:
        if len(shape) < 2 or math.prod(shape) >= block:
            return skip_vectors(shape)
        return f"smaller than a block of {block}"

    return find_reason


class Codec(NamedTuple):
    """Encodes vectors for sending, and decodes them.

    Attributes:
        encode: (`[n]`, key) -> a pytree of arrays, each with n / c first entries for
            some c, so that a payload can be cut into chunks like the vector; the key,
            `uint32[]`, is only used by random codecs (see `random_bits`).
        decode: (payload, element type) -> `[n]`.
        block: n must be a multiple of it; blocks are coded independently.
        equation: The encoding in symbols.
        feedback: Whether the residual, v - C(v), is added to the next exchange.
        is_exact: Whether decode(encode(x)) is x.
        is_random: Whether the encoding depends on the key.
        skip_reason: Shape -> why leaves of this shape are not compressed, or "".
        round_trip: (`[n]`, key) -> decode(encode(x)) without forming the payload, if
            that is faster: XLA would pack each byte once per code in it.
        with_counts: Counts `int32[n / block]` -> the codec for vectors whose blocks
            hold this many values and then zero padding; None if padding does not change
            the encoding.
    """

    encode: Callable[[jax.Array, jax.Array], Payload]
    decode: Callable[[Payload, Any], jax.Array]
    block: int
    equation: str
    feedback: bool = False
    is_exact: bool = False
    is_random: bool = False
    skip_reason: Callable[[Shape], str] = skip_nothing
    round_trip: Callable[[jax.Array, jax.Array], jax.Array] | None = None
    with_counts: Callable[[jax.Array], "Codec"] | None = None


class Compressor(NamedTuple):
    """Forms the mean of compressed values over the members of an axis.

    Attributes:
        init: Leaves -> state on one device.
        mean: (leaves, state, wire, pattern) -> (their mean, state).
        equations: The mean `{y}` of `{x}` in symbols.
        route: How the mean is formed.
        reason: Why so.
        skip_reason: As a codec's.
        is_exact: Whether the mean is exact.
        cycle: The patterns of successive exchanges, which repeat.
        fix_optimizer_state: (optimizer's state before, after the update) -> its state,
            for compressors that work inside the optimizer.
        dense_momentum: Momentum that the caller applies to the mean of uncompressed
            leaves, for compressors that apply one to compressed leaves.
    """

    init: Callable[[Leaves], State]
    mean: Callable[[Leaves, State, Wire, int], tuple[Leaves, State]]
    equations: tuple[str, ...]
    route: Route
    reason: str
    skip_reason: Callable[[Shape], str] = skip_nothing
    is_exact: bool = False
    cycle: tuple[int, ...] = (0,)
    fix_optimizer_state: Callable[[Tree, Tree], Tree] | None = None
    dense_momentum: float = 0.0


def keep_state(values: Leaves, state: State) -> State:
    """Returns the state as it is: the default of functions that may change it."""
    del values
    return state


class ServerOps(NamedTuple):
    """The functions of a parameter server.

    Its mixer returns this member's shard of the mean as one leaf, since the optimizer
    updates only this shard.

    Attributes:
        local_shard: Leaves -> `[shard]`, this member's shard of equal copies.
        pull: (`[shard]`, leaves) -> leaves like those, from everyone's shards.
    """

    local_shard: Callable[[Leaves], jax.Array]
    pull: Callable[[jax.Array, Leaves], Leaves]


class Mixer(NamedTuple):
    """Averages values over all members, or with some of them.

    Attributes:
        init: Leaves -> the mixer's state on one device.
        mean: (leaves, state, pattern) -> (mean, state).
        equations: The mean `{y}` of `{x}` in symbols.
        route: How the mean is formed.
        reason: Why so.
        cycle: As a compressor's.
        begin: (leaves, state) -> state, at the first step of the mixer's phase.
        on_outer_move: (leaves, state) -> state, after an exchange over an outer axis
            has changed the leaves.
        fix_optimizer_state: As a compressor's.
        server: Set if the optimizer updates shards of a server.
    """

    init: Callable[[Leaves], State]
    mean: Callable[[Leaves, State, int], tuple[Leaves, State]]
    equations: tuple[str, ...]
    route: Route
    reason: str
    cycle: tuple[int, ...] = (0,)
    begin: Callable[[Leaves, State], State] = keep_state
    on_outer_move: Callable[[Leaves, State], State] = keep_state
    fix_optimizer_state: Callable[[Tree, Tree], Tree] | None = None
    server: ServerOps | None = None


class PendingMeans(NamedTuple):
    """Access to means in transit, for rules that apply means with a delay.

    `detach` and `attach` only move references. So they do not wait for means that
    another device is still computing.

    Attributes:
        detach: State -> (the means in transit, the oldest first; the state without
            them).
        attach: (means in transit, state without them) -> state.
        apply_oldest: (values, the oldest mean, state without means) -> (values, state
            without means).
        on_send: (values, state) -> state, when values are sent to form a mean.
    """

    detach: Callable[[State], tuple[tuple[Leaves, ...], State]]
    attach: Callable[[tuple[Leaves, ...], State], State]
    apply_oldest: Callable[[Leaves, Leaves, State], tuple[Leaves, State]]
    on_send: Callable[[Leaves, State], State] = lambda values, state: state


class DriftCorrection(NamedTuple):
    """Keeps a copy with unequal data from drifting away between two exchanges.

    Attributes:
        init: Parameters -> its state on one device.
        equations: The correction in symbols, from the anchor `a`.
        correct_gradients: (gradients, x, anchor) -> what the optimizer is given.
        correct_params: (parameters after the optimizer, state) -> parameters.
        learn: (how much farther this copy has come than the mean of all, state) ->
            state, at an exchange.
    """

    init: Callable[[Leaves], State]
    equations: tuple[str, ...]
    correct_gradients: Callable[[Leaves, Leaves, Leaves], Leaves] | None = None
    correct_params: Callable[[Leaves, State], Leaves] | None = None
    learn: Callable[[Leaves, State], State] = keep_state


class Rule(NamedTuple):
    """Decides what copies contribute to a mean, when, and how they apply it.

    `x` stands for the parameters at the beginning of the step.

    Attributes:
        subject: What is exchanged: gradients or parameters.
        every: Steps from one exchange to the next.
        init: (parameters, a template of the mean) -> the rule's state on one device.
        contribute: (values, x, state) -> what this copy puts into the mean.
        apply_mean: (values, mean, x, state) -> (values, state).
        equations: The rule in symbols; the mean is written `mean[...]`.
        begin: (parameters, state) -> state, at the first step of the rule's phase.
        reset_anchor: (parameters, state) -> state, after all exchanges of a step.
        on_outer_move: State -> state, after an exchange over an outer axis has changed
            the copies.
        view: (x, state) -> the parameters at which the gradient is computed, if not x.
        pending_means: For rules that apply a mean some steps after computing it.
        delay: Steps from computing a mean to applying it, for rules that apply it in a
            separate pattern and not at the next exchange.
        is_shared: Whether the state is equal along the axis, for gradients.
        optimizer_state: What happens to the optimizer's state at an exchange.
        correct_gradients: (gradients, x, state) -> what the optimizer is given, at
            every step of the rule's phase.
        correct_params: (parameters after the optimizer, state) -> parameters, likewise.
    """

    subject: Subject
    every: int
    init: Callable[[Leaves, Leaves], State]
    contribute: Callable[[Leaves, Leaves, State], Leaves]
    apply_mean: Callable[[Leaves, Leaves, Leaves, State], tuple[Leaves, State]]
    equations: tuple[str, ...]
    begin: Callable[[Leaves, State], State] = keep_state
    reset_anchor: Callable[[Leaves, State], State] = keep_state
    on_outer_move: Callable[[State], State] = lambda state: state
    view: Callable[[Leaves, State], Leaves] | None = None
    pending_means: PendingMeans | None = None
    delay: int = 0
    is_shared: bool = True
    optimizer_state: OptimizerStatePolicy = "keep"
    correct_gradients: Callable[[Leaves, Leaves, State], Leaves] | None = None
    correct_params: Callable[[Leaves, State], Leaves] | None = None


class OuterOptimizer(NamedTuple):
    """An outer optimizer: updates the anchor, with the displacement as gradient.

    Attributes:
        init: Parameters -> the outer optimizer's state.
        step: (anchor, displacement, state) -> (parameters, state); the displacement is
            the anchor minus the copies' mean, as a gradient would be.
        is_mean: Whether the result is the copies' mean.
        equations: The step in symbols, from `a` and `d`.
    """

    init: Callable[[Tree], State]
    step: Callable[[Tree, Tree, State], tuple[Tree, State]]
    is_mean: bool
    equations: tuple[str, ...]


def format_sum(*terms: tuple[float, str]) -> str:
    """Writes a weighted sum, without weights of 1 and without terms of weight 0.

    Example:
        >>> format_sum((0.9, "u"), (0.1, "g")), format_sum((1, "a"), (-0.5, "b"))
        ('0.9 u + 0.1 g', 'a - 0.5 b')
        >>> format_sum((0.0, "u"), (1.0, "g")), format_sum((0, "u"))
        ('g', '0')
    """
    text = ""
    for weight, term in terms:
        if weight == 0:
            continue
        factor = f"{abs(weight):g}"
        product = term if factor == "1" else f"{factor} {term}"
        if text:
            text += f" {'-' if weight < 0 else '+'} {product}"
        else:
            text = f"-{product}" if weight < 0 else product
    return text or "0"


def is_sum(text: str) -> bool:
    """Whether a text has several terms, so that it needs parentheses as a factor.

    Example:
        >>> is_sum("u + g"), is_sum("0.9 u")
        (True, False)
    """
    return " + " in text or " - " in text


class AdamBetas(NamedTuple):
    """Adam's decay rates: `b1` of the first moment, `b2` of the second."""

    b1: float
    b2: float


class ShardingAxis(NamedTuple):
    """An axis over which tensors are sharded: norms and products are summed over it.

    Attributes:
        wire: The axis.
        tensors: Indices of the tensors that are sharded over it.
    """

    wire: Wire
    tensors: tuple[int, ...]


class ExchangeContext(NamedTuple):
    """The axis and the tensors of an exchange, for factories.

    Attributes:
        wire: The axis.
        tensors: What is exchanged, in order: paths and shapes.
        adam: The optimizer's constants, if it is Adam or AdamW.
        all_compressions: The compression terms over the axis in all phases of the run,
            for a layout that works for all of them; if empty, only that of this
            exchange.
        sharding_axes: The axes over which a copy's tensors are sharded.
        global_positions: Index of a tensor -> the positions in the whole tensor of the
            values in this device's shard, `uint32` of its shape; None if copies are not
            sharded.
    """

    wire: Wire
    tensors: tuple[TensorSpec, ...]
    adam: AdamBetas | None = None
    all_compressions: tuple[families.Compression, ...] = ()
    sharding_axes: tuple[ShardingAxis, ...] = ()
    global_positions: Callable[[int], jax.Array] | None = None
