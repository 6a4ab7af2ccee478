"""Traces a function of a model, and notes which parameters each equation reads.

The libraries for models differ in their objects, but not in their traces. So the trace
is where Diamond looks for the repeated layers of a user's model (`block_chains.py`).

A *weight* is a parameter, or a value that is computed from parameters alone, such as a
cast. An *activation* depends on both a parameter and the batch. A *step* is an equation
that computes activations, and steps are numbered in the order of the trace.
"""

import contextvars
import functools
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax.nnx.traversals import flatten_mapping
from jax.extend.core import get_opaque_trace_state

from diamond.compiler.backend.compat import (
    dce_jaxpr,
    is_var,
    iter_inner_jaxprs,
)
from diamond.compiler.parallelism.rows import RowSubset
from diamond.compiler.parallelism.stages.block_paths import Keys
from diamond.compiler.step.task import (
    Params,
    count_gathered_parts,
    gather_batch,
    override_gather,
)
from diamond.runtime.core.models.blocks import NoLoopError

Atom = Any  # A variable of a trace, or a literal.
_CALLS = {"jit", "closed_call", "checkpoint", "remat2"}


@dataclass(eq=False)
class Value:
    """A variable of the equations that are made from those of a trace."""

    aval: Any


class Traced(NamedTuple):
    """The trace of `function(params, *args)`.

    Attributes:
        jaxpr: Its equations, without dead code.
        values: The value of each constant and input.
        params: The variable of each parameter.
        data: The variables of `args`.
        result: The tree structure of the result, whose leaves are the first outputs.
        places: The keys of each other input within its argument, such as those of a
            layer's dropout key.
    """

    jaxpr: Any
    values: dict[Atom, Any]
    params: dict[Keys, Atom]
    data: list[Atom]
    result: Any
    places: dict[Atom, Keys]


def trace_function(
    function: Callable[..., Any], names: Container[Keys], params: Params, *args: Any
) -> Traced:
    """Traces a function. `names` are the parameters among the arrays of `params`."""
    outside, count = contextvars.copy_context(), count_gathered_parts()

    def run(*arguments: Any) -> Any:
        level, gathered = get_opaque_trace_state(convention="nnx"), []

        def gather(x: jax.Array) -> Any:
            if get_opaque_trace_state(convention="nnx") != level:
                return outside.run(gather_batch, x)
            # The step may keep what it is asked to gather, so it must not see the
            # values of this trace. It also counts the calls, so none may be dead code.
            gathered.append(_gather_later(x, count))
            return gathered[-1]

        with override_gather(gather, count):
            return function(*arguments), gathered

    closed, (result, _) = jax.make_jaxpr(run, return_shape=True)(params, *args)
    jaxpr, _ = dce_jaxpr(closed.jaxpr, [True] * len(closed.out_avals), True)
    leaves, treedef = jax.tree.flatten((params, args))
    tree, data = jax.tree.unflatten(treedef, jaxpr.invars)
    inputs = [*jaxpr.constvars, *jaxpr.invars]
    return Traced(
        jaxpr,
        dict(zip(inputs, [*closed.consts, *leaves], strict=True)),
        {
            keys: x.rows if isinstance(x, RowSubset) else x
            for keys, x in flatten_mapping(tree).items()
            if keys in names
        },
        jax.tree.leaves(data),
        jax.tree.structure(result),
        {
            x: keys
            for argument in (tree, *data)
            if isinstance(argument, dict)
            for keys, x in flatten_mapping(argument).items()
            if keys not in names and hasattr(x, "aval")
        },
    )


@functools.partial(jax.jit, static_argnums=1)
def _gather_later(x: jax.Array, count: int) -> jax.Array:
    return jnp.concatenate([x] * count) if count > 1 else jnp.copy(x)


def is_gather(equation: Any) -> bool:
    """Returns whether an equation stands for a call of `gather_batch`."""
    return bool(equation.params.get("name") == "_gather_later")


