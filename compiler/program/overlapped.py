"""Runs training steps while delayed averaging proceeds on a second mesh.

With `overlap=True`, every compute device has a twin in the same process. The twins form
the "lane", which computes means that are needed only some steps later. `wire_lane.py`
splits a step into `before_lane`, `on_lane` and `after_lane`, and this module compiles
and dispatches those parts. No threads are involved: JAX dispatch is asynchronous, so a
pending mean is an ordinary array that blocks only the executable that reads it.

Each exchange consists of a mixer, which computes the mean, and a rule, which applies
it. Mixer state is stored on the lane, and pending means are part of the rule state.
`due` is the set of `(exchange name, pattern index)` pairs scheduled at a step.
"""

from functools import cached_property
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.stages import Compiled

from diamond.compiler.compat import get_compiler_options
from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.plan.scopes import name_program
from diamond.compiler.program.batches import put_global_array
from diamond.compiler.program.executables import (
    Executables,
    add_shardings,
    make_shardings,
)
from diamond.compiler.program.wire_lane import (
    Means,
    PartialStep,
    StepPart,
    WireLane,
    find_lane_exchanges,
)
from diamond.compiler.step.member_step import get_leaves
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import Batch, BatchShapes, Metrics, Task

# The pending means of each rule, oldest first.
MeanQueues = dict[str, tuple[Leaves, ...]]


