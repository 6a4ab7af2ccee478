"""Finds, in a trace, the one function that all blocks of a model compute.

A *chain* is one pass through all blocks. In a `scan`, its function is the body. In an
unrolled loop, it is found by walking back from the outputs of all blocks at once. As
long as their equations agree, they join the function. The walk ends at the outputs of
the block before, at a parameter, or at a value that the blocks compute in different
ways, such as a dropout key, which becomes an operand of each block. The function thus
gives each block's results exactly, wherever the blocks were guessed to end.
"""

import itertools
from collections.abc import Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr

from diamond.compiler.backend.compat import (
    count_scan_operands,
    is_var,
    lift_literals,
    run_equations,
)
from diamond.compiler.parallelism.stages.block_paths import BlockParameter
from diamond.compiler.parallelism.stages.split_backward import select_needed
from diamond.runtime.core.models.blocks import NoLoopError
from diamond.runtime.core.models.weight_trace import (
    Atom,
    Run,
    Value,
    WeightTrace,
    is_gather,
)

_MAX_TRIED_ENDS = 16
# The parameters that belong to the blocks. None admits any, while they are looked for.
Admitted = Collection[BlockParameter] | None


@dataclass
class Chain:
    """The function of a block, and where its arguments and results are in the trace.

    Attributes:
        length: The number of blocks.
        equations: The function.
        weights: The parameter for each of some of its inputs.
        transposes: The order of the dims, for those weights that a `scan` transposes.
        shared: The value of each input that is the same for all blocks.
        own: The values of each input that differs, by block or as one stack.
        entries: The first value of each input that a block gets from the one before.
        carried: The function's result for each of `entries`.
        exits: The variable that has the last block's value for each of those.
        results: The variables for any of its results, by block or as one stack.
    """

    length: int
    equations: list[Any] = field(default_factory=list)
    weights: dict[Atom, BlockParameter] = field(default_factory=dict)
    transposes: dict[Atom, list[int]] = field(default_factory=dict)
    shared: dict[Atom, Atom] = field(default_factory=dict)
    own: dict[Atom, tuple[Atom, ...]] = field(default_factory=dict)
    entries: dict[Atom, Atom] = field(default_factory=dict)
    carried: list[Atom] = field(default_factory=list)
    exits: list[Atom] = field(default_factory=list)
    results: list[tuple[Atom, tuple[Atom, ...]]] = field(default_factory=list)

    @property
    def inputs(self) -> list[Atom]:
        """All that the blocks read of the trace, beside their parameters."""
        own = itertools.chain(*self.own.values())
        return [*self.shared.values(), *own, *self.entries.values()]

    @property
    def outputs(self) -> set[Atom]:
        """The variables of the trace that the blocks compute."""
        return {*self.exits, *(x for _, targets in self.results for x in targets)}

    def select_counters(self, trace: WeightTrace) -> Chain:
        """Returns the part that carries what no parameter affects, such as a key."""
        inputs = self.shared | {x: atoms[0] for x, atoms in self.own.items()}
        learned = {*self.weights}
        for x, atom in (inputs | self.entries).items():
            if trace.is_activation(atom) or trace.list_sources([atom]):
                learned.add(x)
        count = -1
        while count < len(learned):  # One carried value may affect another.
            count = len(learned)
            for equation in self.equations:
                if not learned.isdisjoint(filter(is_var, equation.invars)):
                    learned.update(equation.outvars)
            pairs = zip(self.entries, self.carried, strict=True)
            learned.update([x for x, y in pairs if is_var(y) and y in learned])
        pairs = zip(self.entries, self.carried, strict=True)
        carried = {x: y for x, y in pairs if x not in learned}
        return Chain(
            self.length,
            [*select_needed(self.equations, [*carried.values()])],
            shared=self.shared,
            own=self.own,
            entries={x: self.entries[x] for x in carried},
            carried=[*carried.values()],
        )


