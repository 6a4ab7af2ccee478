"""Runs training steps while delayed averaging proceeds on a second mesh.

With `overlap=True`, every compute device has a twin in the same process. The twins
compute means that are needed only some steps later. `split_step.py` splits a step into
parts, and this module compiles and dispatches them. No threads are involved: JAX
dispatch is asynchronous, so a pending mean is an ordinary array that blocks only the
executable that reads it.

Each exchange consists of a mixer, which computes the mean, and a rule, which applies
it. Mixer state is stored on the twins, and pending means are part of the rule state.
The rest of a queued rule's state is on the twins too, because that rule runs there.
`due` is the set of `(exchange name, pattern index)` pairs scheduled at a step.
"""

from collections.abc import Callable, Sequence
from functools import cache, cached_property
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.stages import Compiled, Wrapped

from diamond.compiler.backend.compat.processes import copy_within_process
from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.program.batches import put_global_array
from diamond.compiler.program.executables import Executables, add_shardings
from diamond.compiler.program.split_step import Means, SplitStep, select_overlappable
from diamond.compiler.step.member_step import select_exchanges
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import Batch, BatchShapes, Metrics, Task


class _TwinState(NamedTuple):
    """The states of mixers and queued rules, and each rule's means, oldest first."""

    mixers: dict[str, Tree]
    rules: dict[str, Tree]
    queues: dict[str, tuple[Leaves, ...]]


