"""Finds the most memory that a device needs in each of the programs of a run.

A run fits only if its start and its evaluations fit, as well as its steps. Each figure
is what the device holds at that time, such as the training state, plus what the running
program allocates. `estimate_peaks` takes the latter from a trace, which needs no mesh.
`compile_peaks` asks XLA's compiler for it. Neither runs anything.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractDevice, Mesh, PartitionSpec

from diamond.compiler.collector import pause_collector
from diamond.compiler.compat import dce_jaxpr, get_compiler_options, make_abstract_mesh
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.offload.layers import IN_UPDATE
from diamond.compiler.offload.sections import select_block
from diamond.compiler.parallelism.ensemble import find_member_axis
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.passes.count_memory import (
    AVERAGE,
    count_bytes,
    list_stored_tensors,
)
from diamond.compiler.plan import TEMPORARIES, Plan
from diamond.compiler.program.batches import split_examples
from diamond.compiler.program.certificate.certify import count_temporary_bytes
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.compiler.program.evaluation import count_site_rows
from diamond.compiler.program.executables import add_shardings, ignores_key
from diamond.compiler.program.measure import (
    find_model_specs,
    make_mesh_measure,
    trace_model,
)
from diamond.compiler.program.offloaded import cut_measure, cut_mesh_measure
from diamond.compiler.step.by_layer import name_layers
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.task import BatchShapes, Task, resize_batch
from diamond.dsl.diagnostics.wording import format_bytes, format_table

# The bytes of each program, by a key of `LABELS`. A JSON report has the same keys.
Peaks = dict[str, int]
LABELS = {
    "initializing": "initializing",
    "loading": "loading pretrained weights",
    "step": "a step",
    "evaluating": "evaluating",
}
# `(function, arguments, specs of its results) -> bytes beyond the arguments`.
CountFn = Callable[[Callable[..., Any], tuple[Any, ...], Any], int]


class HeldOut(NamedTuple):
    """What a run evaluates.

    Attributes:
        num_examples: The number of held-out examples, which may be 0.
        is_by_site: Whether each site evaluates its own, on one of its devices.
    """

    num_examples: int
    is_by_site: bool = False


@pause_collector()
def estimate_peaks(
    plan: Plan,
    task: Task,
    shapes: BatchShapes,
    held_out: HeldOut,
    device: AbstractDevice | None = None,
) -> Peaks:
    """Estimates each program's peak, given a plan from `add_activation_memory`.

    The programs have the kernels of `device`, by default of this machine's devices.
    """
    context = make_context(plan, task, make_abstract_mesh(plan.mesh_shape, device))

    def estimate(function: Any, arguments: Any, specs: Any) -> int:
        traced, results = jax.make_jaxpr(function, return_shape=True)(*arguments)
        is_used = [True] * len(traced.out_avals)
        jaxpr, _ = dce_jaxpr(traced.jaxpr, is_used, instantiate=True)
        peak = estimate_peak_bytes(jaxpr, [])
        # XLA's partitioner divides the arrays only later. Like the step's, they are
        # left out where it shards the layers, and otherwise divided by their examples.
        if all(equation.primitive.name != "shard_map" for equation in jaxpr.eqns):
            peak = 0 if plan.partitioned_axes else peak // plan.num_batch_shards
        return peak + _count_shard_bytes(add_shardings(results, specs, context.mesh))

    peaks = _count_start(context, None) | {"step": count_peak_bytes(plan)}
    return peaks | _count_evaluation(context, shapes, held_out, estimate)


@pause_collector()
def compile_peaks(
    plan: Plan,
    task: Task,
    mesh: Mesh,
    shapes: BatchShapes,
    held_out: HeldOut,
    step_bytes: int,
) -> Peaks:
    """Compiles the start and the evaluation, given the bytes of the largest step."""
    context = make_context(plan, task, mesh)
    # The running average is no argument of a step, but stays on the device beside it.
    step_bytes += sum(item.bytes for item in plan.memory if item.name == AVERAGE)
    peaks = compile_start(context) | {"step": step_bytes}
    count = partial(_compile_program, context)
    return peaks | _count_evaluation(context, shapes, held_out, count)


def compile_start(context: StepContext) -> Peaks:
    """Compiles what samples the initial weights, and returns the peak before step 0."""
    return _count_start(context, partial(_compile_program, context))


def count_allocated_bytes(compiled: jax.stages.Compiled, context: StepContext) -> int:
    """Returns the memory that a program needs on a device beside its arguments."""
    sizes: Any = compiled.memory_analysis()
    assert isinstance(context.mesh, Mesh)
    platform = context.mesh.devices.flat[0].platform
    results = int(sizes.output_size_in_bytes - sizes.alias_size_in_bytes)
    # For a TPU, the temporary bytes include the results.
    return count_temporary_bytes(sizes, platform) + (
        0 if platform == "tpu" else results
    )


def _compile_program(
    context: StepContext, function: Any, arguments: Any, specs: Any
) -> int:
    shardings = context.make_shardings(specs)
    lowered = jax.jit(function, out_shardings=shardings).lower(*arguments)
    compiled = lowered.compile(get_compiler_options(context.mesh))
    return count_allocated_bytes(compiled, context)


def describe_peaks(peaks: Peaks, method: str) -> str:
    """Returns a section of `explain` that lists the peaks, and marks the largest."""
    largest = max(peaks, key=peaks.__getitem__)
    rows = [
        [LABELS[name], format_bytes(size), "the largest" if name == largest else ""]
        for name, size in peaks.items()
    ]
    return "\n  ".join([f"peak memory of each program ({method})", *format_table(rows)])


def count_state_bytes(plan: Plan) -> int:
    """Returns what a device holds between two steps."""
    passing = "gradients", IN_UPDATE, TEMPORARIES
    held = [item for item in plan.memory if not item.name.startswith(passing)]
    return sum(item.bytes for item in held if not item.is_on_host)


def _count_shard_bytes(arrays: Any) -> int:
    """Returns a device's part of a tree of sharded `ShapeDtypeStruct`s."""
    return sum(
        math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize
        for x in jax.tree.leaves(arrays)
    )