def iter_scanned(trace: WeightTrace, admitted: Admitted) -> Iterator[Chain]:
    """Yields a chain for each `scan` that takes its weights from stacks."""
    for equation in trace.equations:
        params = equation.params
        if equation.primitive.name != "scan" or params["reverse"]:
            continue
        num_consts, num_carried = count_scan_operands(params)
        stacks = equation.invars[num_consts + num_carried :]
        # A recurrent layer may scan over learned positions, which are no blocks.
        sizes = [
            sum(x.aval.size for x in atoms if is_var(x) and x in trace.sources)
            for atoms in (stacks, equation.invars[:num_consts])
        ]
        if params["length"] < 2 or sizes[0] <= sizes[1]:
            continue
        body, operands = trace.open_body(params["jaxpr"], equation.invars)
        carries = body.invars[num_consts : num_consts + num_carried]
        results = zip(body.outvars, equation.outvars, strict=True)
        chain = Chain(
            params["length"],
            [*body.eqns],
            entries={x: operands.pop(x) for x in carries},
            carried=body.outvars[:num_carried],
            exits=equation.outvars[:num_carried],
            results=[(y, (stack,)) for y, stack in results][num_carried:],
        )
        for x in body.invars[num_consts + num_carried :]:
            _add_stack(trace, chain, x, operands.pop(x), admitted)
        chain.shared = operands
        yield chain


def _add_stack(
    trace: WeightTrace, chain: Chain, x: Atom, stack: Atom, admitted: Admitted
) -> None:
    """Adds a scanned input, which is a parameter even if it is transposed or cast."""
    source, dims, is_cast = stack, [*range(stack.aval.ndim)], False
    while is_var(source) and source in trace.makers:
        maker = trace.equations[trace.makers[source]]
        if maker.primitive.name == "transpose":
            dims = [maker.params["permutation"][dim] for dim in dims]
        elif maker.primitive.name == "convert_element_type" and not is_cast:
            is_cast = True
        else:
            break
        [source] = maker.invars
    if is_var(source) and source in trace.names:
        parameter = BlockParameter((trace.names[source],) * chain.length, dims[0])
        if admitted is None or parameter in admitted:
            chain.weights[x] = parameter
            chain.transposes[x] = [dim - (dim > dims[0]) for dim in dims[1:]]
            return
    chain.own[x] = (stack,)


def iter_unrolled(
    trace: WeightTrace, length: int, admitted: Admitted, compares_rules: bool = False
) -> Iterator[Chain]:
    """Yields a chain for each pass through the trace's `length` layers in their order.

    With `compares_rules`, the blocks' custom derivatives are traced and compared too.

    Raises:
        NoLoopError: If the layers of a pass compute different functions.
    """
    for start in range(len(trace.runs)):
        runs = trace.runs[start : start + length]
        if [run.layer for run in runs] == [*range(length)]:
            yield _match_runs(trace, runs, admitted, _Forms(compares_rules))


def _match_runs(
    trace: WeightTrace, runs: list[Run], admitted: Admitted, forms: _Forms
) -> Chain:
    gap = min(b.first - a.last for a, b in itertools.pairwise(runs)) - 1
    gap = min(gap, len(trace.steps) - 1 - runs[-1].last)
    inside = {
        x for run in runs for x in trace.equations[trace.steps[run.first]].outvars
    }
    errors = []
    for count in trace.rank_ends(runs[0], gap)[:_MAX_TRIED_ENDS]:
        try:
            outputs = _list_outputs(trace, runs, count)
            chain = _match_blocks(trace, outputs, admitted, forms)
        except NoLoopError as error:
            errors.append(error)
            continue
        if chain.entries and inside.isdisjoint(trace.find_needed(chain.inputs)):
            return chain
        errors.append(
            NoLoopError(
                "they compute different functions, or read more than the output of the "
                "block before"
            )
        )
    raise errors[0]


