"""The root node of the intermediate representation, and queries on it.

A `Plan` describes a training step without holding any arrays. The compiler lowers it to
JAX, and `diamondc explain` derives communication and memory costs from it.

An *exchange* is a periodic synchronization of replicas over one mesh axis, and its
*pattern* selects the messages of a given round. Not every exchange is due at every
step, so one plan may compile to several programs (see `list_step_variants`).
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from diamond.compiler.plan.axes import MeshAxis, TableSpec, TensorSpec, to_local_tensor
from diamond.compiler.plan.exchanges import Agreement, Course, Exchange
from diamond.compiler.plan.messages import (
    Message,
    StrategyTraffic,
    select_busiest_traffic,
)
from diamond.compiler.plan.roles import RoleFinder, make_role_finder
from diamond.compiler.plan.step_ranges import count_union, intersect_steps
from diamond.compiler.plan.transports import Transport, estimate_mean_seconds
from diamond.compiler.plan.work import Work
from diamond.dsl.vocabulary import Call, ParameterServer, Pipeline, Population, Rows
from diamond.dsl.vocabulary.queries.traits import list_periods

# Names of the two `MemoryItem`s that are not persistent device state: the first is only
# live during a step, and the second is offloaded to the host.
TEMPORARIES = "activations and temporaries, an estimate"
# The end of the name of any item that is not on the device.
IN_HOST_MEMORY = ", in host memory (a CPU's own)"
ON_HOST = f"inputs of blocks{IN_HOST_MEMORY}"


@dataclass(frozen=True, slots=True)
class MemoryItem:
    """One labelled row of the per-device memory estimate."""

    name: str
    bytes: int

    @property
    def is_on_host(self) -> bool:
        """Whether the bytes take none of an accelerator's memory."""
        return "in host memory" in self.name


