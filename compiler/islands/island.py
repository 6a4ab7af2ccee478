"""The program of one member, whose exchanges over the outermost axis leave the mesh.

It has a mesh of its own: the plan's, with one place along the outermost axis. Its state
is its share of the state over all devices, with the same names and dims.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.compat import dce_jaxpr, make_mesh
from diamond.compiler.islands.crossing import answer
from diamond.compiler.islands.cut import CutStep, Exchange
from diamond.compiler.plan import Plan
from diamond.compiler.plan.plan import DueExchanges
from diamond.compiler.program.executables import Executables
from diamond.compiler.program.program import Program
from diamond.compiler.step.context import StepContext, make_context
from diamond.compiler.step.lower import lower
from diamond.compiler.step.state import Arrays
from diamond.compiler.step.task import BatchShapes, Task
from diamond.dsl.vocabulary import Scheme


class Mapped(NamedTuple):
    """What `shard_map` is given: a function of one device, and its specs."""

    body: Callable[..., Any]
    in_specs: Any
    out_specs: Any


class _Unmapped(StepContext):
    """Lowers to `Mapped`, which is traced and cut before it runs on devices."""

    __slots__ = ()

    def shard_map(
        self, body: Callable[..., Any], in_specs: Any, out_specs: Any
    ) -> Callable[..., Any]:
        return lambda *arguments: Mapped(body, in_specs, out_specs)


class IslandExecutables(Executables):
    """The compiled functions of one member.

    Attributes:
        rank: The member's rank along the outermost axis.
        exchange: Sends this member's parts of collectives, and returns what it gets.
    """

    def __init__(
        self, plan: Plan, task: Task, mesh: Mesh, batch_shapes: BatchShapes
    ) -> None:
        """Prepares the functions.

        Args:
            plan: The plan of all members.
            task: What is trained.
            mesh: The member's devices, with one place along the outermost axis.
            batch_shapes: Shapes of the member's share of a batch.
        """
        super().__init__(plan, task, mesh, batch_shapes)
        self._unmapped = lower(_Unmapped(*make_context(plan, task, mesh)))
        self._sizes = [(axis.name, axis.size) for axis in plan.axes]
        self.rank = 0
        # Until it is connected, a member meets copies of itself.
        size = plan.axes[0].size
        self.exchange: Exchange = lambda is_last, crossings: [
            answer([each] * size)[0] for each in crossings
        ]

    def compile_step(self, due: DueExchanges) -> Any:
        """Returns the step for the exchanges that are due, cut where members meet."""
        if due not in self._steps:
            step = self._unmapped.step(due)
            self._steps[due] = self._cut(step, self.whole, self.batch)
        return self._steps[due]

    def start_agreements(self, arrays: Arrays, exchanges: frozenset[str]) -> Arrays:
        """Initializes the state of agreements that begin, for some exchanges."""
        start = self._unmapped.start_agreements(exchanges)
        # Not donated: if the step that follows has to be taken again, so has this.
        return self._cut(start, self.whole, donates=False)(arrays)  # type: ignore[no-any-return]

    def _cut(
        self, function: Callable[..., Any], *shapes: Any, donates: bool = True
    ) -> Callable[..., Any]:
        """Returns a function of global arrays that runs on this member's devices.

        Args:
            function: One of `_unmapped`.
            shapes: Its arguments' shapes and shardings.
            donates: Whether the first is donated, if nothing crosses.
        """
        mapped: Mapped = function(*shapes)
        local = jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct(
                leaf.sharding.shard_shape(leaf.shape), leaf.dtype
            ),
            shapes,
        )
        trace = jax.make_jaxpr(mapped.body, axis_env=self._sizes, return_shape=True)
        traced, results = trace(*local)
        body, _ = dce_jaxpr(
            traced.jaxpr, [True] * len(traced.jaxpr.outvars), instantiate=True
        )
        cut = CutStep(
            body,
            traced.consts,
            _list_specs(mapped.in_specs, shapes),
            _list_specs(mapped.out_specs, results),
            self._sizes[0][0],
            self._mesh,
            num_donated=len(jax.tree.leaves(shapes[0])) if donates else 0,
        )
        tree = jax.tree.structure(results)

        def run(*arguments: Any) -> Any:
            leaves = cut(jax.tree.leaves(arguments), self.rank, self.exchange)
            return jax.tree.unflatten(tree, leaves)

        return run


def _list_specs(specs: Any, tree: Any) -> list[PartitionSpec]:
    """Returns the spec of each leaf; one may stand for a whole subtree."""
    whole = jax.tree.map(
        lambda spec, part: jax.tree.map(lambda leaf: spec, part),
        specs,
        tree,
        is_leaf=lambda node: isinstance(node, PartitionSpec),
    )
    return jax.tree.leaves(whole, is_leaf=lambda n: isinstance(n, PartitionSpec))


def build_island(
    scheme: Scheme,
    task: Task,
    plan: Plan,
    batch_shapes: BatchShapes,
    devices: Sequence[jax.Device],
) -> Program:
    """Returns the program of one member of the outermost axis.

    Args:
        scheme: The scheme of all members.
        task: What is trained.
        plan: Its plan.
        batch_shapes: Shapes of a global batch of all members.
        devices: The member's.
    """
    outermost, *inner = plan.axes
    sizes = (1, *(axis.size for axis in inner))
    names = tuple(axis.name for axis in plan.axes)
    mesh = make_mesh(sizes, names, list(devices)[: math.prod(sizes)])
    shares = {
        name: jax.ShapeDtypeStruct(
            (shape.shape[0] // outermost.size, *shape.shape[1:]), shape.dtype
        )
        for name, shape in batch_shapes.items()
    }
    executables = IslandExecutables(plan, task, mesh, shares)
    own = replace(plan, batch=plan.batch // outermost.size)
    return Program(scheme, task, own, mesh, executables)