class OverlappedExecutables(Executables):
    """`Executables` that compute delayed means on a twin mesh of the same shape."""

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, twin_mesh: Mesh, shapes: BatchShapes
    ) -> None:
        super().__init__(plan, task, mesh, shapes)
        exchanges = select_overlappable(self._context.exchanges)
        self.overlapped = tuple(dict.fromkeys(e.wire.axis for e in exchanges.values()))
        self._step = SplitStep(self._context, exchanges)
        self._twin_step = SplitStep(self._context._replace(mesh=twin_mesh), exchanges)
        self._twin_mesh = twin_mesh
        self.meshes = (mesh, twin_mesh)
        self._pending_means = {
            bound.rule_key: bound.rule.pending_means
            for bound in exchanges.values()
            if bound.rule.pending_means is not None
        }
        self._queued = {b.rule_key for b in exchanges.values() if b.rule.is_queued}
        self._compiled_parts: dict[DueExchanges, tuple[Compiled, ...]] = {}
        self._compiled_gradients: dict[DueExchanges, Compiled] = {}
        self._compiled_updates: dict[DueExchanges, Compiled] = {}
        self._compiled_means: dict[tuple[str, int], Compiled] = {}
        # The token is threaded through all mean parts to serialize them.
        zeros = np.zeros(twin_mesh.devices.shape, np.uint32)
        sharding = NamedSharding(twin_mesh, self._step.device_spec)
        self._token = put_global_array(zeros, zeros.shape, sharding)

    def init(self, key: jax.Array) -> StateArrays:
        """Initializes the training state, with overlapped mixers on the twins."""
        return self._move_state(super().init(key), self._twin_mesh)

    def start_agreements(
        self, arrays: StateArrays, exchanges: frozenset[str]
    ) -> StateArrays:
        """Resets the state of the named exchanges as their schedule phase begins."""
        arrays = self._move_state(arrays, self._mesh)
        arrays = super().start_agreements(arrays, exchanges)
        return self._move_state(arrays, self._twin_mesh)

    def copy_member(self, state: State, source: int, targets: Sequence[int]) -> State:
        """Copies a member, with what its twins hold."""
        state = self._move_state(state, self._mesh)
        state = super().copy_member(state, source, targets)
        return self._move_state(state, self._twin_mesh)

    def run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Runs one step without waiting for the means it starts. Donates `arrays`."""
        if self._step.must_run_unsplit(due):
            arrays = self._move_state(arrays, self._mesh)
            arrays, metrics = super().run(due, arrays, batch)
            return self._move_state(arrays, self._twin_mesh), metrics

        run_gradient, run_update, *others = self.compile_step_parts(due)
        arriving = self._step.select_arriving(due)
        # An executable waits for all of its arguments, so twin results are detached.
        state, twin_state = self._detach_twin_state(arrays)
        due_means = self._select_due_means(due - arriving, twin_state)
        # Gradients are sent before the optimizer update, and parameters after it.
        partial, metrics = run_gradient(state, batch)
        for name, pattern in self._step.select_sent(due, "gradients").items():
            gradients = self._step.exchanges[name].get_leaves(partial.gradients)
            twin_state = self._start_mean(twin_state, name, pattern, gradients)
        state, frozen = self.frozen.split_state(state)
        state, norms, sent = run_update(state, frozen, partial, due_means)
        if arriving:
            due_means = self._select_due_means(arriving, twin_state)
            state, _, sent = others[0](state, frozen, due_means)
        state = self.frozen.join_state(state, frozen)
        for name, pattern in self._step.select_sent(due, "parameters").items():
            twin_state = self._start_mean(twin_state, name, pattern, sent[name])

        # Restore the tree that a program without overlap has.
        rules = state.rules | twin_state.rules
        for key, pending_means in self._pending_means.items():
            rules[key] = pending_means.attach(twin_state.queues[key], rules[key])
        mixers = state.mixers | twin_state.mixers
        return state._replace(rules=rules, mixers=mixers), metrics | norms

    def is_compiled(self, due: DueExchanges) -> bool:
        """Whether `run` can execute this step without compiling."""
        return due in self._compiled_parts or super().is_compiled(due)

    def compile_step_parts(self, due: DueExchanges) -> tuple[Compiled, ...]:
        """Returns a step's gradient, update, any arrival, and means, as executables."""
        if self._step.must_run_unsplit(due):
            return super().compile_step_parts(due)
        if due not in self._compiled_parts:
            self._compiled_parts[due] = self._compile_parts(due)
        return self._compiled_parts[due]

    @cached_property
    def arrays(self) -> StateArrays:
        """The training state as `ShapeDtypeStruct`s, sharded over both meshes."""
        return self._move_state(self._single_mesh_arrays, self._twin_mesh, _describe_on)

    def _start_mean(
        self, state: _TwinState, name: str, pattern: int, values: Leaves
    ) -> _TwinState:
        """Dispatches a mean on the twins, and queues its future result."""
        bound = self._step.exchanges[name]
        values = self._transfer(values, self._twin_mesh)
        states = self._select_states(state, name, self._transfer)
        run_mean = self._compiled_means[name, pattern]
        mean, (mixer_state, rule_state), self._token = run_mean(
            values, states, self._token
        )
        # A queue has a fixed length: the new mean displaces the oldest.
        queue = (*state.queues[bound.rule_key][1:], self._transfer(mean, self._mesh))
        rules = {bound.rule_key: rule_state} if bound.rule.is_queued else {}
        return _TwinState(
            state.mixers | {bound.mixer_key: mixer_state},
            state.rules | rules,
            state.queues | {bound.rule_key: queue},
        )

    def _select_states(
        self, state: _TwinState, name: str, place: Callable[[Tree, Mesh], Tree]
    ) -> tuple[Tree, Tree]:
        """Returns the `states` of a mean part. `place` puts arrays on a mesh."""
        bound = self._step.exchanges[name]
        key, mixer_state = bound.rule_key, state.mixers[bound.mixer_key]
        if not bound.rule.is_queued:
            return mixer_state, None
        # The oldest entry has been applied, so it need not be copied.
        queue: tuple[Any, ...] = [], *place(state.queues[key][1:], self._twin_mesh)
        return mixer_state, self._pending_means[key].attach(queue, state.rules[key])

    def _detach_twin_state(self, arrays: StateArrays) -> tuple[StateArrays, _TwinState]:
        """Separates the twins' mixer states and the pending means from a state."""
        queues, rules = {}, dict(arrays.rules)
        for key, pending_means in self._pending_means.items():
            queues[key], rules[key] = pending_means.detach(rules[key])
        mixers = dict(arrays.mixers)
        twin_mixers = {key: mixers.pop(key) for key in self._step.mixer_specs}
        twin_rules = {key: rules[key] for key in self._queued}
        rules |= dict.fromkeys(twin_rules, ())
        arrays = arrays._replace(rules=rules, mixers=mixers)
        return arrays, _TwinState(twin_mixers, twin_rules, queues)

    def _select_due_means(self, due: DueExchanges, state: _TwinState) -> Means:
        """Returns the oldest mean of each exchange that applies one at this step."""
        exchanges = self._step.exchanges
        names = self._step.select_applied(due)
        return {name: state.queues[exchanges[name].rule_key][0] for name in names}

    def _move_state[StateT: (State, StateArrays)](
        self,
        state: StateT,
        target: Mesh,
        place: Callable[[Tree, Mesh], Tree] | None = None,
    ) -> StateT:
        """Returns the state with what the twins keep on `target`, by default copied."""
        place = place or self._transfer
        mixers = place({k: state.mixers[k] for k in self._step.mixer_specs}, target)
        rules = dict(state.rules)
        for key in self._queued:
            queue, rest = self._pending_means[key].detach(rules[key])
            rules[key] = self._pending_means[key].attach(queue, place(rest, target))
        return state._replace(rules=rules, mixers=state.mixers | mixers)

    def _transfer(self, tree: Tree, target: Mesh) -> Tree:
        """Copies arrays from the other mesh to `target`, keeping their specs."""
        devices = target.local_devices
        make_sharding = cache(lambda spec: NamedSharding(target, spec))

        def copy(x: jax.Array) -> jax.Array:
            assert isinstance(x.sharding, NamedSharding)
            return copy_within_process(x, make_sharding(x.sharding.spec), devices)

        return jax.tree.map(copy, tree)

    def _compile_parts(self, due: DueExchanges) -> tuple[Compiled, ...]:
        """Compiles the parts of a step, each for the outputs of the one before."""
        arriving = self._step.select_arriving(due)
        gradient = self._compile_gradient(due)
        partial, _ = gradient.out_info
        make_update = self._step.make_update_part
        parts = [self._compile_part(make_update, due - arriving, partial)]
        if arriving:
            parts.append(self._compile_part(self._step.make_arrival_part, arriving))
        *_, sent = parts[-1].out_info
        means = []
        for name, pattern in self._step.select_sent(due, "gradients").items():
            gradients = self._step.exchanges[name].get_leaves(partial.gradients)
            means.append(self._compile_mean(name, pattern, gradients))
        for name, pattern in self._step.select_sent(due, "parameters").items():
            means.append(self._compile_mean(name, pattern, sent[name]))
        return gradient, *parts, *means

    def _compile_part(
        self, make: Callable[[DueExchanges], Wrapped], due: DueExchanges, *inputs: Tree
    ) -> Compiled:
        """Compiles an update or an arrival once for all steps that contain it."""
        if due not in self._compiled_updates:
            state, twin_state = self._detach_twin_state(self.arrays)
            means = self._select_due_means(due, twin_state)
            traced = make(due).trace(*self.frozen.split_state(state), *inputs, means)
            self._compiled_updates[due] = self._compile(traced, self._mesh)
        return self._compiled_updates[due]

    def _compile_gradient(self, due: DueExchanges) -> Compiled:
        """Compiles a gradient part once for all steps that differ only after it."""
        active = select_exchanges(self._context.select_due(due), "gradients")
        key = frozenset((bound.exchange.name, pattern) for bound, pattern in active)
        if key not in self._compiled_gradients:
            state, _ = self._detach_twin_state(self.arrays)
            traced = self._step.make_gradient_part(key).trace(state, self.batch)
            self._compiled_gradients[key] = self._compile(traced, self._mesh)
        return self._compiled_gradients[key]

    def _compile_mean(self, name: str, pattern: int, shapes: Tree) -> Compiled:
        """Compiles a mean once for all steps that start it."""
        key = name, pattern
        if key not in self._compiled_means:
            values = add_shardings(shapes, self._step.device_spec, self._twin_mesh)
            _, twin_state = self._detach_twin_state(self.arrays)
            states = self._select_states(twin_state, name, _describe_on)
            part = self._twin_step.make_mean_part(name, pattern)
            traced = part.trace(values, states, self._token)
            self._compiled_means[key] = self._compile(traced, self._twin_mesh)
        return self._compiled_means[key]


def _describe_on(shapes: Tree, mesh: Mesh) -> Tree:
    """Returns sharded `ShapeDtypeStruct`s with the same specs on another mesh."""
    return add_shardings(shapes, jax.tree.map(lambda x: x.sharding.spec, shapes), mesh)