@dataclass(frozen=True, slots=True)
class Plan:
    """A static description of a distributed training step.

    Attributes:
        name: Name of the scheme (the user's declaration) that was compiled.
        steps: Total number of training steps.
        batch: Global batch size.
        precision: `fp32`, `fp64` or `bf16`. With `bf16`, trained values stay in fp32.
        optimizer: The declared optimizer, or None if the user passed an optax object.
        accumulate: Number of gradient accumulation microbatches per step.
        remat: Rematerialization policy, as in `Train.remat`.
        clip: Maximum global gradient norm, or None for no clipping.
        average_decay: Decay of the parameter EMA, or None if there is no EMA.
        batch_bytes: Size of one device's batch shard.
        flops: FLOPs of the forward and backward pass on one batch shard, or None until
            they have been counted.
        axes: Mesh axes, outermost first.
        tensors: Parameters, in pytree leaf order.
        optimizer_tensors: Arrays of one device's optimizer state, in leaf order. With a
            parameter server, they cover only the shard that the device owns.
        optimizer_bytes: Size of one device's optimizer state.
        variables: Non-trainable model state such as batch statistics, which has the
            same size on every device.
        traffic: Collectives issued by parallelism strategies within a replica.
        agreements: Exchange settings for each replica axis and step range.
        exchanges: Exchanges in execution order: gradients, then parameters, each from
            the innermost axis outwards.
        memory: Per-device memory breakdown.
        equations: Lines of pseudocode for the step.
        seed: Seed for randomness in exchanges, such as stochastic rounding.
        work: What one device computes in a step, or None until that has been counted.
        tables: The parameters of which a step touches only some rows. `optimizer_bytes`
            covers just those rows.
        copies: What a round of a population sends over the outermost axis: a message
            for each member that it replaces.
        offload: What stays in host memory, as in `Train.offload`.
        example_clip: Under `privacy`, the maximum norm of one example's gradient.
        person_rows: If `privacy` protects persons, the number of consecutive rows of a
            batch that belong to one person. They are clipped as one example.
        skip_spikes: The threshold for skipping a step, as in `Train.skip_spikes`.
        idle_shares: For each stage of a pipeline, the share of the gradient's time for
            which it waits. It is empty until the step's work has been counted.
        stage_blocks: The number of blocks of each chunk of a pipeline, if they differ.
            The stacked `tensors` then include rows of padding.
        balance: The weight of the balance loss, if the model has `experts` of its own.
        products: `int8` or `fp8`, if `Train.products` is one of them.
        update_axes: The axes over which XLA partitions an optimizer that is not
            elementwise. What that sends is in no `traffic`.

    Example:
        >>> axes = (MeshAxis("site", 2, is_loose=True), MeshAxis("host", 4))
        >>> plan = Plan("tiny", steps=10, batch=64, precision="fp32", axes=axes)
        >>> plan.num_devices, plan.loose_axes
        (8, ('site',))
    """

    name: str
    steps: int
    batch: int
    precision: str
    optimizer: Call | None = None
    accumulate: int = 1
    remat: str = "none"
    clip: float | None = None
    average_decay: float | None = None
    batch_bytes: int = 0
    flops: float | None = None
    axes: tuple[MeshAxis, ...] = ()
    tensors: tuple[TensorSpec, ...] = ()
    optimizer_tensors: tuple[TensorSpec, ...] = ()
    optimizer_bytes: int = 0
    variables: tuple[TensorSpec, ...] = ()
    traffic: tuple[StrategyTraffic, ...] = ()
    agreements: tuple[Agreement, ...] = ()
    exchanges: tuple[Exchange, ...] = ()
    memory: tuple[MemoryItem, ...] = ()
    equations: tuple[str, ...] = ()
    seed: int = 0
    work: Work | None = None
    tables: tuple[TableSpec, ...] = ()
    copies: tuple[Message, ...] = ()
    offload: str = "none"
    example_clip: float | None = None
    skip_spikes: float | None = None
    idle_shares: tuple[float, ...] = ()
    stage_blocks: tuple[int, ...] = ()
    person_rows: int | None = None
    balance: float = 0.0
    products: str | None = None
    update_axes: tuple[str, ...] = ()

    @property
    def axis_sizes(self) -> dict[str, int]:
        """Size of each mesh axis, by name."""
        return {axis.name: axis.size for axis in self.axes}

    @property
    def num_devices(self) -> int:
        """Number of devices of the mesh."""
        return math.prod(axis.size for axis in self.axes)

    @property
    def num_members(self) -> int:
        """Number of complete models, counting replicas and ensemble members."""
        return math.prod(axis.size for axis in self.axes if axis.holds_replicas)

    @property
    def num_batch_shards(self) -> int:
        """Number of equal shards that the global batch is split into."""
        return math.prod(axis.size for axis in self.axes if axis.splits_batch)

    @property
    def repeats(self) -> int:
        """Number of replicas that process each example: 1 without gradient coding."""
        return math.prod(axis.repeats for axis in self.axes)

    @property
    def shard_axes(self) -> tuple[str, ...]:
        """Names of the axes that split a single replica, outermost first."""
        return tuple(axis.name for axis in self.axes if not axis.holds_replicas)

    @property
    def mesh_shape(self) -> dict[str, int]:
        """Like `axis_sizes`, with a placeholder axis for a scheme without a mesh."""
        return dict(self.axis_sizes) or {"device": 1}

    @property
    def replica_axes(self) -> tuple[str, ...]:
        """Names of the axes with one complete model per index, outermost first."""
        return tuple(axis.name for axis in self.axes if axis.holds_replicas)

    @property
    def local_tensors(self) -> tuple[TensorSpec, ...]:
        """The shard of each tensor that one device updates and exchanges."""
        sizes = self.axis_sizes
        return tuple(to_local_tensor(t, sizes) for t in self.tensors)

    def cut_tables(self, tensors: Iterable[TensorSpec]) -> list[TensorSpec]:
        """Shortens the tables among a device's tensors to the rows of one step."""
        rows = {table.path: table.updated for table in self.tables if table.updated}
        return [
            replace(t, shape=(rows[t.path], *t.shape[1:])) if t.path in rows else t
            for t in tensors
        ]

    def count_row_values(self, table: TableSpec) -> int:
        """Returns the values of one row, with those of the optimizer's moments."""
        count = sum(t.path.endswith(f"/{table.path}") for t in self.optimizer_tensors)
        return (1 + count) * self.tensors[table.leaf].shape[1]

    @property
    def has_host_tables(self) -> bool:
        """Whether the tables are in host memory between steps."""
        strategies = (axis.strategy for axis in self.axes)
        return any(isinstance(s, Rows) and s.store == "host" for s in strategies)

    @property
    def loose_axes(self) -> tuple[str, ...]:
        """Names of the axes whose replicas may diverge, outermost first."""
        return tuple(axis.name for axis in self.axes if axis.is_loose)

    @property
    def client_axis(self) -> MeshAxis | None:
        """The axis whose members train for the clients that a batch names, if any."""
        return next((axis for axis in self.axes if axis.clients), None)

    @property
    def partitioned_axes(self) -> set[str]:
        """Names of the axes whose collectives XLA's partitioner inserts."""
        return {axis for t in self.traffic if t.by_partitioner for axis in t.axes}

    @property
    def num_parameters(self) -> int:
        """Number of scalar parameters in one replica."""
        return sum(map(self.count_parameters, self.tensors))

    def count_parameters(self, tensor: TensorSpec) -> int:
        """Returns the number of a tensor's values, without a pipeline's padding."""
        if tensor.is_stacked and self.stage_blocks:
            return sum(self.stage_blocks) * tensor.num_values // tensor.shape[0]
        return tensor.num_values

    @property
    def adaptive_agreement(self) -> Agreement | None:
        """The first agreement of the rule whose period adapts, if there is one."""
        return next((each for each in self.agreements if each.adaptive), None)

    @property
    def optimizing_server(self) -> Agreement | None:
        """The first agreement of the parameter server that runs the optimizer, if any.

        On a loose axis, each replica runs its own, and a server only averages.
        """
        for agreement in self.agreements:
            is_server = isinstance(agreement.centralization, ParameterServer)
            if is_server and not self.axis(agreement.axis).is_loose:
                return agreement
        return None

    def is_sharded_by_server(self, exchange: Exchange) -> bool:
        """Whether an exchange leaves its mean at a server, which runs the optimizer."""
        is_loose = self.axis(exchange.agreement.axis).is_loose
        return exchange.route == "server" and not is_loose

    @property
    def find_role(self) -> RoleFinder:
        """The function that tells what a parameter is."""
        roles = {x.path: x.role for x in self.tensors if x.role}
        return make_role_finder(roles, {x.path: x.dims for x in self.tensors})

    def axis(self, name: str) -> MeshAxis:
        """Returns the mesh axis called `name`, which must exist."""
        return next(axis for axis in self.axes if axis.name == name)

    def wire_bytes(self) -> dict[str, float]:
        """Returns the mean bytes per step that a device sends, by axis name.

        If the load is uneven, the figure is the most that any device sends or receives.
        """
        bytes_by_axis = {axis.name: 0.0 for axis in self.axes}
        for axis in self.axes:
            for message, rate in self._iter_axis_rates(axis):
                bytes_by_axis[axis.name] += message.wire_bytes(axis.size) * rate
        return bytes_by_axis

    def wire_seconds(self, transport: Transport = "gloo") -> dict[str, float]:
        """Returns the mean communication time per step, by axis name.

        The estimate assumes no overlap with computation. Axes without a declared
        bandwidth are omitted.
        """
        return {
            axis.name: estimate_mean_seconds(
                axis, self._iter_axis_rates(axis), transport
            )
            for axis in self.axes
            if axis.bandwidth
        }

    def exchange_seconds(
        self, exchange: Exchange, transport: Transport = "gloo"
    ) -> float | None:
        """Returns the mean time per step that `exchange` occupies the link of its axis.

        Returns None if the axis has no declared bandwidth.
        """
        axis = self.axis(exchange.agreement.axis)
        if not axis.bandwidth:
            return None
        rates = self.iter_exchange_rates(exchange, axis)
        return estimate_mean_seconds(axis, rates, transport)

    def messages_at(
        self, due: Mapping[str, int]
    ) -> Iterator[tuple[Exchange, tuple[Message, ...]]]:
        """Yields every exchange with the messages that it sends in one step.

        Args:
            due: Pattern of each active exchange, by name. Other exchanges are yielded
                with no messages.
        """
        # Negative patterns stand for local work, which neither sends nor resets.
        sender_names = {name for name, pattern in due.items() if pattern >= 0}
        for index, exchange in enumerate(self.exchanges):
            if exchange.name not in sender_names:
                yield exchange, ()
                continue
            messages = exchange.messages_of(due[exchange.name])
            # Averaging optimizer state is pointless if an outer axis resets that state
            # later in the same step.
            resets = self.list_later_resets(index)
            if any(outer.name in sender_names for outer in resets):
                messages = tuple(m for m in messages if not m.is_optimizer_state)
            yield exchange, messages

    def list_sent(self, exchange: Exchange) -> list[TensorSpec]:
        """Returns the arrays that a device gives to an exchange's mean."""
        tensors = self.local_tensors
        if not exchange.sent_shapes:
            return [tensors[index] for index in exchange.leaves]
        dtype = tensors[exchange.leaves[0]].dtype
        return [TensorSpec("", shape, dtype) for shape in exchange.sent_shapes]

    def list_later_resets(self, index: int) -> list[Exchange]:
        """Returns the exchanges after the `index`-th that reset the optimizer."""
        return [
            outer for outer in self.exchanges[index + 1 :] if outer.resets_optimizer
        ]

    def iter_exchange_rates(
        self, exchange: Exchange, axis: MeshAxis
    ) -> Iterator[tuple[Message, float]]:
        """Yields `(message, mean sends per step)` of an exchange over one axis."""
        for message, rate in exchange.message_rates(self.steps):
            if axis.name != (message.axis or exchange.agreement.axis):
                continue
            if message.is_optimizer_state and rate:
                rate *= 1 - self._find_reset_share(exchange)
            yield message, rate

    def _find_reset_share(self, exchange: Exchange) -> float:
        """Returns the share of rounds in which `messages_at` skips optimizer state."""
        resets = self.list_later_resets(self.exchanges.index(exchange))
        shared = [
            intersect_steps(steps, reset_steps)
            for steps in exchange.list_due_steps(self.steps)
            for outer in resets
            for reset_steps in outer.list_due_steps(self.steps)
        ]
        return count_union(shared) / exchange.num_due(self.steps)

    def iter_strategy_rates(self, axis: MeshAxis) -> Iterator[tuple[Message, float]]:
        """Yields the same for the parallelism strategies, on the busiest device."""
        for traffic in select_busiest_traffic(self.traffic):
            if axis.name in traffic.axes:
                yield from _count_busiest(axis, traffic.messages).items()
        if self.copies and self.steps and isinstance(axis.strategy, Population):
            num_rounds = (self.steps - 1) // axis.strategy.every
            yield self.copies[0], len(self.copies) * num_rounds / self.steps

    def _iter_axis_rates(self, axis: MeshAxis) -> Iterator[tuple[Message, float]]:
        """Yields `(message, mean sends per step)` for the busiest device of an axis."""
        yield from self.iter_strategy_rates(axis)
        for exchange in self.exchanges:
            yield from self.iter_exchange_rates(exchange, axis)


