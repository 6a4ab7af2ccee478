"""Lists the operations on which a jaxpr's results depend, in a canonical form.

A printed jaxpr has names and addresses, and changes with each release of JAX. This form
leaves out dead code, the order of independent statements, the borders of `jit` and
`remat`, and operations that change no value. Most functions then have the same form
under all supported releases, but that is not guaranteed.
"""

import enum
import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core
from jax.extend.core import Jaxpr
from numpy.typing import NDArray

from diamond.compiler.backend.compat.jaxprs import CALL_PRIMITIVES, is_var

# These return their operand, unless the result has another shape or type.
_COPIES = {
    *("convert_element_type", "broadcast_in_dim", "copy", "stage"),
    *("name", "sharding_constraint"),
}
# These parameters decide only how a result is computed, or follow from the operands.
_IDLE_PARAMETERS = {
    *("precision", "weak_type", "unroll", "linear", "_split_transpose"),
    *("num_consts", "num_carry", "num_streams", "impl"),
}


class Expression(NamedTuple):
    """What a jaxpr computes.

    Attributes:
        operations: A line for each input, constant and operation, with the numbers of
            its operands' lines.
        floats: The floating-point constants, in the order of their lines. They are kept
            apart, since a processor may have rounded them in its own way.
    """

    operations: list[str]
    floats: list[NDArray[Any]]


@dataclass(frozen=True, eq=False, slots=True)
class _Node:
    label: str
    operands: Sequence[_Node] = ()
    floats: NDArray[Any] | None = None


def read_expression(traced: Any) -> Expression:
    """Returns the canonical form of a result of `jax.make_jaxpr`.

    Example:
        >>> plain = jax.make_jaxpr(lambda x: jnp.sin(x))(1.0)
        >>> wrapped = jax.make_jaxpr(jax.jit(lambda y: [y + y, jnp.sin(y)][1]))(1.0)
        >>> read_expression(plain) == read_expression(wrapped)
        True
    """
    expression = Expression([], [])
    lines: dict[_Node, int] = {}
    # A deep model's chain of operations would exceed Python's limit on recursion.
    stack = [_read_function(traced)]
    while stack:
        node = stack.pop()
        if node in lines:
            continue
        if unlisted := [x for x in node.operands if x not in lines]:
            stack += [node, *unlisted]
            continue
        lines[node] = len(lines)
        operands = [lines[operand] for operand in node.operands]
        expression.operations.append(f"{node.label} {operands}")
        if node.floats is not None:
            expression.floats.append(node.floats)
    return expression


def _read_function(traced: Any) -> _Node:
    inputs = [
        _Node(f"input {index} {_format_type(variable)}")
        for index, variable in enumerate(traced.invars)
    ]
    return _Node("results", _read_call(traced, inputs))


def _read_call(jaxpr: Any, inputs: Sequence[_Node]) -> list[_Node]:
    """Returns the results of a jaxpr, given its inputs."""
    constants = map(_read_constant, jaxpr.consts)
    variables = [*jaxpr.constvars, *jaxpr.invars]
    nodes = dict(zip(variables, [*constants, *inputs], strict=True))

    def read(atom: Any) -> _Node:
        if is_var(atom):
            return nodes[atom]
        return _read_constant(np.asarray(atom.val, atom.aval.dtype))

    for equation in jaxpr.eqns:
        results = _read_equation(equation, [read(atom) for atom in equation.invars])
        nodes.update(zip(equation.outvars, results, strict=True))
    return [read(atom) for atom in jaxpr.outvars]


def _read_equation(equation: core.JaxprEqn, operands: list[_Node]) -> list[_Node]:
    name = equation.primitive.name
    types = [_format_type(variable) for variable in equation.outvars]
    if name in _COPIES and types == [_format_type(x) for x in equation.invars]:
        return operands
    if name in ("add", "mul"):  # `2 * x` is `x * 2`.
        operands = sorted(operands, key=lambda x: x.label.startswith("constant"))
    bodies, settings = [], []
    for key, value in sorted(equation.params.items()):
        items = value if isinstance(value, tuple) else (value,)
        if inner := [item for item in items if isinstance(item, Jaxpr)]:
            bodies += inner
        elif key not in _IDLE_PARAMETERS and (text := _format_parameter(value)):
            settings.append(f"{key}={text}")
    if name in CALL_PRIMITIVES:
        return _read_call(bodies[0], operands)
    node = _Node(
        " ".join([name, *settings, *types]), [*operands, *map(_read_function, bodies)]
    )
    if len(types) == 1:
        return [node]
    return [_Node(f"result {index}", [node]) for index in range(len(types))]


def _read_constant(value: Any) -> _Node:
    if jnp.issubdtype(jax.typeof(value).dtype, jax.dtypes.prng_key):
        value = jax.random.key_data(value)
    array = np.asarray(value)
    label = f"constant {array.dtype}{array.shape}"
    if jnp.issubdtype(array.dtype, jnp.inexact):
        return _Node(label, floats=array)
    return _Node(f"{label} {hashlib.sha256(array.tobytes()).hexdigest()}")


def _format_type(atom: Any) -> str:
    # The token of an operation with side effects has neither.
    return f"{getattr(atom.aval, 'dtype', '')}{getattr(atom.aval, 'shape', '')}"


def _format_parameter(value: Any) -> str:
    """Returns plain data as text, and "" for objects such as functions or shardings."""
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, tuple | list):
        return f"({','.join(map(_format_parameter, value))})"
    return str(value) if isinstance(value, int | float | str | np.number) else ""
