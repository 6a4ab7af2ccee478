"""The executables of a scheme with `offload`, whose state is partly in host memory.

Such a step is cut into *turns*, each of which has only a part of the state on the
device. `OffloadedExecutables` runs the optimizer in turns. If the parameters are on
the host too, `StreamedExecutables` also initializes and evaluates the model in turns.
"""

import math
from functools import cached_property, partial
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import make_abstract_mesh
from diamond.compiler.backend.folding import UNFOLDED, Folding
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.kernels.precision import round_to_bf16
from diamond.compiler.parallelism.ensemble import find_member_axis
from diamond.compiler.parallelism.padding import find_padded_shape, resize_array
from diamond.compiler.parallelism.sharding import drop_zero_axes
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, lift_blocks
from diamond.compiler.plan import IN_HOST_MEMORY, ON_HOST, TEMPORARIES, MemoryItem, Plan
from diamond.compiler.plan.plan import DueExchanges, list_step_variants
from diamond.compiler.program.buffer_views import assemble_local_shards
from diamond.compiler.program.certificate.certify import count_temporary_bytes
from diamond.compiler.program.consolidation import Consolidation, Reduced, Reduction
from diamond.compiler.program.estimation.abstract_step import AbstractStep
from diamond.compiler.program.estimation.liveness import (
    count_host_bytes,
    estimate_peak_bytes,
)
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.initializer import Initializer
from diamond.compiler.program.measure import (
    count_parts,
    find_model_specs,
    is_measured_by_device,
    make_device_measure,
    map_microbatches,
    trace_model,
)
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.ensembles import make_measure
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.offload.sections import (
    NoSectionsError,
    Sections,
    select_block,
)
from diamond.compiler.step.offload.step import OffloadedLowering
from diamond.compiler.step.offload.turns import (
    DEVICE,
    HOST,
    Turns,
    jit_by_array,
    move_tree,
)
from diamond.compiler.step.parameter_average import ParameterAverage
from diamond.compiler.step.state import State, StateArrays, make_param_specs
from diamond.compiler.step.task import (
    Batch,
    BatchShapes,
    Metrics,
    Params,
    Task,
    resize_batch,
)


class _StepInTurns(AbstractStep):
    def __init__(self, turns: Turns) -> None:
        self._turns, self.jaxpr = turns, turns.jaxpr

    def estimate_temporaries(self, plan: Plan, is_on_cpu: bool) -> list[MemoryItem]:
        step = self._turns
        peak = step.count_peak_bytes(lambda turn: estimate_peak_bytes(turn.jaxpr, []))
        # The update's peak is in the plan, and the activations may stay below it.
        excess = max(0, peak - count_peak_bytes(plan))
        items = [MemoryItem(f"{TEMPORARIES} of what they add to that", excess)]
        if plan.remat == "offload":
            name = "gradients" + IN_HOST_MEMORY
            listed = sum(item.bytes for item in plan.memory if item.name == name)
            within = estimate_peak_bytes(step.turns[0].jaxpr, [], count_host_bytes)
            items.append(
                MemoryItem(ON_HOST, step.count_spilled_bytes() - listed + within)
            )
        return items


