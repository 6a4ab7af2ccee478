"""Interfaces implemented by the algorithms that synchronize model replicas.

An *exchange* synchronizes the replicas along one mesh axis, its *members*. As in optax,
each component is a NamedTuple of pure functions returned by a factory. A `Rule` chooses
what to average and when, and a `Mixer` does the communication, optionally through a
`Compressor` or `Codec`. Inside `shard_map`, a training step combines them as follows:

    contribution = rule.contribute(values, old_params, rule_state)
    mean, mixer_state = mixer.mean(contribution, mixer_state, pattern)
    values, rule_state = rule.apply_mean(values, mean, old_params, rule_state)

The rule of a plugin may instead have an `exchange`, which sends any number of messages
through the mixer's `channels`.

Some algorithms cycle through several communication patterns, such as gossip partners.
The index `pattern` is a Python int, so each pattern is traced without branches.
"""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import Pairs, Route, Subject, TensorSpec
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.consistency import Synchronous
from diamond.dsl.vocabulary.scheme import Centralization, Compression, Consistency

Tree = Any
State = Any
Payload = Any
# A flattened pytree. None marks a leaf that another component handles.
Leaves = list[Any]
Shape = tuple[int, ...]
OptimizerStatePolicy = Literal["keep", "average", "reset"]
PeerMethod = Literal["mean", "gather", "decoded"]
# The `reason` that a mixer displays on an axis of size 1.
SINGLE_MEMBER_REASON = "one replica: nothing is sent"


def map_leaves(function: Callable[..., Any], *trees: Leaves | None) -> Leaves:
    """`jax.tree.map` with a precise return type; None entries are passed through."""
    return list(jax.tree.map(function, *trees))


def map_with_index(function: Callable[[int, Any], Any], leaves: Leaves) -> Leaves:
    """Applies `function(index, leaf)`. None entries are passed through but counted."""
    return [None if x is None else function(i, x) for i, x in enumerate(leaves)]


class Codec(NamedTuple):
    """A blockwise encoding of vectors, such as int8 quantization.

    Attributes:
        encode: `(vector[n], key) -> payload`, a pytree of arrays whose leading dims are
            proportional to n, so that it can be split into chunks like the vector. Only
            stochastic codecs need the `uint32[]` key; others may get None.
        decode: `(payload, dtype) -> vector[n]`.
        block: Number of values encoded together. It must divide n.
        equation: Definition of C(v) = decode(encode(v)), for display.
        feedback: Whether the residual v - C(v) is added to the next exchange.
        is_exact: Whether the encoding is lossless.
        is_random: Whether the encoding depends on the key.
        skip_reason: Maps a tensor's shape to the reason for sending it uncompressed, or
            to None if it should be compressed.
        round_trip: Optional fast path for a deterministic C(v). When XLA fuses
            packing with unpacking, it repacks each byte once per code.
        with_counts: Specializes the codec for zero-padded blocks, given the number of
            real values in each, `int32[n / block]`. None if padding has no effect.
    """

    encode: Callable[[jax.Array, jax.Array | None], Payload]
    decode: Callable[[Payload, DTypeLike], jax.Array]
    block: int
    equation: str
    feedback: bool = False
    is_exact: bool = False
    is_random: bool = False
    skip_reason: Callable[[Shape], str | None] = lambda shape: None
    round_trip: Callable[[jax.Array], jax.Array] | None = None
    with_counts: Callable[[jax.Array], Codec] | None = None


