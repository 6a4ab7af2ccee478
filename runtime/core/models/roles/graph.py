"""Turns a trace into one graph of its values, with its calls and loops opened.

A loop's body appears once. These nodes stand for what has no equation of its own:

    input, constant   an argument of the trace, or a value that is known
    row               what a `scan` takes from a stack, in one turn
    rows              the stack of a value of all turns
    carry             the first value of what a loop carries, and the next one
    either            the same result of all branches, and then the branch's index
    custom            the result of a function with its own derivative, and its operands
    gathered          what `gather_batch` returns for its operand
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from diamond.compiler.backend.compat import (
    count_scan_operands,
    is_var,
    iter_inner_jaxprs,
)
from diamond.runtime.core.models.weight_trace import is_gather

_CALLS = {"jit", "closed_call", "checkpoint", "remat2"}
_CUSTOM_CALLS = {"custom_jvp_call", "custom_vjp_call"}


@dataclass(eq=False, slots=True)
class Node:
    """One value of a trace.

    Attributes:
        op: The name of the primitive that computes it, or one of the names above.
        aval: Its shape and dtype.
        inputs: The operands.
        params: Those of the primitive. A constant has its `value` here, and a `row`
            the `loop`, which is the number of nodes before it.
        is_varying: Whether it depends on the batch.
    """

    op: str
    aval: Any
    inputs: list[Node] = field(default_factory=list)
    params: Mapping[str, Any] = field(default_factory=dict)
    is_varying: bool = False

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of an array. An effect's token has none."""
        return tuple(getattr(self.aval, "shape", ()))


class Graph:
    """The values of a jaxpr. `data` are those of its inputs that are the batch.

    Attributes:
        nodes: All values, each after its operands, but for the next one of a `carry`.
        inputs: The node of each input variable.
        outputs: Those of the results.
        escaped: The operands of effects, such as a write to a `jax.Ref`. The graph does
            not show where they go.
    """

    def __init__(self, jaxpr: Any, data: Iterable[Any]) -> None:
        self.nodes: list[Node] = []
        self.escaped: list[Node] = []
        self.inputs = {x: self._add("input", x.aval) for x in jaxpr.invars}
        self.outputs = self._open(jaxpr, [*self.inputs.values()])
        readers = defaultdict(list)
        for node in self.nodes:
            for operand in node.inputs:
                readers[operand].append(node)
        for node in search([self.inputs[x] for x in data], readers.__getitem__):
            node.is_varying = True

    def _add(
        self, op: str, aval: Any, inputs: Sequence[Node] = (), **params: Any
    ) -> Node:
        self.nodes.append(Node(op, aval, [*inputs], params))
        return self.nodes[-1]

    def _open(self, body: Any, operands: Sequence[Node]) -> list[Node]:
        """Adds the values of a jaxpr, given its arguments, and returns its results."""
        constants = zip(body.constvars, body.consts, strict=True)
        nodes = {x: self._add("constant", x.aval, value=c) for x, c in constants}
        nodes |= zip(body.invars, operands, strict=True)

        def read(x: Any) -> Node:
            return nodes[x] if is_var(x) else self._add("constant", x.aval, value=x.val)

        for equation in body.eqns:
            results = self._add_equation(equation, [*map(read, equation.invars)])
            nodes |= zip(equation.outvars, results, strict=True)
        return [*map(read, body.outvars)]

    def _add_equation(self, equation: Any, operands: list[Node]) -> list[Node]:
        name, params = equation.primitive.name, equation.params
        bodies = [*iter_inner_jaxprs(equation)]
        avals = [x.aval for x in equation.outvars]
        if is_gather(equation):
            return [self._add("gathered", avals[0], operands)]
        if name in _CALLS:
            return self._open(bodies[0], operands)
        if name in _CUSTOM_CALLS:
            results = self._open(bodies[0], operands)
            return [self._add("custom", x.aval, [x, *operands]) for x in results]
        if name == "optimization_barrier":
            return operands
        if name == "cond":
            branches = [self._open(body, operands[1:]) for body in bodies]
            return [
                self._add("either", aval, [*results, operands[0]])
                for aval, *results in zip(avals, *branches, strict=True)
            ]
        if name == "while":
            start = params["cond_nconsts"]
            count = params["body_nconsts"]
            body, stop = params["body_jaxpr"], len(operands) - start
            return self._open_loop(body, operands[start:], count, stop)
        if name == "scan":
            start, count = count_scan_operands(params)
            results = self._open_loop(bodies[0], operands, start, start + count)
            pairs = zip(avals[count:], results[count:], strict=True)
            return results[:count] + [self._add("rows", a, [x]) for a, x in pairs]
        self.escaped += operands if equation.effects else []
        self.nodes += [Node(name, aval, operands, params) for aval in avals]
        return self.nodes[len(self.nodes) - len(avals) :]

    def _open_loop(
        self, body: Any, operands: Sequence[Node], start: int, stop: int
    ) -> list[Node]:
        """Adds a body that carries the operands in a range, and scans the rest."""
        loop = len(self.nodes)
        carries = [self._add("carry", x.aval, [x]) for x in operands[start:stop]]
        stacks = zip(body.invars[stop:], operands[stop:], strict=True)
        rows = [self._add("row", x.aval, [stack], loop=loop) for x, stack in stacks]
        results = self._open(body, [*operands[:start], *carries, *rows])
        for carry, result in zip(carries, results, strict=False):
            carry.inputs.append(result)
        return results


def search(starts: Iterable[Node], step: Callable[[Node], Iterable[Node]]) -> set[Node]:
    """Returns the nodes that any number of steps leads to, including the `starts`."""
    found, pending = set(), [*starts]
    while pending:
        if (node := pending.pop()) not in found:
            found.add(node)
            pending += step(node)
    return found