class OffloadedExecutables(Executables):
    """Runs the optimizer in turns."""

    def __init__(
        self,
        plan: Plan,
        task: Task,
        mesh: Mesh,
        batch_shapes: BatchShapes,
        folding: Folding = UNFOLDED,
    ) -> None:
        super().__init__(plan, task, mesh, batch_shapes, folding)
        lowering = self._offloaded = OffloadedLowering(self._context)
        self.initializer.init_state = partial(_init_in_turns, lowering)
        self._turns: dict[DueExchanges, Turns] = {}
        self._compiled: set[DueExchanges] = set()

    def check_steps(self) -> None:
        """Raises `ValueError` if a step cannot be cut into turns."""
        plan, task = self._context.plan, self._context.task
        num_members = math.prod(self._context.mesh_shape.values())
        for due in list_step_variants(plan):
            if (size := plan.num_devices // num_members) == 1:
                self.get_turns(due)
            else:  # An island, which has the devices of one member.
                whole = make_context(plan, task, make_abstract_mesh(plan.axis_sizes))
                batch = resize_batch(self.batch_shapes, 1, size)
                self.trace_abstract_step(whole, due, batch)

    def hold_base(self, state: State | None) -> None:
        """Keeps nothing, since a state is derived layer by layer from a whole model."""

    @property
    def arrays(self) -> StateArrays:
        """The training state, whose shardings say what is in host memory."""
        return self._offloaded.arrays

    @pause_collector()
    def get_turns(self, due: DueExchanges) -> Turns:
        """Returns a step, tracing it on first use."""
        if due not in self._turns:
            self._turns[due] = self._offloaded.make_step_turns(due, self.batch)
        return self._turns[due]

    def compile_step_parts(self, due: DueExchanges) -> tuple[Any, ...]:
        """Returns the executable of each turn, with repetitions."""
        turns = self.get_turns(due)
        return tuple(map(turns.compile, turns.turns))

    def trace_step_parts(self, due: DueExchanges) -> list[jax.stages.Traced]:
        """Traces each distinct turn."""
        turns = self.get_turns(due)
        return [turns.trace(turn) for turn in {t.key: t for t in turns.turns}.values()]

    @staticmethod
    def trace_abstract_step(
        context: StepContext, due: DueExchanges, batch: BatchShapes
    ) -> AbstractStep:
        """Traces all turns of a step."""
        return _StepInTurns(OffloadedLowering(context).make_step_turns(due, batch))

    def count_compiled_bytes(self, due: DueExchanges) -> int:
        """Returns a device's peak, with each turn's temporaries by its compiler."""
        turns = self.get_turns(due)
        return turns.count_peak_bytes(
            lambda x: count_temporary_bytes(
                turns.compile(x).memory_analysis(), self.platform
            )
        )

    def is_compiled(self, due: DueExchanges) -> bool:
        """Whether this step has run before."""
        return due in self._compiled

    def run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Runs one training step on a sharded batch. Donates what it changes."""
        arrays, frozen = self.frozen.split_state(arrays)
        arrays, metrics, norms = self.get_turns(due)(arrays, frozen, batch)
        self._compiled.add(due)
        return self.frozen.join_state(arrays, frozen), metrics | norms

    def start_agreements(
        self, arrays: StateArrays, exchanges: frozenset[str]
    ) -> StateArrays:
        """Like the original, but what no exchange changes stays where it is."""
        started: StateArrays = self._offloaded.make_start_turns(exchanges)(arrays)
        return started

    def compile_copy_parts(self) -> tuple[Any, ...]:
        """Returns the executable of each turn of `copy_member`, with repetitions."""
        return tuple(map(self._copy_turns.compile, self._copy_turns.turns))

    def _run_copy(self, trained: Any, source: Any, is_target: Any) -> Any:
        whole = self._context.make_shardings(PartitionSpec())
        # Every process has the same ranks, so each fills its own devices.
        place = partial(jax.make_array_from_process_local_data, whole)
        return self._copy_turns(trained, place(np.asarray(source)), place(is_target))

    @cached_property
    def _copy_turns(self) -> Turns:
        average = None
        if self.average is not None:
            average, _ = self.frozen.split(self.average.init_shapes(self.arrays.params))
        return self._offloaded.make_copy_turns(average)


def _init_in_turns(lowering: OffloadedLowering, *model: Any) -> Any:
    return lowering.make_init_turns(*model)(None, *model)


class _HostInitializer(Initializer):
    """Initializes the parameters layer by layer, and leaves them in host memory."""

    def __init__(self, context: StepContext, lowering: OffloadedLowering) -> None:
        super().__init__(context, lowering)
        self._layers = jax.tree.leaves(lowering.layers)
        self.init_state = partial(_init_in_turns, lowering)
        # Pretrained weights are read straight into host memory.
        self._param_shardings = lowering.place_params(context.specs.one_replica)
        self._init_params = lambda key: self._load_params(lambda shapes: shapes, key)

    def _init_leaves(
        self, shardings: dict[int, Any], key: jax.Array
    ) -> dict[int, jax.Array]:
        leaves: dict[int, jax.Array] = {}
        for layer in dict.fromkeys(self._layers[index] for index in shardings):
            own = {
                index: sharding.with_memory_kind(DEVICE)
                for index, sharding in shardings.items()
                if self._layers[index] == layer
            }
            initial = super()._init_leaves(own, key)
            leaves |= jax.block_until_ready(move_tree(initial, HOST))
            del initial
        return leaves


class StreamedExecutables(OffloadedExecutables):
    """Also initializes and evaluates in turns, as the parameters are on the host.

    Attributes:
        sections: The jitted `Sections` of an evaluation.
    """

    def __init__(
        self,
        plan: Plan,
        task: Task,
        mesh: Mesh,
        batch_shapes: BatchShapes,
        folding: Folding = UNFOLDED,
    ) -> None:
        super().__init__(plan, task, mesh, batch_shapes, folding)
        context, place = self._context, self._offloaded.place_params
        self.initializer = _HostInitializer(context, self._offloaded)
        self._consolidation = Consolidation(context, jit_by_array, is_by_array=True)
        if (decay := plan.average_decay) is not None:
            shardings = place(context.specs.owned)
            self.average = ParameterAverage(decay, shardings, self.frozen, jit_by_array)
        replicated = context.make_shardings(PartitionSpec())
        sections = cut_measure(plan, task, batch_shapes)
        (embed, block, head), _ = cut_mesh_measure(context, sections)
        self.sections = (
            jax.jit(embed),
            jax.jit(block),
            jax.jit(head, out_shardings=replicated),
        )
        fetch = partial(move_tree, memory_kind=DEVICE)
        path = task.block_use.path
        self.measure: Any = partial(_measure, self.sections, path, fetch)
        local = tuple(map(jax.jit, sections))
        self.measure_locally = partial(_measure, local, path, jax.device_put)

    def place_locally(self, params: Params) -> Params:
        """Leaves the parameters on the host, from where each layer comes in turn."""
        return self.padding.to_true(jax.tree.map(assemble_local_shards, params))

    def reduce_replicas(self, state: StateArrays | State, how: Reduction) -> Reduced:
        """Like the original, but the model stays in host memory."""
        if self._context.replica_dims.params:
            return super().reduce_replicas(state, how._replace(keeps_dims=False))
        params = getattr(state, "average", None) or state.params
        return Reduced(join_trees(params, state.variables))


def cut_measure(plan: Plan, task: Task, batch: BatchShapes) -> tuple[Any, Any, Any]:
    """Returns the sections of an evaluation. Dim 1 of their `x` has any members."""
    if obstacle := task.block_use.obstacle:
        raise NoSectionsError(obstacle)
    path = task.block_use.path
    shapes = lift_blocks(trace_model(task), path)
    layers, num_blocks = select_block(shapes, 0), len(shapes[BLOCKS])
    one = Sections(task.measure, layers, num_blocks, path)
    one.check(dict(batch))
    if find_member_axis(plan.axes) is None:
        return one.embed, one.block, one.head

    def cut_head(function: Any) -> Any:
        head = Sections(function, layers, num_blocks, path).head
        return lambda member, batch: head(member[0], member[1], batch)

    # Of a member, its last layers and their input stand for its parameters.
    measure = make_measure(plan.axes, task, adapt=cut_head)
    return (
        jax.vmap(one.embed, (0, 1, None), 1),
        jax.vmap(one.block, (0, 1, None, None), 1),
        lambda own, x, batch: measure((own, [a.swapaxes(0, 1) for a in x]), batch),
    )


def _measure(
    sections: Any, path: str, fetch: Any, params: Params, batch: Batch
) -> Metrics:
    params = lift_blocks(params, path)
    (embed, apply_block, head), blocks = sections, params[BLOCKS]
    others = fetch({n: x for n, x in params.items() if n != BLOCKS})
    x = embed(others, None, batch)
    for index in range(len(blocks)):
        block = fetch(blocks[str(index)])  # The last one computes.
        x = apply_block(
            others | {BLOCKS: block}, jax.block_until_ready(x), batch, index
        )
    metrics: Metrics = head(others, x, batch)
    return metrics


def cut_mesh_measure(context: StepContext, whole: Any) -> tuple[Any, PartitionSpec]:
    """Returns the sections of an evaluation on a mesh, and the spec of their `x`.

    Each takes one microbatch at a time, inside a `shard_map` as in a step's turns. If
    it cannot, XLA's partitioner shards `whole`, the result of `cut_measure`.
    """
    task, names = context.task, context.mesh.axis_names
    path = task.block_use.path
    shapes = lift_blocks(trace_model(task), path)
    if not is_measured_by_device(context) or find_member_axis(context.plan.axes):
        true = select_block(shapes, 0)
        sections = [partial(_map_section, context, section, true) for section in whole]
        return sections, context.specs.eval_batch
    # A section is given its layers whole along ZeRO's axes, so XLA gathers them for it.
    full, specs = (select_block(x, 0, path) for x in _describe_gathered(context))
    # A section computes for one member, of which a device may hold several.
    members = make_abstract_mesh(context.mesh_shape)
    local = jax.tree.map(
        lambda x, spec: x.update(
            shape=NamedSharding(members, spec).shard_shape(x.shape)
        ),
        full,
        specs,
    )
    one = Sections(make_device_measure(context), local, len(shapes[BLOCKS]), path)
    activations = PartitionSpec(names)  # They may differ on every device.

    def run(
        section: Any, out_specs: Any, layers: Params, x: Any, batch: Batch, *index: Any
    ) -> Any:
        def body(layers: Params, index: Any, *rows: Any) -> Any:
            return map_microbatches(
                lambda *a: section(layers, *a, *index), count, *rows
            )

        count, examples = (
            count_parts(context, batch),
            context.specs.for_evaluation(batch),
        )
        # The task rounds them too, but one that keeps some exact must do so alone.
        is_exact = any(tensor.is_exact for tensor in context.plan.tensors)
        if context.plan.precision == "bf16" and not (
            task.measures_unrounded or is_exact
        ):
            layers = round_to_bf16(layers)
        layers = _resize_layers(layers, full)
        in_specs = (
            {name: specs[name] for name in layers},
            PartitionSpec(),
            activations,
            examples,
        )
        return context.shard_map(body, in_specs, out_specs)(layers, index, x, batch)

    embed, block = (partial(run, f, activations) for f in (one.embed, one.block))
    return [embed, block, partial(run, one.head, context.specs.eval_batch)], activations


def _describe_gathered(context: StepContext) -> tuple[Params, Params]:
    """Returns the shapes and the specs of a model that ZeRO has gathered."""
    plan, params = context.plan, context.task.abstract_params()
    tensors = [drop_zero_axes(tensor, plan.axes) for tensor in plan.tensors]
    leaves, treedef = jax.tree.flatten(params)
    shapes = [
        resize_array(x, find_padded_shape(tensor, plan.axis_sizes))
        for x, tensor in zip(leaves, tensors, strict=True)
    ]
    return (
        join_trees(trace_model(context.task), jax.tree.unflatten(treedef, shapes)),
        join_trees(find_model_specs(context), make_param_specs(params, (), tensors)),
    )


def _resize_layers(layers: Params, shapes: Params) -> Params:
    """Removes the padding that `shapes` lacks from some of a model's layers."""
    own = {name: shapes[name] for name in layers}
    return jax.tree.map(lambda x, like: resize_array(x, like.shape), layers, own)


def _map_section(
    context: StepContext,
    section: Any,
    shapes: Params,
    layers: Params,
    x: Any,
    batch: Batch,
    *index: Any,
) -> Any:
    """Applies a section to each microbatch, and leaves its sharding to XLA."""
    count, layers = count_parts(context, batch), _resize_layers(layers, shapes)
    return map_microbatches(lambda *a: section(layers, *a, *index), count, x, batch)