class Compressor(NamedTuple):
    """Computes an approximate mean over an axis from compressed messages.

    This is more general than a `Codec`, because messages such as low-rank factors need
    not be decodable individually. `compressed_mean` builds one from any codec.

    Attributes:
        init: `leaves -> state` for one device.
        mean: `(leaves, state, wire, pattern) -> (mean, state)`.
        equations: Display templates that define the output `{y}` from the input `{x}`.
        route: The collective algorithm, e.g. "sum" or "gather".
        reason: Explanation of the route, for display.
        skip_reason: See `Codec`.
        is_exact: Whether the mean is free of compression error.
        cycle: Repeating sequence of pattern indices, one per exchange.
        fix_optimizer_state: Optional `(old_opt_state, new_opt_state) -> opt_state`
            hook, called after each update. 1-bit Adam uses it to freeze the variance.
        dense_momentum: Momentum that the caller must apply to uncompressed leaves, to
            match the momentum that the compressor applies to the others.
        reads_roles: Whether `skip_reason` gets the shape of a single matrix, if a
            tensor has a role.
    """

    init: Callable[[Leaves], State]
    mean: Callable[[Leaves, State, Wire, int], tuple[Leaves, State]]
    equations: tuple[str, ...]
    route: Route
    reason: str
    skip_reason: Callable[[Shape], str | None] = lambda shape: None
    is_exact: bool = False
    cycle: tuple[int, ...] = (0,)
    fix_optimizer_state: Callable[[Tree, Tree], Tree] | None = None
    dense_momentum: float = 0.0
    reads_roles: bool = False


def keep_state(values: Leaves, state: State) -> State:
    """Returns `state` unchanged; the default for optional hooks."""
    del values
    return state


def _keep_values(values: Leaves, *unused: object) -> Leaves:
    return values


class ServerOps(NamedTuple):
    """Converts between full parameters and the flat shards of a parameter server.

    A server's mixer returns a single leaf, this member's shard of the mean gradient,
    and the optimizer updates only the matching shard of the parameters.

    Attributes:
        local_shard: `leaves -> shard[m]`. Slices locally, without communication.
        pull: `(shard[m], template) -> leaves`. Gathers the shards of all owners.
    """

    local_shard: Callable[[Leaves], jax.Array]
    pull: Callable[[jax.Array, Leaves], Leaves]


class RuleMessage(NamedTuple):
    """A tree that the `exchange` of a plugin's rule passes to its `peers`.

    Attributes:
        tensors: The names and shapes of its leaves.
        methods: The methods of `peers` that get it.
    """

    tensors: tuple[TensorSpec, ...]
    methods: frozenset[PeerMethod]


class Channel(NamedTuple):
    """Carries one `RuleMessage`.

    Attributes:
        send: `(leaves, state, pattern) -> (results, state)`, with the leaves of the
            result of `mean`, of `gather` or of both, by the method's name.
        decode: `(leaves, state) -> leaves` as their receivers would decode them.
    """

    send: Callable[[Leaves, State, int], tuple[dict[PeerMethod, Leaves], State]]
    decode: Callable[[Leaves, State], Leaves]


class Mixer(NamedTuple):
    """Averages values over all members of an axis, or over a member's neighbours.

    Attributes:
        init: `leaves -> state` for one device.
        mean: `(leaves, state, pattern) -> (mean, state)`.
        equations: See `Compressor`.
        route: See `Compressor`.
        reason: See `Compressor`.
        cycle: See `Compressor`.
        begin: `(params, state) -> state`, called when a schedule activates the mixer.
        on_outer_move: `(params, state) -> state`, called after an exchange over an
            enclosing mesh axis has changed the parameters.
        fix_optimizer_state: See `Compressor`.
        server: Shard operations if a parameter server runs the optimizer, else None.
        partners: The `(sender, receiver)` ranks of each pattern, if the patterns differ
            in nothing else. Planning then traces only the first.
        channels: For a rule with an `exchange`, which calls these and never `mean`. The
            state is then a list with an entry for each.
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
    partners: tuple[Pairs, ...] = ()
    channels: tuple[Channel, ...] = ()


class PendingMeans(NamedTuple):
    """Accessors for the in-flight means of a rule that applies them with a delay.

    `detach` and `attach` only move references, so they never block on a mean that
    another device is still computing.

    Attributes:
        detach: `state -> (means, remaining_state)`, with the oldest mean first.
        attach: `(means, remaining_state) -> state`, the inverse of `detach`.
        apply_oldest: `(values, mean, remaining_state) -> (values, remaining_state)`.
        on_send: `(values, state) -> state`, called when values are sent.
    """

    detach: Callable[[State], tuple[tuple[Leaves, ...], State]]
    attach: Callable[[tuple[Leaves, ...], State], State]
    apply_oldest: Callable[[Leaves, Leaves, State], tuple[Leaves, State]]
    on_send: Callable[[Leaves, State], State] = keep_state


class DriftCorrection(NamedTuple):
    """Counteracts the drift of replicas that take local steps on heterogeneous data.

    Attributes:
        init: `params -> state` for one device.
        equations: The correction in symbols, for display.
        correct_gradients: `(gradients, params, anchor) -> gradients`, called before the
            optimizer. The anchor is the parameters after the last exchange.
        correct_params: `(params, state) -> params`, called after the optimizer.
        update: `(displacement, mean, state) -> state`, called at each exchange with
            the anchor minus this replica's parameters, and with the mean of that.
        mark_client_state: Gets a state with False for each leaf, and returns it with
            True for those that belong to a client.
    """

    init: Callable[[Leaves], State]
    equations: tuple[str, ...]
    correct_gradients: Callable[[Leaves, Leaves, Leaves], Leaves] = _keep_values
    correct_params: Callable[[Leaves, State], Leaves] = _keep_values
    update: Callable[[Leaves, Leaves, State], State] = lambda own, mean, state: state
    mark_client_state: Callable[[State], State] = lambda marks: marks


class RoundResult(NamedTuple):
    """What a rule's `exchange` makes of one member, and the scalars that it logs."""

    values: Leaves
    rule_state: State
    mixer_state: State
    metrics: dict[str, jax.Array]