def _list_outputs(
    trace: WeightTrace, runs: list[Run], count: int
) -> list[tuple[Atom, ...]]:
    """Returns each output of all blocks, if they end `count` steps after their runs."""
    ends = [run.last + count for run in runs]
    starts = [runs[0].first, *(end + 1 for end in ends[:-1])]
    places = {
        (end - step, index)
        for start, end in zip(starts, ends, strict=True)
        for step, index in trace.list_live(start, end)
    }
    try:
        return [
            tuple(trace.equations[trace.steps[x - back]].outvars[index] for x in ends)
            for back, index in sorted(places)
        ]
    except IndexError:
        raise NoLoopError("they have different results") from None


def _match_blocks(
    trace: WeightTrace,
    outputs: list[tuple[Atom, ...]],
    admitted: Admitted,
    forms: _Forms,
) -> Chain:
    """Walks back from the blocks' outputs. Each `atoms` has one for every block."""
    chain = Chain(len(outputs[0]) if outputs else 0)
    values: dict[tuple[int, ...], Value] = {}
    equations: dict[tuple[int, ...], Any] = {}
    waiting: list[tuple[Atom, ...]] = []
    carried = {tuple(map(id, atoms[:-1])): atoms for atoms in outputs}

    def name(atoms: Sequence[Atom], is_made: bool = False) -> Atom:
        if not any(map(is_var, atoms)) and len({*map(_describe_literal, atoms)}) == 1:
            return atoms[0]
        if (key := tuple(map(id, atoms))) not in values:
            values[key] = Value(atoms[0].aval)
            waiting.extend([] if is_made else [tuple(atoms)])
        return values[key]

    def add_equation(atoms: tuple[Atom, ...]) -> bool:
        if not all(is_var(x) and x in trace.makers for x in atoms):
            return False
        positions = tuple(trace.makers[x] for x in atoms)
        makers = _lift_differences([trace.equations[x] for x in positions])
        pairs = zip(makers, atoms, strict=True)
        kinds = {(forms.describe(each), each.outvars.index(x)) for each, x in pairs}
        if len(kinds) > 1 or is_gather(makers[0]):
            return False
        equations[positions] = makers[0].replace(
            invars=[*map(name, zip(*(x.invars for x in makers), strict=True))],
            outvars=[
                name(made, is_made=True)
                for made in zip(*(x.outvars for x in makers), strict=True)
            ],
        )
        return True

    chain.results = [(name(atoms), atoms) for atoms in outputs]
    while waiting:
        x = name(atoms := waiting.pop())
        if len(types := [*dict.fromkeys(map(_format_type, atoms))]) > 1:
            raise NoLoopError(
                f"they compute different functions, of {types[0]} and {types[1]}"
            )
        places = tuple(trace.names.get(a, ()) if is_var(a) else () for a in atoms)
        is_parameter = all(places) and len({*places}) == len(places)
        if before := carried.get(tuple(map(id, atoms[1:]))):
            chain.entries[x] = atoms[0]
            chain.carried.append(name(before))
            chain.exits.append(before[-1])
        elif all(_is_same(trace, atoms[0], other) for other in atoms[1:]):
            chain.shared[x] = atoms[0]
        elif is_parameter and (admitted is None or BlockParameter(places) in admitted):
            chain.weights[x] = BlockParameter(places)
        elif not add_equation(atoms):
            chain.own[x] = atoms
    chain.equations = [equations[positions] for positions in sorted(equations)]
    return chain


def _lift_differences(equations: list[Any]) -> list[Any]:
    """Makes operands of the numbers in which the bodies of `checkpoint`s differ.

    Under Linen's `remat`, such a number derives each block's key for dropout.
    """
    if not all("prevent_cse" in each.params for each in equations):
        return equations
    literals = [
        {
            (position, index): _describe_literal(x)
            for position, inner in enumerate(each.params["jaxpr"].eqns)
            for index, x in enumerate(inner.invars)
            if not is_var(x)
        }
        for each in equations
    ]
    if any(each.keys() != literals[0].keys() for each in literals):
        return equations
    places = [x for x in literals[0] if len({each[x] for each in literals}) > 1]
    return [lift_literals(x, places) for x in equations] if places else equations


