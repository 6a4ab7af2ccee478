"""Holds the table of all operators that the graph of a PyTorch model may call.

A *row* of the table is a JAX function that implements one operator of ATen, PyTorch's
tensor library. It takes the arguments of the operator's ATen signature, by name. ATen's
`self` and `input` are called `x`, and arguments about devices and memory are left out.
A `dtype` arrives as a JAX type. `graphs/interpreter.py`, which runs a graph by calling
its rows, casts all float arguments to fp32, or to fp64 if an input or a weight of the
model is fp64. The exception is the operators in `PRODUCTS`, which get bf16 if their
arguments depend on bf16 weights.

`interpreter.py` also supplies two more arguments to any row that has them in its
signature:

    draw    `draw(sample, shape)` returns `sample(key, shape)` for a fresh random key
    axes    the axes of the device mesh over which batch statistics are averaged
"""

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

Row = Callable[..., Any]

# A key is `name.overload`, such as `max.dim`, or a bare `name`, which serves every
# overload without a key of its own. When a model is traced, PyTorch decomposes the
# operators that have no row here into simpler ones, and keeps the rest whole.
OPERATORS: dict[str, Row] = {}
SUPPLIED = ("draw", "axes")
PRODUCTS = frozenset(
    {"addmm", "bmm", "convolution", "expert_linear", "linear", "mm"}
    | {"causal_attention", "scaled_dot_product_attention"}
)


def row[R: Row](*names: str) -> Callable[[R], R]:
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
    """Returns why the table cannot serve a call with these arguments, or None."""
    if (function := find_row(op)) is None:
        return f"the operator `{op}` is not supported"
    for name in names:
        if name not in list_arguments(function) or name in SUPPLIED:
            return f"the argument `{name}` of `{op}` is not supported"
    return None
