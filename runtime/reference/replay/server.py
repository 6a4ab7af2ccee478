"""A real server, to which members push gradients of the versions that they have read.

With x(v) the parameters after v updates, a member that has read shard k of S at version
v_k has, of tensor j, r[j] = x(v_(j mod S))[j]. With g its gradient there,

    p = C(g + e)        e <- g + e - p

Under a stale rule U = N updates make a step, each of one push; else U = 1, and an
update has the mean of its pushes. At version v, with tau = (v - v_0) / U,

    damped:  p <- p / max(tau, 1)
    dc:      p <- p + strength p p (x(v) - r)
    x(v + 1) = x(v) + (the optimizer's update for p, at step v div U) / U

Of the model's other variables, numbers move by 1/U of the way to those of the members,
and integers by what a member has added. No update has floor(tau) > `max_staleness`, nor
comes from a member that is more than `bound` updates ahead of another.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from diamond.compiler.step.task import EXAMPLE_INDICES, Task
from diamond.dsl.vocabulary import Replicas, Scheme
from diamond.dsl.vocabulary.members import (
    STALE_RULES,
    count_batch_shards,
    find_outer_replicas,
    replace_outer_replicas,
    resize_members,
)
from diamond.runtime.reference import compression, compute
from diamond.runtime.reference.batches import Batch
from diamond.runtime.reference.engine import ReferenceEngine
from diamond.runtime.reference.state import ReferenceState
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
    loss: float
    gradient: Vector
    before: tuple[Tree, ...]  # variables
    after: tuple[Tree, ...]


class ServerReplay:
    """Follows a server.

    Args:
        scheme: The scheme.
        task: Model, loss and optimizer.
        read_lot: Number -> the examples of one member for one gradient.
    """

    def __init__(self, scheme: Scheme, task: Task, read_lot: Callable[[int], Batch]):
        self._block, self._read_lot = find_outer_replicas(scheme), read_lot
        self._rule: Any = self._block.consistency
        self._size, self._num_shares = scheme.mesh[0].size, count_batch_shards(scheme)
        self._per_step = self._size if isinstance(self._rule, STALE_RULES) else 1
        self._examples, self._seed = task.site_examples, scheme.train.seed
        # One member, whose inner axes are all exact.
        alone = replace_outer_replicas(scheme, Replicas(self._block.axis))
        self._engine = ReferenceEngine(resize_members(alone, 1), task)
        self._version = 0
        self._history = {0: self._engine.init(jax.random.key(self._seed))}
        self._residuals: dict[int, Any] = {}

    @property
    def params(self) -> Tree:
        """The newest parameters."""
        return self._history[self._version].params[0]

    def follow(self, events: Sequence[dict[str, Any]]) -> Iterator[list[list[float]]]:
        """Yields for each event `met` the loss of each of its pushes.

        Raises:
            ValueError: If an update is staler than the rule allows.
        """
        last_reads = {v: i for i, e in enumerate(events) for v in e.get("versions", ())}
        pushes: dict[int, _Push] = {}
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
                    self._push(event)  # for the member's residual
                case "pushed":
                    self._check_staleness(event, clocks)
                    clocks[event["place"]] += 1
                    pushes[event["lot"]] = self._push(event)
                case "met":
                    applied = [pushes.pop(lot) for lot in sorted(pushes)]
                    state = self._update(applied)
                    self._version += 1
                    kept = [v for v in self._history if last_reads.get(v, 0) > index]
                    self._history = {v: self._history[v] for v in kept}
                    self._history[self._version] = state
                    yield [[push.loss] for push in applied]

    def _check_staleness(self, event: dict[str, Any], clocks: dict[int, int]) -> None:
        if hasattr(self._rule, "bound"):
            staleness = clocks[event["place"]] - min(clocks.values())
            most = self._rule.bound
        else:
            staleness = (self._version - min(event["versions"])) // self._per_step
            most = getattr(self._rule, "max_staleness", 0)
        if staleness > most:
            raise ValueError(
                f"update {self._version} is {staleness} steps stale, of {most} at most"
            )

    def _push(self, event: dict[str, Any]) -> _Push:
        layout, lot = get_layout(self.params), event["lot"]
        read = [self._history[version] for version in event["versions"]]
        shards = [split_leaves(state.flat_params[0], layout) for state in read]
        r = join_leaves([shards[j % len(read)][j] for j in range(len(layout.paths))])
        batch, engine = dict(self._read_lot(lot)), self._engine
        if read[0].variables:
            rows = np.arange(len(next(iter(batch.values()))), dtype=np.uint32)
            batch[EXAMPLE_INDICES] = lot % self._num_shares * len(rows) + rows
        points = [r] * engine.num_members
        losses, gradients, after = engine.compute_gradients(read[0], points, batch)

        codec: Any = self._block.compression
        g = split_leaves(average(gradients), layout)
        context = ExchangeContext(self._block.axis, layout.paths, lot, seed=self._seed)
        e = self._residuals.get(event["member"])
        e = e or compression.init_push(codec, g, 1, context)
        [sent], self._residuals[event["member"]] = compression.push(
            codec, [g], e, context
        )
        p, compensation = join_leaves(sent), getattr(self._rule, "compensation", "none")
        if compensation == "damped":
            p = p / max((self._version - event["versions"][0]) / self._per_step, 1)
        if compensation == "dc":
            x = self._history[self._version].flat_params[0]
            p = p + self._rule.strength * p * p * (x - r)
        if getattr(self._block.centralization, "weights", "equal") == "examples":
            p = p * (self._size * self._examples[event["place"]] / sum(self._examples))
        return _Push(float(np.mean(losses)), p, read[0].variables, after.variables)

    def _update(self, pushes: Sequence[_Push]) -> ReferenceState:
        old, weight = self._history[self._version], 1 / self._per_step
        step = self._version // self._per_step
        state = old._replace(optimizer=compute.set_schedule_step(old.optimizer, step))
        mean = average([push.gradient for push in pushes])
        state = self._engine.apply_gradients(state, [mean] * len(old.params))
        pairs = zip(old.flat_params, state.flat_params, strict=True)

        def move(value: Any, before: Any, *after: Any) -> Any:
            if compute.is_floating(value):
                return value + weight * (average(after) - value)
            return value + (after[0] - before)

        afters = [push.after for push in pushes]
        variables = jax.tree.map(move, old.variables, pushes[0].before, *afters)
        state = state.with_flat_params([x + weight * (y - x) for x, y in pairs])
        return state._replace(variables=variables)
