"""Replays a parameter-server island run with the reference engine.

N worker processes (islands) pull parameters and push gradients in real time. The event
log records which versions each one read, so `diamondc replay` can recompute the run
here. The log format calls ranks "places" and the ids of batch shards "lots".

Let x(v) be the parameters after v updates. A worker pulls S parts of the model, part k
at version v_k, so it reads tensor j as r[j] = x(v_(j mod S))[j]. It pushes its gradient
g at r through a codec C with error feedback:

    p = C(g + e)        e <- g + e - p

Under a stale rule, every push is one update, and U = N updates count as a step.
Otherwise, U = 1 and an update averages its pushes. At version v, with the staleness
tau = (v - v_0) / U,

    damped:  p <- p / max(tau, 1)
    dc:      p <- p + strength p p (x(v) - r)
    x(v + 1) = x(v) + (the optimizer's update for p, at step v div U) / U
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import Replicas, Scheme
from diamond.dsl.vocabulary.members import (
    STALE_RULES,
    count_batch_shards,
    find_outer_replicas,
    replace_outer_replicas,
    resize_members,
)
from diamond.runtime.reference import compression, compute
from diamond.runtime.reference.batches import Batch, add_example_indices
from diamond.runtime.reference.engine import ReferenceEngine
from diamond.runtime.reference.state import ReferenceState
from diamond.runtime.reference.updates import apply_gradients
from diamond.runtime.reference.vectors import (
    ExchangeContext,
    Tree,
    Vector,
    average,
    get_layout,
    join_leaves,
    split_leaves,
)


class _Push(NamedTuple):
    """One worker's contribution to an update."""

    loss: float
    gradient: Vector  # p, shape [num_params], after compensation and weighting.
    # Non-parameter variables of the worker's replicas, before and after its pass.
    old_variables: tuple[Tree, ...]
    new_variables: tuple[Tree, ...]