class Rule(NamedTuple):
    """A consistency model: what replicas average, when, and how they use the mean.

    Below, `values` are gradients or updated parameters, depending on `subject`, and
    `old_params` are the parameters at the start of the step.

    Attributes:
        subject: "gradients" (before the optimizer) or "parameters" (after it).
        init: `(params, mean_template) -> state` for one device.
        apply_mean: `(values, mean, old_params, state) -> (values, state)`.
        equations: The rule in symbols, with the mean written as `mean[...]`.
        every: Number of steps between exchanges.
        contribute: `(values, old_params, state) -> leaves` to be averaged. By default
            these are the values themselves.
        begin: `(params, state) -> state`, called when a schedule activates the rule.
        reset_anchor: `(params, state) -> state`, called after all exchanges of a step
            to record the point from which the next displacement is measured.
        on_outer_move: `state -> state`, called after an exchange over an enclosing mesh
            axis has changed the parameters.
        view: `(old_params, state) -> params` at which to evaluate the gradient. None
            means `old_params`.
        pending_means: Set if means are applied some steps after they are computed.
        delay: Steps until a mean is applied, if not `apply_mean` but the step does so.
        is_shared: Whether all members hold the same state (gradient rules only).
        optimizer_state: Whether an exchange keeps, averages or resets that state.
        correct_gradients: `(gradients, old_params, state) -> gradients`, called before
            the optimizer at every step, whether or not an exchange is due.
        correct_params: `(params, state) -> params`, likewise after the optimizer.
        is_queued: Whether rounds overlap, as `consistency/queued.py` describes. The
            state then holds the effects of the pending means, and not the means.
        list_sent: Describes a contribution, unless it is shaped like the values.
        has_own_correction: Whether a plugin's function corrects the gradients.
        on_gradients: `(gradients, old_params, state) -> state`, called at every step
            with the same arguments as `correct_gradients`.
        exchange: `(values, state, mixer, mixer_state, pattern) -> RoundResult`, for a
            rule that communicates by itself. It replaces `contribute` and `apply_mean`.
        list_metrics: Returns the names of the metrics of `exchange`.
        mark_client_state: Gets parameters and a state with False for each leaf, and
            returns them with True for those that still differ when a round has ended.
    """

    subject: Subject
    init: Callable[[Leaves, Leaves], State]
    apply_mean: Callable[[Leaves, Leaves, Leaves, State], tuple[Leaves, State]]
    equations: tuple[str, ...]
    every: int = 1
    contribute: Callable[[Leaves, Leaves, State], Leaves] = _keep_values
    begin: Callable[[Leaves, State], State] = keep_state
    reset_anchor: Callable[[Leaves, State], State] = keep_state
    on_outer_move: Callable[[State], State] = lambda state: state
    view: Callable[[Leaves, State], Leaves] | None = None
    pending_means: PendingMeans | None = None
    delay: int = 0
    is_shared: bool = True
    optimizer_state: OptimizerStatePolicy = "keep"
    correct_gradients: Callable[[Leaves, Leaves, State], Leaves] = _keep_values
    correct_params: Callable[[Leaves, State], Leaves] = _keep_values
    is_queued: bool = False
    list_sent: Callable[[], tuple[TensorSpec, ...]] | None = None
    has_own_correction: bool = False
    on_gradients: Callable[[Leaves, Leaves, State], State] = lambda g, x, state: state
    exchange: Callable[[Leaves, State, Mixer, State, int], RoundResult] | None = None
    list_metrics: Callable[[], tuple[str, ...]] = tuple
    mark_client_state: Callable[[Leaves, State], tuple[Leaves, State]] = (
        lambda params, state: (params, state)
    )

    @property
    def applies_when_sending(self) -> bool:
        """Whether the step that sends a round first applies an earlier one."""
        return self.delay > 0 and self.delay % self.every == 0


