"""Replays with the reference engine a run of actors that share a parameter server.

N worker processes (actors) pull parameters and push gradients in real time. The event
log records which versions each one read, so `diamondc replay` can recompute the run
here. The log format calls ranks "places" and the ids of batch shards "lots".

The model's *version* is the number of updates applied so far. Under a rule that allows
stale gradients, every push is one update scaled by 1 / N, and N updates count as a
step. Under `synchronous`, each step is one update with the mean of its pushes.
Under `local`, a push is a worker's displacement after several steps, and an update is
the outer optimizer's step on a buffer of them.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary import (
    AllReduce,
    Asynchronous,
    Call,
    Hogwild,
    Local,
    Replicas,
    Scheme,
    StaleSynchronous,
    Synchronous,
)
from diamond.dsl.vocabulary.queries import members
from diamond.runtime.core.reference import compression, jax_ops
from diamond.runtime.core.reference.batches import Batch, add_example_indices
from diamond.runtime.core.reference.consistency.outer import apply_outer_step
from diamond.runtime.core.reference.engine import ReferenceEngine
from diamond.runtime.core.reference.model_variables import combine_variables
from diamond.runtime.core.reference.replay.rounds import Event
from diamond.runtime.core.reference.state import ReferenceState
from diamond.runtime.core.reference.updates import apply_gradients, set_schedule_step
from diamond.runtime.core.reference.vectors import (
    Tree,
    Vector,
    average,
    flatten,
    get_layout,
    join_leaves,
    nest,
    split_leaves,
    walk_leaves,
)


class _Push(NamedTuple):
    """One worker's contribution to an update."""

    loss: float
    grad: Vector  # Shape [num_params], after compensation and weighting.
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
        self._replicas = members.find_outer_replicas(scheme)
        self._read_shard = read_shard
        self._rule = self._replicas.consistency
        self._num_workers = scheme.mesh[0].size
        self._num_shards = members.count_batch_shards(scheme)
        is_stale = isinstance(self._rule, members.STALE_RULES)
        self._updates_per_step = self._num_workers if is_stale else 1
        self._seed = scheme.train.seed
        self._outer = None
        if isinstance(self._rule, Local) and isinstance(self._rule.outer, Call):
            num_steps = members.count_buffered_steps(scheme, self._rule)
            self._outer = task.build_outer(self._rule.outer, num_steps)
        self._outer_state: Any = None
        # The engine simulates a single worker. This class applies the outermost axis's
        # rule and codec itself, and inner axes average exactly.
        scheme = members.replace_outer_replicas(scheme, Replicas(self._replicas.axis))
        self._engine = ReferenceEngine(members.resize_members(scheme, 1), task)
        self._version = 0
        initial = self._engine.init(jax.random.key(self._seed))
        self._history: dict[int, Any] = {0: initial}
        self._residuals: dict[int, Any] = {}  # Keyed by worker process.
        self._optimizers: dict[int, Any] = {}  # Likewise, under `local`.

    @property
    def params(self) -> Tree:
        """The server's parameters after the last replayed update."""
        return self._read(self._version, 0).params[0]

    def replay_events(self, events: Sequence[Event]) -> Iterator[list[list[float]]]:
        """Replays `events`, yielding one `[loss]` per push for every server update.

        Raises:
            ValueError: If a logged push is staler than the rule allows.
        """
        # Index of the last event that reads each version, after which it is freed.
        last_reads: dict[int, int] = {}
        for index, event in enumerate(events):
            last_reads |= dict.fromkeys(event.get("versions", ()), index)
        pushes: dict[int, _Push] = {}
        # Accepted pushes per live rank. A newcomer starts level with the slowest.
        num_pushes: dict[int, int] = {}
        for index, event in enumerate(events):
            match event["event"]:
                case "begun":
                    num_pushes = dict.fromkeys(event["places"], 0)
                case "joined":
                    num_pushes[event["place"]] = min(num_pushes.values(), default=0)
                case "lost":
                    num_pushes.pop(event["place"], None)
                case "dropped":
                    self._compute_push(event)  # Discarded, but updates the residual.
                case "pushed":
                    self._check_staleness(event, num_pushes)
                    num_pushes[event["place"]] += 1
                    pushes[event["lot"]] = self._compute_push(event)
                case "met":
                    # A server update. Pushes are summed by shard id, not by arrival.
                    applied = [pushes.pop(shard_id) for shard_id in sorted(pushes)]
                    state = self._advance(event, applied)
                    self._version += 1
                    live = [v for v in self._history if last_reads.get(v, 0) > index]
                    self._history = {v: self._history[v] for v in live}
                    self._history[self._version] = state
                    yield [[push.loss] for push in applied]

    def _read(self, version: int, rank: int) -> ReferenceState:
        """Returns the state that the worker of `rank` pulls at `version`."""
        state: ReferenceState = self._history[version]
        return state

    def _advance(self, event: Event, pushes: Sequence[_Push]) -> Any:
        """Returns the server's next version, given the pushes of one update."""
        old = self._history[self._version]
        return self._apply_pushes(old, pushes, weight=1 / self._updates_per_step)

    def _check_staleness(self, event: Event, num_pushes: dict[int, int]) -> None:
        """Raises ValueError if a push exceeds the rule's `bound` or `max_staleness`."""
        if isinstance(self._rule, Local):
            return  # A buffer takes updates of any age.
        staleness = (self._version - min(event["versions"])) // self._updates_per_step
        limit = 0
        if isinstance(self._rule, Asynchronous | Hogwild):
            limit = self._rule.max_staleness
        elif isinstance(self._rule, StaleSynchronous):
            # `stale_synchronous` limits a worker's lead over the slowest worker.
            staleness = num_pushes[event["place"]] - min(num_pushes.values())
            limit = self._rule.bound
        if staleness > limit:
            raise ValueError(
                f"update {self._version} is {staleness} steps stale (limit: {limit})"
            )

    def _compute_push(self, event: Event) -> _Push:
        """Recomputes a logged push and updates the worker's residual."""
        shard_id = event["lot"]
        pulls = [self._read(version, event["place"]) for version in event["versions"]]
        # The leaves that the worker read are spread over its pulls round-robin.
        by_leaf = zip(*(jax.tree.leaves(pull.params[0]) for pull in pulls), strict=True)
        pulled = join_leaves([leaf[i % len(pulls)] for i, leaf in enumerate(by_leaf)])
        losses: Sequence[Any]
        if isinstance(self._rule, Local):
            losses, state = self._take_local_steps(event, pulls[0], self._rule)
            grads = [pulled - x for x in state.flat_params]
        else:
            params = [pulled] * self._engine.num_members
            losses, grads, state = self._engine.compute_gradients(
                pulls[0], params, self._read_batch(shard_id)
            )
        grad = self._compress(average(grads), event["member"], shard_id)
        # The server compensates for staleness and weights by the worker's data size.
        match self._rule:
            case Asynchronous(compensation="damped"):
                missed_updates = self._version - event["versions"][0]
                grad = grad / max(missed_updates / self._updates_per_step, 1)
            case Asynchronous(compensation="dc", strength=strength):
                # DC-ASGD: a Taylor step, with grad * grad in place of the Hessian.
                current = self._read(self._version, event["place"]).params[0]
                grad = grad + strength * grad * grad * (flatten(current) - pulled)
            case Local():
                grad = grad / math.sqrt(1 + self._version - event["versions"][0])
        config = self._replicas.centralization
        if isinstance(config, AllReduce) and config.weights == "examples":
            examples = self._engine.task.site_examples
            grad = grad * (self._num_workers * examples[event["place"]] / sum(examples))
        return _Push(float(np.mean(losses)), grad, pulls[0].variables, state.variables)

    def _read_batch(self, shard_id: int) -> Batch:
        batch = self._read_shard(shard_id)
        if self._read(self._version, 0).variables:
            return add_example_indices(batch, shard_id % self._num_shards)
        return batch

    def _take_local_steps(
        self, event: Event, state: ReferenceState, rule: Local
    ) -> tuple[list[float], ReferenceState]:
        """Trains a worker from the state that it pulled, and keeps its optimizer."""
        optimizer = self._optimizers.get(event["member"], state.optimizer)
        if rule.state == "reset":
            optimizer = self._engine.make_state(state.params).optimizer
        losses = []
        for shard_id, step in event["local_steps"]:
            state = state._replace(optimizer=set_schedule_step(optimizer, step))
            state, metrics = self._engine.step(state, self._read_batch(shard_id))
            optimizer = state.optimizer
            losses.append(float(np.mean(metrics["loss"])))
        self._optimizers[event["member"]] = optimizer
        return losses, state

    def _step_outer(self, rule: Local, pushes: Sequence[_Push]) -> Vector:
        """Returns the server's parameters after its outer step on a buffer."""
        assert rule.buffer is not None
        anchor = flatten(self.params)
        delta = np.sum([push.grad for push in pushes], axis=0) / rule.buffer
        if not isinstance(rule.outer, Call):
            momentum = 0 * anchor if self._outer_state is None else self._outer_state
            params, self._outer_state = apply_outer_step(
                rule.outer, self._num_workers, anchor, momentum, delta
            )
            return params
        assert self._outer is not None
        layout, frozen = get_layout(self.params), self._engine.axes[0].frozen
        paths = [path for path in layout.paths if path not in frozen]
        leaves, deltas = (
            dict(zip(layout.paths, split_leaves(x, layout), strict=True))
            for x in (anchor, delta)
        )
        trained, grads = (nest(paths, [x[p] for p in paths]) for x in (leaves, deltas))
        if self._outer_state is None:
            self._outer_state = self._outer.init(trained)
        step = jax_ops.jit_optimizer_step(self._outer)
        trained, self._outer_state = step(grads, self._outer_state, trained)
        leaves.update(walk_leaves(jax_ops.as_numpy(trained)))
        return join_leaves(list(leaves.values()))

    def _compress(self, grad: Vector, worker: int, shard_id: int) -> Vector:
        """Returns a gradient as the server decodes it, and updates the residual."""
        codec: Any = self._replicas.compression
        layout = get_layout(self.params)
        leaves = split_leaves(grad, layout)
        # The shard id serves as the counter for rounding noise.
        context = self._engine.axes[0].make_context([0], layout.paths, shard_id)
        if worker not in self._residuals:
            self._residuals[worker] = [compression.init(codec, leaves, 1, context)]
        # The mean of one worker's message is that message, as it is decoded.
        decoded, self._residuals[worker] = compression.all_reduce(
            codec, [leaves], self._residuals[worker], context
        )
        return join_leaves(decoded)

    def _apply_pushes(
        self, old: ReferenceState, pushes: Sequence[_Push], weight: float
    ) -> ReferenceState:
        """Moves a state by `weight` times the update that the pushes make."""
        engine = self._engine
        if isinstance(self._rule, Local):
            params = self._step_outer(self._rule, pushes)
            state = old.with_flat_params([params] * engine.num_members)
        else:
            step = self._version // self._updates_per_step
            state = old._replace(optimizer=set_schedule_step(old.optimizer, step))
            grads = [average([push.grad for push in pushes])] * engine.num_members
            state, _ = apply_gradients(
                engine.scheme.train, engine.task, engine.axes, state, grads
            )
            # Scale the update rather than the gradient, which Adam would normalize.
            pairs = zip(old.flat_params, state.flat_params, strict=True)
            state = state.with_flat_params([x + weight * (y - x) for x, y in pairs])

        def update_variable(current: Any, pulled: Any, *pushed: Any) -> Any:
            # Statistics move by `weight` towards the workers' mean. Integer counters
            # advance by one worker's increment.
            if jax_ops.is_floating(current):
                return current + weight * (average(pushed) - current)
            return current + (pushed[0] - pulled)

        new_variables = [push.new_variables for push in pushes]
        if engine.task.variables and isinstance(self._rule, Synchronous):
            combine = partial(combine_variables, engine.task.variables.combinations)
            finals = zip(*new_variables, strict=True)
            return state._replace(variables=tuple(map(combine, old.variables, finals)))
        variables = jax.tree.map(
            update_variable, old.variables, pushes[0].old_variables, *new_variables
        )
        return state._replace(variables=variables)