class ServerReplay:
    """Recomputes a run from the order in which its server received pushes.

    Args:
        scheme: Declaration of the run. The workers span its outermost axis.
        task: The model, loss and optimizer as pure functions.
        read_shard: Maps a batch shard id to the examples for one gradient.
    """

    def __init__(self, scheme: Scheme, task: Task, read_shard: Callable[[int], Batch]):
        self._replicas, self._read_shard = find_outer_replicas(scheme), read_shard
        self._rule: Any = self._replicas.consistency
        self._num_workers = scheme.mesh[0].size
        self._num_shards = count_batch_shards(scheme)
        is_stale = isinstance(self._rule, STALE_RULES)
        self._updates_per_step = self._num_workers if is_stale else 1
        self._examples, self._seed = task.site_examples, scheme.train.seed
        # The engine simulates a single worker. This class applies the outermost axis's
        # rule and codec itself, and inner axes average exactly.
        plain_scheme = replace_outer_replicas(scheme, Replicas(self._replicas.axis))
        self._engine = ReferenceEngine(resize_members(plain_scheme, 1), task)
        self._version = 0
        self._history = {0: self._engine.init(jax.random.key(self._seed))}
        self._residuals: dict[int, Any] = {}  # Keyed by worker process.

    @property
    def params(self) -> Tree:
        """The server's parameters after the last replayed update."""
        return self._history[self._version].params[0]

    def follow(self, events: Sequence[dict[str, Any]]) -> Iterator[list[list[float]]]:
        """Replays `events`, yielding one `[loss]` per push for every server update.

        Raises:
            ValueError: If a logged push is staler than the rule allows.
        """
        # Index of the last event that reads each version, after which it is freed.
        last_reads = {v: i for i, e in enumerate(events) for v in e.get("versions", ())}
        pushes: dict[int, _Push] = {}
        # Accepted pushes per live rank. A newcomer starts level with the slowest.
        clocks: dict[int, int] = {}
        for index, event in enumerate(events):
            match event["event"]:
                case "begun":
                    clocks = dict.fromkeys(event["places"], 0)
                case "joined":
                    clocks[event["place"]] = min(clocks.values(), default=0)
                case "lost":
                    clocks.pop(event["place"], None)
                case "dropped":
                    self._compute_push(event)  # Discarded, but updates the residual.
                case "pushed":
                    self._check_staleness(event, clocks)
                    clocks[event["place"]] += 1
                    pushes[event["lot"]] = self._compute_push(event)
                case "met":
                    # A server update. Pushes are summed by shard id, not by arrival.
                    applied = [pushes.pop(shard_id) for shard_id in sorted(pushes)]
                    state = self._apply_pushes(applied)
                    self._version += 1
                    live = [v for v in self._history if last_reads.get(v, 0) > index]
                    self._history = {v: self._history[v] for v in live}
                    self._history[self._version] = state
                    yield [[push.loss] for push in applied]

    def _check_staleness(self, event: dict[str, Any], clocks: dict[int, int]) -> None:
        """Raises ValueError if a push exceeds the rule's `bound` or `max_staleness`."""
        if hasattr(self._rule, "bound"):
            # `stale_synchronous` limits a worker's lead over the slowest worker.
            staleness = clocks[event["place"]] - min(clocks.values())
            limit = self._rule.bound
        else:
            missed_updates = self._version - min(event["versions"])
            staleness = missed_updates // self._updates_per_step
            limit = getattr(self._rule, "max_staleness", 0)
        if staleness > limit:
            raise ValueError(
                f"update {self._version} is {staleness} steps stale, of {limit} at most"
            )

    def _compute_push(self, event: dict[str, Any]) -> _Push:
        """Recomputes a logged push and updates the worker's residual."""
        # Reassemble the parameters r that the worker read, and differentiate there.
        shard_id, worker = event["lot"], event["member"]
        layout = get_layout(self.params)
        pulls = [self._history[version] for version in event["versions"]]
        leaves = [split_leaves(state.flat_params[0], layout) for state in pulls]
        r = join_leaves([leaves[j % len(pulls)][j] for j in range(len(layout.paths))])
        batch = self._read_shard(shard_id)
        if pulls[0].variables:
            batch = add_example_indices(batch, shard_id % self._num_shards)
        params = [r] * self._engine.num_members
        losses, grads, state = self._engine.compute_gradients(pulls[0], params, batch)

        # Compress the gradient, with the shard id as the counter for rounding noise.
        codec: Any = self._replicas.compression
        g, axis = split_leaves(average(grads), layout), self._replicas.axis
        context = ExchangeContext(axis, layout.paths, shard_id, seed=self._seed)
        e = self._residuals.get(worker) or compression.init_push(codec, g, 1, context)
        [decoded], self._residuals[worker] = compression.push(codec, [g], e, context)
        p = join_leaves(decoded)

        # The server compensates for staleness and weights by the worker's data size.
        compensation = getattr(self._rule, "compensation", "none")
        if compensation == "damped":
            tau = (self._version - event["versions"][0]) / self._updates_per_step
            p = p / max(tau, 1)
        if compensation == "dc":
            x = self._history[self._version].flat_params[0]
            p = p + self._rule.strength * p * p * (x - r)
        if getattr(self._replicas.centralization, "weights", "equal") == "examples":
            num_examples = self._examples[event["place"]]
            p = p * (self._num_workers * num_examples / sum(self._examples))
        return _Push(float(np.mean(losses)), p, pulls[0].variables, state.variables)

    def _apply_pushes(self, pushes: Sequence[_Push]) -> ReferenceState:
        """Returns the server's next version, given the pushes of one update."""
        old, weight = self._history[self._version], 1 / self._updates_per_step
        engine, step = self._engine, self._version // self._updates_per_step
        state = old._replace(optimizer=compute.set_schedule_step(old.optimizer, step))
        grads = [average([push.gradient for push in pushes])] * engine.num_members
        state = apply_gradients(
            engine.scheme.train, engine.task.optimizer, engine.axes, state, grads
        )
        # Scale the update rather than the gradient, which Adam would normalize.
        pairs = zip(old.flat_params, state.flat_params, strict=True)
        state = state.with_flat_params([x + weight * (y - x) for x, y in pairs])

        def update_variable(current: Any, pulled: Any, *pushed: Any) -> Any:
            # Statistics move 1/U of the way to the workers' mean. Integer counters
            # advance by one worker's increment.
            if compute.is_floating(current):
                return current + weight * (average(pushed) - current)
            return current + (pushed[0] - pulled)

        new_variables = [push.new_variables for push in pushes]
        variables = jax.tree.map(
            update_variable, old.variables, pushes[0].old_variables, *new_variables
        )
        return state._replace(variables=variables)
