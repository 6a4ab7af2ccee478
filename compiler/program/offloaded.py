"""The executables of a scheme with `offload`, whose state is partly in host memory."""

from functools import partial
from typing import Any

import jax
from jax.sharding import Mesh

from diamond.compiler.collector import pause_collector
from diamond.compiler.cost.memory import count_peak_bytes
from diamond.compiler.offload.gradient import Sections, select_block
from diamond.compiler.offload.step import OffloadedLowering
from diamond.compiler.offload.turns import DEVICE, HOST, Turns, move
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.plan import IN_HOST_MEMORY, ON_HOST, TEMPORARIES, MemoryItem, Plan
from diamond.compiler.plan.plan import DueExchanges, list_step_variants
from diamond.compiler.program.abstract_step import AbstractStep
from diamond.compiler.program.certify import count_temporary_bytes
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.liveness import count_host_bytes, estimate_peak_bytes
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import Batch, BatchShapes, Metrics, Params, Task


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
    """Runs the optimizer in turns.

    Raises:
        ValueError: If the step cannot be cut into turns.
    """

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, batch_shapes: BatchShapes
    ) -> None:
        super().__init__(plan, task, mesh, batch_shapes)
        lowering = self._offloaded = OffloadedLowering(self._context)
        self._init_state: Any = lambda *x: lowering.make_init_turns(*x)(None, *x)
        self._turns: dict[DueExchanges, Turns] = {}
        self._compiled: set[DueExchanges] = set()
        for due in list_step_variants(plan):  # A refusal must come before training.
            self.get_turns(due)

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
        arrays, metrics = self.get_turns(due)(arrays, frozen, batch)
        self._compiled.add(due)
        return self.frozen.join_state(arrays, frozen), metrics

    def start_agreements(
        self, arrays: StateArrays, exchanges: frozenset[str]
    ) -> StateArrays:
        """Like the original, but what no exchange changes stays where it is."""
        start = self._lowering.make_start(exchanges)
        shardings = self._offloaded.shardings
        rules, mixers = jax.jit(
            lambda arrays: start(arrays)[2:4],
            out_shardings=(shardings.rules, shardings.mixers),
        )(arrays)
        return arrays._replace(rules=rules, mixers=mixers)


class StreamedExecutables(OffloadedExecutables):
    """Also initializes and evaluates in turns, as the parameters are on the host.

    Attributes:
        sections: The jitted `Sections` of an evaluation.
    """

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, batch_shapes: BatchShapes
    ) -> None:
        super().__init__(plan, task, mesh, batch_shapes)
        # Pretrained weights are read straight into host memory.
        self._param_shardings = self._offloaded.shardings.params
        self._init_params = lambda key: self._load_params(lambda shapes: shapes, key)
        shapes = task.abstract_params()
        sections = Sections(task.measure, select_block(shapes, 0), len(shapes[BLOCKS]))
        replicated = self._context.make_shardings(jax.sharding.PartitionSpec())
        embed, block, head = (
            partial(_map_examples, section, plan.accumulate)
            for section in (sections.embed, sections.block, sections.head)
        )
        self.sections = (
            jax.jit(embed),
            jax.jit(block),
            jax.jit(head, out_shardings=replicated),
        )
        self.measure: Any = self._measure

    def _init_leaves(
        self, shardings: dict[int, Any], key: jax.Array
    ) -> dict[int, jax.Array]:
        layers = jax.tree.leaves(self._offloaded.layers)
        leaves: dict[int, jax.Array] = {}
        for layer in dict.fromkeys(layers[index] for index in shardings):
            own = {
                index: sharding.with_memory_kind(DEVICE)
                for index, sharding in shardings.items()
                if layers[index] == layer
            }
            initial = super()._init_leaves(own, key)
            leaves |= jax.block_until_ready(_move_tree(initial, HOST))
            del initial
        return leaves

    def consolidate(
        self, state: StateArrays | State, *, keeps_dims: bool = False, **_: Any
    ) -> Params:
        """Copies the model to the devices, unless it is only meant for `measure`."""
        return state.params if keeps_dims else _move_tree(state.params, DEVICE)

    def _measure(self, params: Params, batch: Batch) -> Metrics:
        (embed, apply_block, head), blocks = self.sections, params[BLOCKS]
        others = _move_tree({n: x for n, x in params.items() if n != BLOCKS}, DEVICE)
        x = embed(others, None, batch)
        for index in range(len(blocks)):
            block = _move_tree(blocks[str(index)], DEVICE)  # The last one computes.
            x = apply_block({BLOCKS: block}, jax.block_until_ready(x), batch)
        metrics: Metrics = head(others, x, batch)
        return metrics


def _map_examples(section: Any, count: int, layers: Params, *rows: Any) -> Any:
    """Applies a section to `count` microbatches, each with rows of all devices."""
    parts = jax.tree.map(
        lambda x: x.reshape(-1, count, *x.shape[1:]).swapaxes(0, 1), rows
    )
    results = jax.lax.map(lambda part: section(layers, *part), parts)
    return jax.tree.map(lambda x: x.swapaxes(0, 1).reshape(-1, *x.shape[2:]), results)


def _move_tree(tree: Any, memory_kind: str) -> Any:
    return jax.tree.map(lambda array: move(array, memory_kind), tree)
