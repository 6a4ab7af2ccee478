"""The closed table of operators that a graph may name.

A row is a JAX function with the arguments of its ATen schema, by name. ATen's `self`
and `input` are `x`, and arguments about devices and memory are left out. A `dtype`
arrives as JAX's. Rows see a single type of floats, except that `PRODUCTS` may get bf16.
Two more arguments come from the interpreter, for rows that name them:

    draw    `draw(sample, shape)` calls `sample(key, shape)` with keys of the examples
    axes    the mesh axes over which batch statistics are pooled
"""

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

Row = Callable[..., Any]
R = TypeVar("R", bound=Row)

# By `name.overload`, or by `name` for all other overloads. An operator that has a row
# is not decomposed into others.
OPERATORS: dict[str, Row] = {}
SUPPLIED = ("draw", "axes")
PRODUCTS = frozenset(
    ("addmm", "bmm", "convolution", "linear", "mm", "scaled_dot_product_attention")
)


def row(*names: str) -> Callable[[R], R]:
    """Returns a decorator that enters a function under each of `names`."""

    def enter(function: R) -> R:
        OPERATORS.update(dict.fromkeys(names, function))
        return function

    return enter


@functools.cache
def list_arguments(function: Row) -> frozenset[str]:
    """Returns the names of a row's arguments."""
    return frozenset(inspect.signature(function).parameters)


def find_row(name: str) -> Row | None:
    """Returns the row of an operator such as `add.Tensor`, if it has one."""
    return OPERATORS.get(name) or OPERATORS.get(name.partition(".")[0])


def find_call_problem(op: str, names: Iterable[str]) -> str | None:
    """Says what the table lacks for a call with these arguments, if anything."""
    if (function := find_row(op)) is None:
        return f"the operator `{op}` is not supported"
    for name in names:
        if name not in list_arguments(function) or name in SUPPLIED:
            return f"the argument `{name}` of `{op}` is not supported"
    return None