def has_scan(equation: Any) -> bool:
    """Returns whether an equation is a `scan`, or a call that leads to one."""
    if equation.primitive.name not in _CALLS:
        return bool(equation.primitive.name == "scan")
    return any(has_scan(x) for body in iter_inner_jaxprs(equation) for x in body.eqns)


def _find_holders(
    places: Mapping[Atom, Keys], layers: Mapping[Keys, int]
) -> dict[Atom, set[int]]:
    """Returns the layer of each input that lies among the parameters of just one."""
    below: dict[Keys, set[int]] = defaultdict(set)
    for keys, layer in layers.items():
        for depth in range(1, len(keys)):
            below[keys[:depth]].add(layer)
    nearest = {
        x: [below[keys[:n]] for n in range(len(keys), 0, -1) if keys[:n] in below][:1]
        for x, keys in places.items()
    }
    return {x: found[0] for x, found in nearest.items() if [*map(len, found)] == [1]}


class Run(NamedTuple):
    """The `first` and `last` of some steps that read one `layer`, and no other."""

    layer: int
    first: int
    last: int


class WeightTrace:
    """The equations of a trace, with the bodies of some calls in their places.

    Args:
        traced: The trace.
        layers: The number of the layer that each of some parameters belongs to. A call
            that reads several layers, such as a `jit` around the model, is opened.
        opens_scans: Whether a call that leads to a `scan` is opened too.

    Attributes:
        equations: All equations, in their order.
        values: The value of each constant and input.
        names: The keys of the variable of each parameter.
        roots: The outputs, and what the equations without any, such as prints, read.
        makers: The position of the equation that computes each variable.
        readers: The positions of those that read it. The roots come after all.
        activations: The variables that are activations.
        sources: The parameters from which each weight is computed.
        steps: The position of each step.
        runs: The stretches of steps that read each of `layers`, in their order.
    """

    def __init__(
        self, traced: Traced, layers: Mapping[Keys, int], opens_scans: bool = False
    ) -> None:
        self._layers, self._opens_scans = layers, opens_scans
        self.equations: list[Any] = []
        self.values = dict(traced.values)
        self.names = {x: keys for keys, x in traced.params.items()}
        self.makers: dict[Atom, int] = {}
        self.activations: set[Atom] = set()
        self.sources = {x: frozenset([keys]) for x, keys in self.names.items()}
        self.steps: list[int] = []
        self.runs: list[Run] = []
        self._inputs, self._varying = set(traced.jaxpr.invars), set(traced.data)
        self.readers: dict[Atom, list[int]] = defaultdict(list)
        self._holders = _find_holders(traced.places, layers)
        self.outputs = self._add_body(traced.jaxpr, {x: x for x in self.values}, None)
        effects = (
            x for each in self.equations if not each.outvars for x in each.invars
        )
        self.roots = [*self.outputs, *effects]
        for x in filter(is_var, self.roots):
            self.readers[x].append(len(self.equations))

    def _add_body(self, jaxpr: Any, atoms: dict[Atom, Atom], scope: Any) -> list[Atom]:
        """Adds a jaxpr's equations, given its inputs, and returns its outputs."""

        def rename(variables: Iterable[Atom]) -> list[Atom]:
            return [atoms[x] if is_var(x) else x for x in variables]

        for equation in jaxpr.eqns:
            inputs, info = rename(equation.invars), equation.source_info
            if scope is not None:  # The scopes identify collectives.
                info = info.replace(name_stack=scope + info.name_stack)
            reads = self.list_sources(inputs)
            layers = {self._layers[keys] for keys in reads if keys in self._layers}
            if equation.primitive.name in _CALLS and (
                len(layers) > 1 or (self._opens_scans and reads and has_scan(equation))
            ):
                closed = equation.params.get("jaxpr") or equation.params["call_jaxpr"]
                body, inner = self.open_body(closed, inputs)
                outputs = self._add_body(body, inner, info.name_stack)
            else:
                # Two calls may have one body, so each equation gets new variables.
                outputs = [Value(x.aval) for x in equation.outvars]
                own = equation.replace(invars=inputs, outvars=outputs, source_info=info)
                self._add_equation(own, reads, layers)
            atoms.update(zip(equation.outvars, outputs, strict=True))
        return rename(jaxpr.outvars)

    def open_body(self, body: Any, inputs: list[Atom]) -> tuple[Any, dict[Atom, Atom]]:
        """Returns a call's jaxpr, and what each of its constants and inputs is."""
        constants = [Value(x.aval) for x in body.constvars]
        self.values.update(zip(constants, body.consts, strict=True))
        variables = [*body.constvars, *body.invars]
        return body, dict(zip(variables, [*constants, *inputs], strict=True))

    def _add_equation(
        self, equation: Any, reads: frozenset[Keys], layers: set[int]
    ) -> None:
        position, inputs = len(self.equations), [*filter(is_var, equation.invars)]
        # A trace is run again only as far as its results need, and in another order.
        has_ref = any(isinstance(x.aval, jax.ref.AbstractRef) for x in inputs)
        if has_ref or equation.primitive.name == "io_callback":
            raise NoLoopError(
                "the model has a `Ref` or an `io_callback`, whose effects Diamond "
                "cannot move into or around its blocks: use plain arrays"
            )
        self.equations.append(equation)
        self.makers |= dict.fromkeys(equation.outvars, position)
        for x in inputs:
            self.readers[x].append(position)
        holders = {n for x in inputs for n in self._holders.get(x, ())}
        if holders and not reads and self.activations.isdisjoint(inputs):
            self._holders |= dict.fromkeys(equation.outvars, holders)
        if self._varying.isdisjoint(inputs):
            self.sources |= dict.fromkeys(equation.outvars, reads) if reads else {}
            return
        self._varying.update(equation.outvars)
        if not reads and self.activations.isdisjoint(inputs):
            return
        self.activations.update(equation.outvars)
        # A layer lasts as long as it reads its own variables, such as a dropout key.
        if len(layers := layers or holders) == 1:
            run = Run(min(layers), len(self.steps), len(self.steps))
            if self.runs and self.runs[-1].layer == run.layer:
                run = run._replace(first=self.runs.pop().first)
            self.runs.append(run)
        self.steps.append(position)

    def list_sources(self, atoms: Iterable[Atom]) -> frozenset[Keys]:
        """Returns the parameters of the weights among some atoms."""
        found = (self.sources.get(x, ()) for x in atoms if is_var(x))
        return frozenset[Keys]().union(*found)

    def is_activation(self, atom: Atom) -> bool:
        """Returns whether an atom depends on both a parameter and the batch."""
        return is_var(atom) and atom in self.activations

    def get_constant(self, x: Atom) -> Any:
        """Returns the value of a constant that the model has made with NumPy."""
        value = None if x in self._inputs else self.values.get(x)
        return value if isinstance(value, np.ndarray) else None

    def list_live(self, first: int, last: int) -> list[tuple[int, int]]:
        """Returns the steps and outputs in a range that something after it reads."""
        return [
            (step, index)
            for step in range(first, last + 1)
            for index, x in enumerate(self.equations[self.steps[step]].outvars)
            if max(self.readers[x], default=0) > self.steps[last]
        ]

    def rank_ends(self, run: Run, gap: int) -> list[int]:
        """Returns how many of the `gap` steps after a run may belong to it, best first.

        A layer goes on after its last parameter, with an activation function or a
        residual sum. It most likely ends where the fewest activations are live.
        """
        counts = range(min(gap, len(self.steps) - 1 - run.last) + 1)
        start = max(run.first - gap - 1, 0)  # The layer's input counts too.
        return sorted(counts, key=lambda n: len(self.list_live(start, run.last + n)))

    def find_needed(
        self, atoms: Iterable[Atom], known: Collection[Atom] = ()
    ) -> set[Atom]:
        """Returns the variables that some atoms depend on, up to the `known` ones."""
        needed, wanted = set(), [*atoms]
        while wanted:
            if is_var(x := wanted.pop()) and x not in needed:
                needed.add(x)
                if x in self.makers and x not in known:
                    wanted += self.equations[self.makers[x]].invars
        return needed