def _count_busiest(axis: MeshAxis, messages: tuple[Message, ...]) -> Counter[Message]:
    """Counts the messages of the device that sends or receives the most."""
    counts = Counter(messages)
    # A pipeline has a permute for each direction, and more only if its cuts differ in
    # their bits. A device then takes part in just some of them.
    routes = {message.pairs for message in counts if message.pairs}
    if not isinstance(axis.strategy, Pipeline) or len(routes) <= 2:
        return counts

    def select(rank: int, end: int) -> Counter[Message]:
        own = {pairs for pairs in routes if any(pair[end] == rank for pair in pairs)}
        return Counter(
            {x: n for x, n in counts.items() if not x.pairs or x.pairs in own}
        )

    loads = (select(rank, end) for rank in range(axis.size) for end in (0, 1))
    return max(loads, key=lambda load: sum(x.operand_bytes for x in load.elements()))


# The `(name, pattern)` of every exchange that is active at one step. It is hashable
# because it keys the cache of compiled step functions.
DueExchanges = frozenset[tuple[str, int]]


def find_due_exchanges(plan: Plan, step: int) -> DueExchanges:
    """Returns the `(name, pattern)` of every exchange that is active at `step`.

    Example:
        >>> find_due_exchanges(Plan("tiny", 10, 8, "fp32"), 0)
        frozenset()
    """
    patterns = (
        (exchange.name, exchange.pattern_at(step)) for exchange in plan.exchanges
    )
    return frozenset(
        (name, pattern) for name, pattern in patterns if pattern is not None
    )