def _is_same(trace: WeightTrace, one: Atom, other: Atom) -> bool:
    """Returns whether two atoms are one variable, or equal constants of NumPy."""
    if one is other or not (is_var(one) and is_var(other)):
        return one is other
    arrays = [trace.get_constant(x) for x in (one, other)]
    return all(x is not None for x in arrays) and np.array_equal(*arrays)


def _format_type(atom: Atom) -> str:
    return f"{atom.aval.dtype}{list(atom.aval.shape)}"


def _describe_literal(atom: Atom) -> Hashable:
    return _format_type(atom), np.asarray(atom.val).tobytes()


class _Forms:
    """Gives equations keys that are equal if they compute the same function."""

    def __init__(self, compares_rules: bool) -> None:
        self._compares_rules = compares_rules
        # Each entry keeps its jaxpr alive, so that no other one gets the same `id`.
        self._bodies: dict[int, tuple[Any, int]] = {}
        self._numbers: dict[Hashable, int] = {}

    def describe(self, equation: Any) -> Hashable:
        name = equation.primitive.name
        params = [(key, self._describe_value(x)) for key, x in equation.params.items()]
        # No jaxpr shows what a callback computes, so only the function itself can tell.
        params.append(("callback", equation.params.get("callback")))
        # A rule is a new closure in every call, so only its trace shows what it does.
        if self._compares_rules and name in ("custom_jvp_call", "custom_vjp_call"):
            rule = _Forms(compares_rules=False)
            rule._numbers = self._numbers
            params.append(("rule", rule._describe_value(_trace_derivative(equation))))
        return name, len(equation.invars), *params

    def _describe_value(self, value: Any) -> Hashable:
        if isinstance(value, Jaxpr):
            if id(value) not in self._bodies:
                form = self._describe_body(value)
                number = self._numbers.setdefault(form, len(self._numbers))
                self._bodies[id(value)] = value, number
            return self._bodies[id(value)][1]
        if isinstance(value, tuple | list):
            return tuple(map(self._describe_value, value))
        if callable(value) or hasattr(value, "call_wrapped"):
            return None
        return value if isinstance(value, Hashable) else id(value)

    def _describe_body(self, body: Any) -> Hashable:
        made = (x for equation in body.eqns for x in equation.outvars)
        numbers = {x: n for n, x in enumerate([*body.constvars, *body.invars, *made])}

        def describe(atoms: Sequence[Atom]) -> Hashable:
            return tuple(
                numbers[x] if is_var(x) else _describe_literal(x) for x in atoms
            )

        constants = [
            x.tobytes() if isinstance(x, np.ndarray) else id(x) for x in body.consts
        ]
        code = [(self.describe(x), describe(x.invars)) for x in body.eqns]
        return *constants, *code, describe(body.outvars)


def _trace_derivative(equation: Any) -> Any:
    inputs = [Value(x.aval) for x in equation.invars]

    def run(*arguments: Any) -> list[Any]:
        values = dict(zip(inputs, arguments, strict=True))
        run_equations([equation.replace(invars=inputs)], values)
        outputs = [values[x] for x in equation.outvars]
        return [y for y in outputs if jnp.issubdtype(y.dtype, jnp.inexact)]

    def pull_back(*arguments: Any) -> Any:
        outputs, vjp = jax.vjp(run, *arguments)
        return vjp(outputs)

    shapes = [jax.ShapeDtypeStruct(x.aval.shape, x.aval.dtype) for x in inputs]
    return jax.make_jaxpr(pull_back)(*shapes)
