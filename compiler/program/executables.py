"""Compiles a plan's functions on first use, and puts arrays on the mesh.

With several processes, each passes either the whole array, equal in all processes, or
only the rows that its own devices hold.
"""

from functools import cached_property
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.compat import compiler_options
from diamond.compiler.exchange.redundancy.coded import repeat_shapes
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.plan.scopes import name_program
from diamond.compiler.step.context import make_context
from diamond.compiler.step.ensembles import make_measure
from diamond.compiler.step.lower import lower
from diamond.compiler.step.model_variables import join_trees
from diamond.compiler.step.parameter_average import ParameterAverage
from diamond.compiler.step.state import State, StateArrays
from diamond.compiler.step.task import Batch, BatchShapes, Metrics, Params, Task


class Executables:
    """The compiled functions of one program.

    Attributes:
        batch_shapes: Shapes and element types of a global batch.
        batch_shardings: The sharding of each array of a batch.
        examples_shardings: The sharding of each array of an evaluation.
        measure: (what `consolidate` returns, batch) -> metrics per example.
        average: The functions of the average of parameters, if there is one.
        overlapped: The axes whose exchanges overlap with the next steps.
    """

    overlapped: tuple[str, ...] = ()

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, batch_shapes: BatchShapes
    ) -> None:
        self._context = make_context(plan, task, mesh)
        self._lowering = lower(self._context)
        self.batch_shapes = batch_shapes
        self._steps: dict[DueExchanges, Any] = {}
        everywhere = NamedSharding(mesh, PartitionSpec())
        self._mesh = mesh
        specs = self._context.specs
        self._shardings = make_shardings(mesh, specs.state)
        self.batch_shardings = make_shardings(mesh, specs.for_batch(batch_shapes))
        self.examples_shardings = make_shardings(
            mesh, specs.for_evaluation(batch_shapes)
        )
        copy = make_shardings(mesh, specs.one_replica)
        variables = make_shardings(mesh, specs.one_replica_variables)
        self._draw = jax.jit(self._lowering.init_params, out_shardings=copy)
        self._draw_variables = jax.jit(
            self._lowering.init_variables, out_shardings=variables
        )
        self._init = jax.jit(self._lowering.init_state, out_shardings=self._shardings)
        self._consolidate = jax.jit(
            self._lowering.consolidate, out_shardings=(copy, variables)
        )
        self.average: ParameterAverage | None = None
        if plan.average_decay is not None:
            owned = make_shardings(mesh, specs.owned)
            self.average = ParameterAverage(plan.average_decay, owned)
        self.measure = jax.jit(make_measure(plan.axes, task), out_shardings=everywhere)

    def init(self, key: jax.Array) -> StateArrays:
        """Returns the state before the first step."""
        params, variables = self._draw(key), self._draw_variables(key)
        start = self._context.task.start
        if start is not None:
            params, variables = start(params), start(variables or {}) or None
        return self._init(params, variables)  # type: ignore[no-any-return]

    def consolidate(self, state: StateArrays | State) -> Params:
        """Returns the mean of the copies of a model, sharded like each copy.

        Of parameters that are averaged over the steps, it takes the average.
        The model's other variables, such as batch statistics, are in the same tree.
        """
        params = state.params
        if isinstance(state, State) and state.average is not None:
            params = state.average
        return join_trees(*self._consolidate(params, state.variables))

    def run(
        self, due: DueExchanges, arrays: StateArrays, batch: Batch
    ) -> tuple[StateArrays, Metrics]:
        """Takes the step for the exchanges that are due; donates the arrays."""
        return self.compile_step(due)(arrays, batch)  # type: ignore[no-any-return]

    def compiled_pieces(self, due: DueExchanges) -> tuple[Any, ...]:
        """Returns the compiled pieces of a step."""
        return (self.compile_step(due),)

    def start_agreements(
        self, arrays: StateArrays, exchanges: frozenset[str]
    ) -> StateArrays:
        """Initializes the state of agreements that begin, for some exchanges."""
        body = self._lowering.start_agreements(exchanges)
        run = jax.jit(body, donate_argnums=0, out_shardings=self._shardings)
        return run(arrays)  # type: ignore[no-any-return]

    def is_compiled(self, due: DueExchanges) -> bool:
        """Whether the step for the exchanges that are due is compiled."""
        return due in self._steps

    def compile_step(self, due: DueExchanges) -> Any:
        """Returns the compiled step for the exchanges that are due."""
        if due not in self._steps:
            lowered = self.trace_step(due).lower()
            self._steps[due] = lowered.compile(compiler_options=compiler_options())
        return self._steps[due]

    def trace_step(self, due: DueExchanges) -> Any:
        """Returns the traced step for the exchanges that are due."""
        body = jax.jit(
            name_program(self._lowering.step(due), self._context.plan, due),
            donate_argnums=0,
            out_shardings=(self._shardings, None),
        )
        return body.trace(self.whole, self.batch)

    @property
    def arrays(self) -> StateArrays:
        """Shapes, element types and shardings of a state's arrays."""
        return self.whole

    @cached_property
    def whole(self) -> StateArrays:
        """The same, for a step that is a single program."""
        shapes = self._lowering.shapes()
        return add_shardings(shapes, self._context.specs.state, self._mesh)  # type: ignore[no-any-return]

    @property
    def batch(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Shapes, element types and shardings of a batch, as a step takes it."""
        shapes = repeat_shapes(self._context.plan.axes, self.batch_shapes)
        return {
            name: _with_sharding(shape, self.batch_shardings[name])
            for name, shape in shapes.items()
        }


def make_shardings(mesh: Mesh, specs: Any) -> Any:
    """Returns the shardings on a mesh of a tree of partition specs."""
    return jax.tree.map(
        lambda spec: NamedSharding(mesh, spec),
        specs,
        is_leaf=lambda node: isinstance(node, PartitionSpec),
    )


def pad_examples(array: Any, size: int) -> np.ndarray:
    """Repeats the last example of an array until there are `size` of them."""
    array = np.asarray(array)
    missing = size - len(array)
    return np.concatenate([array, np.repeat(array[-1:], missing, axis=0)])


def _with_sharding(shape: Any, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(shape.shape, shape.dtype, sharding=sharding)


def add_shardings(shapes: Any, specs: Any, mesh: Mesh) -> Any:
    """Adds shardings to shapes; a spec may stand for a whole subtree of them."""
    full = jax.tree.map(
        lambda sharding, part: jax.tree.map(lambda leaf: sharding, part),
        make_shardings(mesh, specs),
        shapes,
        is_leaf=lambda node: isinstance(node, NamedSharding),
    )
    return jax.tree.map(_with_sharding, shapes, full)