def set_course(plan: Plan, course: Course) -> Plan:
    """Returns the plan of a run whose adaptive period takes this course."""

    def update(agreement: Agreement) -> Agreement:
        return replace(agreement, course=course) if agreement.adaptive else agreement

    return replace(
        plan,
        agreements=tuple(map(update, plan.agreements)),
        exchanges=tuple(
            replace(x, agreement=update(x.agreement)) for x in plan.exchanges
        ),
    )


def list_step_variants(plan: Plan) -> tuple[DueExchanges, ...]:
    """Returns the distinct sets of due exchanges in a run, one per compiled step."""
    adaptive = plan.adaptive_agreement
    periods = list_periods(adaptive.consistency) if adaptive else ()
    if adaptive and not adaptive.course:  # Any period may be in force at any step.
        plans = (set_course(plan, ((adaptive.start, each),)) for each in periods)
        return tuple(dict.fromkeys(itertools.chain(*map(list_step_variants, plans))))
    # Between two marks all exchanges are periodic, so one period shows every variant.
    period = math.lcm(*periods, *(x.every * len(x.cycle) for x in plan.exchanges))
    marks = {0, plan.steps}
    for exchange in plan.exchanges:
        agreement = exchange.agreement
        first = agreement.rule_start + exchange.offset
        marks |= {agreement.start, agreement.stop or 0, first, first + exchange.delay}
        marks |= {start for start, _ in agreement.course}
    spans = itertools.pairwise(sorted(x for x in marks if 0 <= x <= plan.steps))
    steps = (step for start, stop in spans for step in range(start, stop)[:period])
    return tuple(dict.fromkeys(find_due_exchanges(plan, step) for step in steps))


def find_starting_exchanges(plan: Plan, step: int) -> frozenset[str]:
    """Returns the names of the exchanges that a schedule switches to at `step`.

    Step 0 is initialization rather than a switch, so its result is empty.
    """
    if step == 0:
        return frozenset()
    return frozenset(
        exchange.name for exchange in plan.exchanges if exchange.agreement.start == step
    )