def _count_trained_bytes(context: StepContext) -> int:
    """Returns a device's part of the parameters that are not frozen."""
    tensors = enumerate(list_stored_tensors(context.plan))
    count = sum(x.elements for i, x in tensors if i not in context.frozen.indices)
    return count * (8 if context.plan.precision == "fp64" else 4)


def _count_start(context: StepContext, count: CountFn | None) -> Peaks:
    """Returns the peak before step 0. Without `count`, sampling has no temporaries."""
    plan, init = context.plan, Lowering(context).sample_params
    specs = jax.tree.leaves(context.specs.one_replica)
    # The parameters are made first, and the state then copies the trained ones.
    peak, parts = count_state_bytes(plan), [list(range(len(specs)))]
    if plan.offload == "parameters":
        # Layers come to the device one at a time, and the blocks are all alike.
        layers, path = name_layers(plan), context.task.block_use.path
        names = [name for name in layers if not name.startswith(f"{path}/")]
        names = list(dict.fromkeys([*names, f"{path}/0"]))
        parts = [[i for i, x in enumerate(layers) if x == name] for name in names]
        peak += sum(item.bytes for item in plan.memory if item.name == IN_UPDATE)
    elif plan.tables:  # They are written where they stay, which may be the host.
        parts = [] if plan.has_host_tables else parts
    else:
        peak += _count_trained_bytes(context)

    def init_part(part: list[int], key: jax.Array) -> list[jax.Array]:
        initial = jax.tree.leaves(init(key))
        return [initial[index] for index in part]

    key = jax.eval_shape(lambda: jax.random.key(0))
    # Weights that are given, or read from files, go to the devices shard by shard, so
    # there is no program to compile. If others are sampled beside them, as adapters
    # are, `init` returns zeros for the loaded ones, which thus count in its peak too.
    if count is not None and not ignores_key(init, key):
        for part in parts:
            sample, own = partial(init_part, part), [specs[index] for index in part]
            peak = max(peak, count(sample, (key,), own))
    return {"loading" if context.task.load_weights else "initializing": peak}


def _count_evaluation(
    context: StepContext, shapes: BatchShapes, held_out: HeldOut, count: CountFn
) -> Peaks:
    """Returns the peak of an evaluation, or nothing if the devices run none."""
    plan, task, mesh = context.plan, context.task, context.mesh
    if not held_out.num_examples or plan.has_host_tables:
        return {}
    held, model = count_state_bytes(plan), trace_model(task)
    if held_out.is_by_site and plan.offload != "parameters":
        rows = count_site_rows(plan, task)
        batch = resize_batch(shapes, len(next(iter(shapes.values()))), rows)
        # With nothing sharded, each device computes what the one of a site would.
        arguments = add_shardings((model, batch), PartitionSpec(), mesh)
        measure = context.shard_map(task.measure, PartitionSpec(), PartitionSpec())
        peak = count_bytes(model) + count(measure, arguments, PartitionSpec())
        return {"evaluating": held + peak}

    if members := find_member_axis(plan.axes):
        model = jax.tree.map(lambda x: x.update(shape=(members.size, *x.shape)), model)
    model = add_shardings(model, find_model_specs(context), mesh)
    batches = _list_batches(context, shapes, held_out.num_examples)
    if plan.offload == "parameters":
        peaks = [_count_sections(context, model, batch, count) for batch in batches]
        return {"evaluating": held + max(peaks)}
    # A mean over replicas is a copy of the trained parameters, and so is a running
    # average that has to be gathered. Otherwise the state's own arrays are evaluated.
    specs = context.specs
    is_gathered = plan.average_decay is not None and specs.owned != specs.state.params
    if is_gathered or len(context.replica_dims.params) > bool(members):
        held += _count_trained_bytes(context)
    measure = make_mesh_measure(context)
    peaks = [count(measure, (model, batch), PartitionSpec()) for batch in batches]
    return {"evaluating": held + max(peaks)}


def _list_batches(
    context: StepContext, shapes: BatchShapes, num_examples: int
) -> list[Any]:
    """Returns the sharded shapes of the batches that `evaluate_examples` forms."""
    size, specs = len(next(iter(shapes.values()))), context.specs.for_evaluation(shapes)
    sizes = {size}
    if context.task.measures_batches:  # The last batch is then not padded.
        sizes = set(map(len, split_examples(num_examples, size, joins=True)))
    return [
        add_shardings(
            resize_batch(shapes, size, rows),
            specs if rows == size else PartitionSpec(),
            context.mesh,
        )
        for rows in sizes
    ]


def _count_sections(
    context: StepContext, model: Any, batch: Any, count: CountFn
) -> int:
    """Returns the peak of an evaluation that fetches one block at a time."""
    whole = cut_measure(context.plan, context.task, batch)
    (embed, block, head), spec = cut_mesh_measure(context, whole)
    layers = select_block(model, 0, context.task.block_use.path)
    index = jax.ShapeDtypeStruct((), "int32")
    x = add_shardings(jax.eval_shape(embed, layers, None, batch), spec, context.mesh)
    # The next block arrives while one computes.
    return _count_shard_bytes([layers, layers[BLOCKS], x]) + max(
        count(embed, (layers, None, batch), spec),
        count(block, (layers, x, batch, index), spec),
        count(head, (layers, x, batch), PartitionSpec()),
    )