class OuterMomentum(NamedTuple):
    """An outer optimizer's momentum buffer, a pytree shaped like the parameters."""

    momentum: Tree


def init_momentum(params: Tree) -> OuterMomentum:
    """Returns a momentum buffer of zeros."""
    return OuterMomentum(jax.tree.map(jnp.zeros_like, params))


class OuterOptimizer(NamedTuple):
    """Updates the global parameters of local SGD from a pseudo-gradient.

    Attributes:
        init: `params -> state`.
        step: `(anchor, displacement, state) -> (params, state)`. The anchor is the
            parameters after the last exchange. The displacement is the anchor minus the
            mean over replicas, so it has the sign of a gradient.
        is_mean: Whether the step reduces to plain parameter averaging.
        equations: The step in terms of the anchor `a` and the displacement `d`.
        begin: `(params, state) -> state`, called when the rule takes a new anchor
            without an exchange, as at the start of its phase.
    """

    init: Callable[[Tree], State]
    step: Callable[[Tree, Tree, State], tuple[Tree, State]]
    is_mean: bool
    equations: tuple[str, ...]
    begin: Callable[[Leaves, State], State] = keep_state


class AdamBetas(NamedTuple):
    """Adam's decay rates: `b1` of the first moment, `b2` of the second."""

    b1: float
    b2: float


class ShardingAxis(NamedTuple):
    """A mesh axis that shards tensors, so that their norms must be summed over it.

    Attributes:
        wire: Collectives over the axis.
        leaf_indices: Indices of the tensors that are sharded over the axis.
    """

    wire: Wire
    leaf_indices: tuple[int, ...]


class ExchangeContext(NamedTuple):
    """Static information that factories need in addition to their hyperparameters.

    Attributes:
        wire: Collectives over the replica axis.
        tensors: Paths and per-device shapes of the exchanged tensors, in leaf order.
        adam: The optimizer's decay rates if it is Adam or AdamW, otherwise None.
        all_compressions: Every compression scheduled on this axis during the run, for
            layouts that must suit all of them. Empty means only the current one.
        sharding_axes: Mesh axes over which one replica's tensors are sharded.
        global_positions: Maps a tensor's index to the flat `uint32` positions of the
            local shard's values in the full tensor. None if replicas are unsharded.
        consistency: The rule that will use the mean, for mixers that depend on it.
        outer: The rule's outer optimizer, if that is built by optax.
        is_loose: Whether the members may hold different parameters in any phase.
        centralization: Who gets a member's messages, for rules that depend on it.
        has_epochs: Whether the members take different numbers of steps in a round.
    """

    wire: Wire
    tensors: tuple[TensorSpec, ...]
    adam: AdamBetas | None = None
    all_compressions: tuple[Compression, ...] = ()
    sharding_axes: tuple[ShardingAxis, ...] = ()
    global_positions: Callable[[int], jax.Array] | None = None
    consistency: Consistency = Synchronous()
    outer: optax.GradientTransformation | None = None
    is_loose: bool = False
    centralization: Centralization = AllReduce()
    has_epochs: bool = False