class OverlappedExecutables(Executables):
    """`Executables` that compute delayed means on a twin mesh of the same shape."""

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, twin_mesh: Mesh, shapes: BatchShapes
    ) -> None:
        super().__init__(plan, task, mesh, shapes)
        exchanges = find_lane_exchanges(self._context.exchanges)
        self.overlapped = tuple(dict.fromkeys(e.wire.axis for e in exchanges.values()))
        self._lane = WireLane(self._context, exchanges)
        self._twin_lane = WireLane(self._context._replace(mesh=twin_mesh), exchanges)
        self._twin_mesh = twin_mesh
        self._rules = {bound.rule_key: bound.rule for bound in exchanges.values()}
        # Each part is compiled on first use.
        self._before_lane: dict[DueExchanges, Compiled] = {}
        self._on_lane: dict[DueExchanges, Compiled] = {}
        self._after_lane: dict[DueExchanges, Compiled] = {}
        # The token is threaded through all lane executables to serialize them.
        zeros = np.zeros(twin_mesh.devices.shape, np.uint32)
        sharding = NamedSharding(twin_mesh, self._lane.device_spec)
        self._token = put_global_array(zeros, zeros.shape, sharding)

    def init(self, key: jax.Array) -> StateArrays:
        """Initializes the training state, with the lane's mixer state on the twins."""
        return self._move_mixers(super().init(key), self._twin_mesh)

    def start_agreements(
        self, arrays: StateArrays, exchanges: frozenset[str]
    ) -> StateArrays:
        """Resets the state of the named exchanges as their schedule phase begins."""
        arrays = self._move_mixers(arrays, self._mesh)
        arrays = super().start_agreements(arrays, exchanges)
        return self._move_mixers(arrays, self._twin_mesh)

    def run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Runs one step without waiting for the means it starts. Donates `arrays`."""
        lane = self._lane
        if lane.must_run_unsplit(due):
            arrays = self._move_mixers(arrays, self._mesh)
            arrays, metrics = super().run(due, arrays, batch)
            return self._move_mixers(arrays, self._twin_mesh), metrics

        # An executable waits for all of its arguments, so lane results are detached.
        state, queues = self._detach_lane_state(arrays)
        due_means = self._select_due_means(due, queues)
        mixers = {key: arrays.mixers[key] for key in lane.mixer_specs}
        new_queues = dict(queues)

        def start_mean(name: str, pattern: int, values: Leaves) -> None:
            """Dispatches a mean on the lane, updating `mixers` and `new_queues`."""
            bound = lane.exchanges[name]
            average = self._compile_on_lane(name, pattern)
            values = self._transfer(values, self._twin_mesh)
            mean, mixers[bound.mixer_key], self._token = average(
                values, arrays.mixers[bound.mixer_key], self._token
            )
            # A queue has a fixed length: the new mean displaces the oldest.
            mean = self._transfer(mean, self._mesh)
            new_queues[bound.rule_key] = (*queues[bound.rule_key][1:], mean)

        # Gradients are sent before the optimizer update, and parameters after it.
        partial, metrics = self._compile_before_lane(due)(state, batch)
        for name, pattern in lane.select_sent(due, "gradients").items():
            gradients = get_leaves(partial.gradients, lane.exchanges[name])
            start_mean(name, pattern, gradients)
        state, contributions = self._compile_after_lane(due)(state, partial, due_means)
        for name, pattern in lane.select_sent(due, "parameters").items():
            start_mean(name, pattern, contributions[name])

        # Reattach the lane state, so the tree matches a program without overlap.
        rules = dict(state.rules)
        for key, rule in self._rules.items():
            assert rule.pending_means is not None
            rules[key] = rule.pending_means.attach(new_queues[key], rules[key])
        return state._replace(rules=rules, mixers=state.mixers | mixers), metrics

    def is_compiled(self, due: DueExchanges) -> bool:
        """Whether `run` can execute this step without compiling."""
        return due in self._after_lane or super().is_compiled(due)

    def compile_step_parts(self, due: DueExchanges) -> tuple[Compiled, ...]:
        """Returns a step's executables, with the lane's last, compiling as needed."""
        if self._lane.must_run_unsplit(due):
            return super().compile_step_parts(due)
        patterns = self._lane.select_sent(due, "gradients")
        patterns |= self._lane.select_sent(due, "parameters")
        on_lane = [self._compile_on_lane(*item) for item in patterns.items()]
        return (self._compile_before_lane(due), self._compile_after_lane(due), *on_lane)

    @cached_property
    def arrays(self) -> StateArrays:
        """The training state as `ShapeDtypeStruct`s, sharded over both meshes."""
        arrays = self._single_mesh_arrays
        mixers = {key: arrays.mixers[key] for key in self._lane.mixer_specs}
        mixers = add_shardings(mixers, self._lane.mixer_specs, self._twin_mesh)
        return arrays._replace(mixers=arrays.mixers | mixers)

    def _detach_lane_state(self, arrays: StateArrays) -> tuple[StateArrays, MeanQueues]:
        """Removes lane mixers and pending means from a state, returning the means."""
        queues, rules = {}, dict(arrays.rules)
        for key, rule in self._rules.items():
            assert rule.pending_means is not None
            queues[key], rules[key] = rule.pending_means.detach(rules[key])
        mixers = self._lane.drop_lane_mixers(arrays.mixers)
        return arrays._replace(rules=rules, mixers=mixers), queues

    def _select_due_means(self, due: DueExchanges, queues: MeanQueues) -> Means:
        """Returns the oldest mean of each exchange that applies one at this step."""
        exchanges = self._lane.exchanges
        names = self._lane.select_applied(due)
        return {name: queues[exchanges[name].rule_key][0] for name in names}

    def _move_mixers(self, arrays: StateArrays, target: Mesh) -> StateArrays:
        """Returns the state with the lane's mixer state copied to `target`."""
        mixers = {key: arrays.mixers[key] for key in self._lane.mixer_specs}
        return arrays._replace(mixers=arrays.mixers | self._transfer(mixers, target))

    def _transfer(self, tree: Tree, target: Mesh) -> Tree:
        """Copies arrays from the other mesh to `target`, keeping their specs."""
        source = self._mesh if target is self._twin_mesh else self._twin_mesh
        twins = dict(zip(source.devices.flat, target.devices.flat, strict=True))

        def copy(x: jax.Array) -> jax.Array:
            assert isinstance(x.sharding, NamedSharding)
            sharding = NamedSharding(target, x.sharding.spec)
            # Copying shard by shard keeps every transfer within the process.
            shards = x.addressable_shards
            copies = [jax.device_put(s.data, twins[s.device]) for s in shards]
            return jax.make_array_from_single_device_arrays(x.shape, sharding, copies)

        return jax.tree.map(copy, tree)

    def _compile_before_lane(self, due: DueExchanges) -> Compiled:
        if due not in self._before_lane:
            # The state is not donated, because `after_lane` reads it too.
            state, _ = self._detach_lane_state(self.arrays)
            part = self._lane.before_lane(due)
            compiled = self._compile(part, due, self._mesh, state, self.batch)
            self._before_lane[due] = compiled
        return self._before_lane[due]

    def _compile_after_lane(self, due: DueExchanges) -> Compiled:
        if due not in self._after_lane:
            part = self._lane.after_lane(due)
            args = self._infer_after_lane_args(due)
            compiled = self._compile(part, due, self._mesh, *args, donate=(0,))
            self._after_lane[due] = compiled
        return self._after_lane[due]

    def _compile_on_lane(self, name: str, pattern: int) -> Compiled:
        due = frozenset([(name, pattern)])
        if due not in self._on_lane:
            # Infer the input shapes from the part that produces the contribution.
            bound = self._lane.exchanges[name]
            state, partial, means = self._infer_after_lane_args(due)
            if bound.exchange.subject == "parameters":
                after_lane = self._lane.after_lane(due).run
                _, contributions = jax.eval_shape(after_lane, state, partial, means)
                values = contributions[name]
            else:
                values = get_leaves(partial.gradients, bound)
            values = add_shardings(values, self._lane.device_spec, self._twin_mesh)
            args = values, self.arrays.mixers[bound.mixer_key], self._token
            part = self._twin_lane.on_lane(name, pattern)
            self._on_lane[due] = self._compile(part, due, self._twin_mesh, *args)
        return self._on_lane[due]

    def _infer_after_lane_args(
        self, due: DueExchanges
    ) -> tuple[StateArrays, PartialStep, Means]:
        """Returns the arguments of `after_lane` as sharded `ShapeDtypeStruct`s."""
        state, queues = self._detach_lane_state(self.arrays)
        part = self._lane.before_lane(due)
        partial, _ = jax.eval_shape(part.run, state, self.batch)
        partial = add_shardings(partial, part.out_specs[0], self._mesh)
        return state, partial, self._select_due_means(due, queues)

    def _compile(
        self,
        part: StepPart,
        due: DueExchanges,
        mesh: Mesh,
        *args: Any,
        donate: tuple[int, ...] = (),
    ) -> Compiled:
        shardings = make_shardings(mesh, part.out_specs)
        function = name_program(part.run, self._context.plan, due)
        jitted = jax.jit(function, donate_argnums=donate, out_shardings=shardings)
        return jitted.lower(*args).compile(compiler_options=get_compiler_options())
