"""The compiled functions of a program whose exchanges overlap with compute.

Each device has a twin on the wire lane, in the same process. Shards are copied between
the two as soon as they are computed.
"""

from collections.abc import Mapping
from functools import cached_property
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.compat import compiler_options
from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.plan import Plan, Subject
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.plan.scopes import name_program
from diamond.compiler.program.executables import (
    Executables,
    add_shardings,
    make_shardings,
)
from diamond.compiler.program.wire_lane import (
    BeforeLane,
    Means,
    StepPart,
    WireLane,
    find_lane_exchanges,
)
from diamond.compiler.step.member_step import select_leaves
from diamond.compiler.step.state import StateArrays
from diamond.compiler.step.task import Batch, BatchShapes, Metrics, Task

MeansInTransit = dict[str, tuple[Leaves, ...]]
Twins = Mapping[jax.Device, jax.Device]


class OverlappedExecutables(Executables):
    """The compiled functions of a program that computes delayed means on a lane.

    The states of the lane's mixers are kept on the lane's devices.
    """

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, twin: Mesh, shapes: BatchShapes
    ) -> None:
        super().__init__(plan, task, mesh, shapes)
        lane_exchanges = find_lane_exchanges(self._context.exchanges)
        self._lane = WireLane(self._context, lane_exchanges)
        self._twin_lane = self._lane._replace(context=self._context._replace(mesh=twin))
        axes = [bound.wire.axis for bound in lane_exchanges.values()]
        self.overlapped = tuple(dict.fromkeys(axes))
        self._twin_mesh = twin
        self._to_twin = dict(zip(mesh.devices.flat, twin.devices.flat, strict=True))
        self._from_twin = {twin: device for device, twin in self._to_twin.items()}
        self._pieces: dict[tuple[str, DueExchanges], Any] = {}
        self._queue = _zeros(twin, self._lane.device_spec)

    def init(self, key: jax.Array) -> StateArrays:
        """Returns the state before the first step."""
        return self._move_mixers(super().init(key), self._twin_mesh, self._to_twin)

    def start_agreements(
        self, arrays: StateArrays, exchanges: frozenset[str]
    ) -> StateArrays:
        """Initializes the state of agreements that begin, for some exchanges."""
        arrays = self._move_mixers(arrays, self._mesh, self._from_twin)
        arrays = super().start_agreements(arrays, exchanges)
        return self._move_mixers(arrays, self._twin_mesh, self._to_twin)

    def run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Takes the step for the exchanges that are due; donates the arrays."""
        lane = self._lane
        if lane.needs_one_program(due):
            arrays = self._move_mixers(arrays, self._mesh, self._from_twin)
            arrays, loss = super().run(due, arrays, batch)
            return self._move_mixers(arrays, self._twin_mesh, self._to_twin), loss
        without_means, in_transit = self._take_out_means(arrays)
        earlier, loss = self._before_lane(due)(without_means, batch)
        # JAX runs programs asynchronously: the means that `_send` returns are arrays
        # that are not computed yet, and only the step that uses them waits for them.
        sent = lane.select_sent(due, "gradients")
        gradients = {
            name: select_leaves(earlier.gradients, lane.exchanges[name])
            for name in sent
        }
        means, mixers = self._send(sent, gradients, arrays)
        used = {
            name: in_transit[lane.exchanges[name].rule_key][0]
            for name in lane.select_used(due)
        }
        updated, contributions = self._after_lane(due)(without_means, earlier, used)
        sent = lane.select_sent(due, "parameters")
        parameter_means, parameter_mixers = self._send(sent, contributions, arrays)
        unchanged = {key: arrays.mixers[key] for key in lane.mixer_specs}
        mixers = updated.mixers | unchanged | mixers | parameter_mixers
        updated = updated._replace(mixers=mixers)
        return self._put_back_means(updated, in_transit, means | parameter_means), loss

    def is_compiled(self, due: DueExchanges) -> bool:
        """Whether the step for the exchanges that are due is compiled."""
        return ("after lane", due) in self._pieces or super().is_compiled(due)

    def compiled_pieces(self, due: DueExchanges) -> tuple[Any, ...]:
        """Returns the compiled pieces of a step."""
        if self._lane.needs_one_program(due):
            return super().compiled_pieces(due)
        subjects: tuple[Subject, ...] = ("gradients", "parameters")
        patterns = [t for s in subjects for t in self._lane.select_sent(due, s).items()]
        on_lane = [self._on_lane(name, pattern) for name, pattern in patterns]
        return (self._before_lane(due), self._after_lane(due), *on_lane)

    @cached_property
    def arrays(self) -> StateArrays:
        """Shapes, element types and shardings of a state's arrays."""
        arrays = self.whole
        lane_mixers = {key: arrays.mixers[key] for key in self._lane.mixer_specs}
        mixers = add_shardings(lane_mixers, self._lane.mixer_specs, self._twin_mesh)
        return arrays._replace(mixers=arrays.mixers | mixers)

    def _take_out_means(
        self, arrays: StateArrays
    ) -> tuple[StateArrays, MeansInTransit]:
        """Takes the means in transit and the lane's mixers out of a state."""
        in_transit: MeansInTransit = {}
        rules = dict(arrays.rules)
        for bound in self._lane.exchanges.values():
            if bound.rule_key not in in_transit:
                pending, key = bound.rule.pending_means, bound.rule_key
                assert pending is not None
                in_transit[key], rules[key] = pending.detach(rules[key])
        mixers = self._lane.drop_lane_mixers(arrays.mixers)
        return arrays._replace(rules=rules, mixers=mixers), in_transit

    def _put_back_means(
        self, arrays: StateArrays, in_transit: MeansInTransit, formed: Means
    ) -> StateArrays:
        """Puts the means in transit back, with those that were sent in this step."""
        rules, means = dict(arrays.rules), dict(in_transit)
        for name, mean in formed.items():
            rule_key = self._lane.exchanges[name].rule_key
            means[rule_key] = (*in_transit[rule_key][1:], mean)
        for key, bound in {
            b.rule_key: b for b in self._lane.exchanges.values()
        }.items():
            assert bound.rule.pending_means is not None
            rules[key] = bound.rule.pending_means.attach(means[key], rules[key])
        return arrays._replace(rules=rules)

    def _send(
        self, patterns: dict[str, int], contributions: Means, arrays: StateArrays
    ) -> tuple[Means, dict[str, Tree]]:
        """Starts exchanges on the lane; returns their means and the mixers' states."""
        means: Means = {}
        mixers: dict[str, Tree] = {}
        for name, pattern in patterns.items():
            mixer_key = self._lane.exchanges[name].mixer_key
            contribution = _copy_to_twins(
                contributions[name], self._twin_mesh, self._to_twin
            )
            state = arrays.mixers[mixer_key]
            run = self._on_lane(name, pattern)
            mean, mixers[mixer_key], self._queue = run(contribution, state, self._queue)
            means[name] = _copy_to_twins(mean, self._mesh, self._from_twin)
        return means, mixers

    def _move_mixers(
        self, arrays: StateArrays, mesh: Mesh, twins: Twins
    ) -> StateArrays:
        lane_mixers = {key: arrays.mixers[key] for key in self._lane.mixer_specs}
        mixers = arrays.mixers | _copy_to_twins(lane_mixers, mesh, twins)
        return arrays._replace(mixers=mixers)

    def _before_lane(self, due: DueExchanges) -> Any:
        key = ("before lane", due)
        if key in self._pieces:
            return self._pieces[key]
        without_means, _ = self._take_out_means(self.arrays)
        piece = self._lane.before_lane(due)
        return self._compile(key, piece, self._mesh, without_means, self.batch)

    def _after_lane(self, due: DueExchanges) -> Any:
        key = ("after lane", due)
        if key in self._pieces:
            return self._pieces[key]
        piece, args = self._lane.after_lane(due), self._after_lane_args(due)
        return self._compile(key, piece, self._mesh, *args, donate=(0,))

    def _on_lane(self, name: str, pattern: int) -> Any:
        due = frozenset([(name, pattern)])
        key = ("on lane", due)
        if key in self._pieces:
            return self._pieces[key]
        bound, device_spec = self._lane.exchanges[name], self._lane.device_spec
        args = self._after_lane_args(due)
        contribution = select_leaves(args[1].gradients, bound)
        if bound.exchange.subject == "parameters":
            contribution = jax.eval_shape(self._lane.after_lane(due).run, *args)[1][
                name
            ]
        contribution = add_shardings(contribution, device_spec, self._twin_mesh)
        state = self.arrays.mixers[bound.mixer_key]
        piece = self._twin_lane.on_lane(name, pattern)
        return self._compile(
            key, piece, self._twin_mesh, contribution, state, self._queue
        )

    def _after_lane_args(
        self, due: DueExchanges
    ) -> tuple[StateArrays, BeforeLane, Means]:
        """Returns shapes and shardings of the arguments of `after_lane`."""
        without_means, in_transit = self._take_out_means(self.arrays)
        piece = self._lane.before_lane(due)
        shapes = jax.eval_shape(piece.run, without_means, self.batch)[0]
        earlier: BeforeLane = add_shardings(shapes, piece.out_specs[0], self._mesh)
        used = {
            name: in_transit[self._lane.exchanges[name].rule_key][0]
            for name in self._lane.select_used(due)
        }
        return without_means, earlier, used

    def _compile(
        self,
        key: tuple[str, DueExchanges],
        piece: StepPart,
        mesh: Mesh,
        *args: Any,
        donate: Any = (),
    ) -> Any:
        out = make_shardings(mesh, piece.out_specs)
        function = name_program(piece.run, self._context.plan, key[1])
        run = jax.jit(function, donate_argnums=donate, out_shardings=out)
        lowered = run.lower(*args)
        self._pieces[key] = lowered.compile(compiler_options=compiler_options())
        return self._pieces[key]


def _zeros(mesh: Mesh, spec: PartitionSpec) -> jax.Array:
    """Returns an array with one number per device."""
    shape, sharding = mesh.devices.shape, NamedSharding(mesh, spec)
    return jax.make_array_from_callback(
        shape, sharding, lambda index: np.zeros(shape, np.uint32)[index]
    )


def _copy_to_twins(tree: Tree, mesh: Mesh, twins: Twins) -> Tree:
    """Copies arrays to the twins of their devices, with the same sharding."""

    def copy(array: jax.Array) -> jax.Array:
        assert isinstance(array.sharding, NamedSharding)
        sharding = NamedSharding(mesh, array.sharding.spec)
        shards = [
            jax.device_put(shard.data, twins[shard.device])
            for shard in array.addressable_shards
        ]
        return jax.make_array_from_single_device_arrays(array.shape, sharding, shards)

    return jax.tree.map(copy, tree)
