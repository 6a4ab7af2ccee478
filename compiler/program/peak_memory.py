"""Finds the most memory that a device needs in each of the programs of a run.

A run fits only if its start and its evaluations fit, as well as its steps. Each figure
is what the device holds at that time, such as the training state, plus what the running
program allocates. `estimate_peaks` takes the latter from a trace, which needs no mesh.
`compile_peaks` asks XLA's compiler for it. Neither runs anything.
"""

import math
from functools import partial
from typing import Any

import jax
from jax.sharding import AbstractDevice, Mesh

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.backend.compat import (
    dce_jaxpr,
    get_compiler_options,
    make_abstract_mesh,
)
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.passes.count_memory import AVERAGE
from diamond.compiler.plan import TEMPORARIES, MemoryItem, Plan
from diamond.compiler.program.certificate.certify import count_temporary_bytes
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.compiler.program.executables import add_shardings
from diamond.compiler.program.footprints import CountFn, HeldOut, count_shard_bytes
from diamond.compiler.program.initializer import ignores_key
from diamond.compiler.program.placements import choose_placement
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.lower import Lowering
from diamond.compiler.step.offload.layers import IN_UPDATE
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.diagnostics.wording import format_bytes, format_table

# The bytes of each program, by a key of `LABELS`. A JSON report has the same keys.
Peaks = dict[str, int]
LABELS = {
    "initializing": "initializing",
    "loading": "loading pretrained weights",
    "step": "a step",
    "exchanging": "a step with an exchange between replicas",
    "evaluating": "evaluating",
}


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
    return estimate_peaks_in(context, shapes, held_out)


def estimate_peaks_in(
    context: StepContext, shapes: BatchShapes, held_out: HeldOut
) -> Peaks:
    """Like `estimate_peaks`, for the plan and the mesh of a context."""
    plan = context.plan
    num_batch_shards = math.prod(
        context.mesh.shape[axis.name] for axis in plan.axes if axis.splits_batch
    )

    def estimate(function: Any, arguments: Any, specs: Any) -> int:
        traced, results = jax.make_jaxpr(function, return_shape=True)(*arguments)
        is_used = [True] * len(traced.out_avals)
        jaxpr, _ = dce_jaxpr(traced.jaxpr, is_used, instantiate=True)
        peak = estimate_peak_bytes(jaxpr, [])
        # XLA's partitioner divides the arrays only later. Like the step's, they are
        # left out where it shards the layers, and otherwise divided by their examples.
        is_manual = any(each.primitive.name == "shard_map" for each in jaxpr.eqns)
        if not is_manual or (context.partition and context.model.pipeline):
            peak = 0 if plan.partitioned_axes else peak // num_batch_shards
        return peak + count_shard_bytes(add_shardings(results, specs, context.mesh))

    peaks = _count_start(context, None) | {"step": count_peak_bytes(plan)}
    return peaks | _count_evaluation(context, shapes, held_out, estimate)


@pause_collector()
def compile_peaks(
    context: StepContext, shapes: BatchShapes, held_out: HeldOut, step_bytes: int
) -> Peaks:
    """Compiles the start and the evaluation, given the bytes of the largest step."""
    plan = context.plan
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
    compiled = lowered.compile(get_compiler_options(context.mesh, lowered))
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
    return sum(x.bytes for x in filter(is_held, plan.memory) if not x.is_on_host)


def is_held(item: MemoryItem) -> bool:
    """Returns whether an item outlasts a step."""
    return not item.name.startswith(("gradients", IN_UPDATE, TEMPORARIES))


def _count_start(context: StepContext, count: CountFn | None) -> Peaks:
    """Returns the peak before step 0. Without `count`, sampling has no temporaries."""
    plan, init = context.plan, Lowering(context).sample_params
    specs = jax.tree.leaves(context.specs.one_replica)
    footprint = choose_placement(plan).footprint
    peak = count_state_bytes(plan) + footprint.count_start_bytes(context)

    def init_part(part: list[int], key: jax.Array) -> list[jax.Array]:
        initial = jax.tree.leaves(init(key))
        return [initial[index] for index in part]

    key = jax.eval_shape(lambda: jax.random.key(0))
    # Weights that are given, or read from files, go to the devices shard by shard, so
    # there is no program to compile. If others are sampled beside them, as adapters
    # are, `init` returns zeros for the loaded ones, which thus count in its peak too.
    if count is not None and not ignores_key(init, key):
        for part in footprint.list_sampled(context):
            sample, own = partial(init_part, part), [specs[index] for index in part]
            peak = max(peak, count(sample, (key,), own))
    return {"loading" if context.task.load_weights else "initializing": peak}


def _count_evaluation(
    context: StepContext, shapes: BatchShapes, held_out: HeldOut, count: CountFn
) -> Peaks:
    """Returns the peak of an evaluation, or nothing if the devices run none."""
    if not held_out.num_examples:
        return {}
    footprint = choose_placement(context.plan).footprint
    peaks = footprint.count_evaluation(context, shapes, held_out, count)
    return {"evaluating": count_state_bytes(context.plan) + max(peaks)} if peaks else {}
