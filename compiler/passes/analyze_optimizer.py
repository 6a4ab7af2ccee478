"""Follows an optimizer's traced update, to find out what it does with each value.

This is abstract interpretation of a jaxpr: nothing is computed. Of each array it is
known how it is computed, as a number that equal computations share (its *expr_id*), and
from which parameter, element by element. An array that also depends on other elements
(a norm), on another parameter, or on the index of an element, has a *violation*,
and so has all that is computed from it.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import count
from typing import Any, NamedTuple

import numpy as np
from jax.extend import core

from diamond.compiler.compat import scan_counts


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_ELEMENTWISE = _names("""
    abs acos acosh add add_any and asin asinh atan atan2 atanh cbrt ceil clamp
    convert_element_type copy cos cosh digamma div eq erf erf_inv erfc exp exp2 expm1
    floor ge gt integer_pow is_finite le lgamma log log1p logistic lt max min mul name
    ne neg nextafter not or pow reduce_precision rem round rsqrt select_n shift_left
    shift_right_arithmetic shift_right_logical sign sin sinh sqrt square stop_gradient
    sub tan tanh xor
""")
# Functions that only move elements, and so do nothing where the shape stays the same.
_RESHAPING = _names("broadcast_in_dim reshape slice squeeze")
_CALLS = _names("""
    call checkpoint closed_call custom_jvp_call custom_vjp_call jit pjit remat remat2
""")
_IDENTITIES = _names("device_put optimization_barrier sharding_constraint")
_CONDITIONS = _names("reduce_and reduce_or")

# Faults, as a message to the user says them.
MIXES_PARAMETERS = "what becomes of one parameter depends on others"
DEPENDS_ON_POSITION = "it has another number for each place, such as noise"
BRANCHES_ON_ALL_VALUES = (
    "it decides by all values at once, such as whether they are finite"
)


class AbstractValue(NamedTuple):
    """What is known of an array.

    Attributes:
        expr_id: How it is computed; equal numbers are equal computations.
        leaf: Index of the parameter that it is computed from, element by element; None
            if it depends on none.
        is_uniform: Whether all its elements are one number.
        violation: Why it is not computed element by element; None if it is.
    """

    expr_id: int
    leaf: int | None = None
    is_uniform: bool = False
    violation: str | None = None


class ElementwiseAnalyzer:
    """Follows traced functions; only expr_ids of one analyzer may be compared."""

    def __init__(self) -> None:
        self._numbers: dict[Any, int] = defaultdict(count().__next__)

    def intern(self, *description: Any) -> int:
        """Returns the number of a computation; equal descriptions have equal ones."""
        return self._numbers[description]

    def interpret(
        self, function: Any, inputs: Sequence[AbstractValue]
    ) -> list[AbstractValue]:
        """Returns the outputs of a traced function, given its inputs.

        Example:
            >>> import jax
            >>> function = jax.make_jaxpr(lambda x: (x / 2, x / x.sum()))(np.ones(4))
            >>> analyzer = ElementwiseAnalyzer()
            >>> outputs = analyzer.interpret(
            ...     function, [AbstractValue(analyzer.intern("x"), leaf=0)]
            ... )
            >>> [value.violation for value in outputs]
            [None, 'it takes `reduce_sum` over whole parameters, as norms do']
        """
        jaxpr = getattr(function, "jaxpr", function)
        constants = map(self._constant, getattr(function, "consts", ()))
        known = dict(zip(jaxpr.constvars, constants, strict=True))
        known.update(zip(jaxpr.invars, inputs, strict=True))

        def look_up(atom: Any) -> AbstractValue:
            is_literal = isinstance(atom, core.Literal)
            return self._constant(atom.val) if is_literal else known[atom]

        for equation in jaxpr.eqns:
            outputs = self._interpret_equation(
                equation, [look_up(atom) for atom in equation.invars]
            )
            known.update(zip(equation.outvars, outputs, strict=True))
        return [look_up(atom) for atom in jaxpr.outvars]

    def _constant(self, value: Any) -> AbstractValue:
        dtype = getattr(value, "dtype", type(value))
        is_plain = isinstance(dtype, np.dtype | type)  # and not a random key's
        text = np.asarray(value).tobytes() if is_plain else str(value)
        return AbstractValue(
            self.intern(str(dtype), text), is_uniform=np.size(value) == 1
        )

    def _combine(
        self, operation: Any, inputs: Sequence[AbstractValue]
    ) -> AbstractValue:
        """Returns the result of an operation on elements with the same index."""
        expr_id = self.intern(operation, *(value.expr_id for value in inputs))
        violation = next((value.violation for value in inputs if value.violation), None)
        leaves = {value.leaf for value in inputs if value.leaf is not None}
        if len(leaves) > 1:
            violation = violation or MIXES_PARAMETERS
        # An array that no parameter went into, but with different elements, such as
        # noise: a shard would be combined with others of them than the whole is.
        elif leaves and any(v.leaf is None and not v.is_uniform for v in inputs):
            violation = violation or DEPENDS_ON_POSITION
        is_uniform = all(value.is_uniform for value in inputs)
        return AbstractValue(expr_id, min(leaves, default=None), is_uniform, violation)

    def _interpret_equation(
        self, equation: Any, inputs: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Returns the outputs of an equation."""
        name, params = equation.primitive.name, equation.params
        if name == "cond":
            branches = [self.interpret(b, inputs[1:]) for b in params["branches"]]
            return [
                self._combine(name, [inputs[0], *outputs])
                for outputs in zip(*branches, strict=True)
            ]
        if name in ("scan", "while"):
            return self._interpret_loop(equation, inputs)
        if name in _CALLS:
            inner = next(v for k, v in params.items() if k.endswith("jaxpr"))
            return self.interpret(inner, inputs)
        if name in _IDENTITIES or _changes_nothing(equation, inputs):
            return inputs
        outputs, is_elementwise = [], name in _ELEMENTWISE
        for index, var in enumerate(equation.outvars):
            value = self._combine((name, str(sorted(params.items())), index), inputs)
            if value.leaf is None:
                is_uniform = is_elementwise and value.is_uniform
                value = value._replace(is_uniform=is_uniform or _has_one_element(var))
            elif not is_elementwise:
                value = _mark_reduction(value, name)
            outputs.append(value)
        return outputs

    def _interpret_loop(
        self, equation: Any, inputs: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Returns the outputs of a `scan` or a `while`.

        The inputs are, in this order: constants of the condition of a `while`,
            constants of
        the body, what is carried, and what a `scan` reads row by row.
        """
        name, params = equation.primitive.name, equation.params
        if name == "scan":
            num_tested, body = 0, params["jaxpr"]
            num_constants, num_carried = scan_counts(params)
        else:
            num_tested, body = params["cond_nconsts"], params["body_jaxpr"]
            num_constants = params["body_nconsts"]
            num_carried = len(inputs) - num_tested - num_constants
        first = num_tested + num_constants
        constants = inputs[num_tested:first]
        rows = []
        for value, var in list(zip(inputs, equation.invars, strict=True))[
            first + num_carried :
        ]:
            if value.leaf is None:
                is_uniform = value.is_uniform or math.prod(var.aval.shape[1:]) == 1
                rows.append(value._replace(is_uniform=is_uniform))
            else:
                rows.append(_mark_reduction(value, name))

        # What is carried depends on what went into it in the iterations before. So the
        # body is followed again until no more is added: dependencies only ever grow,
        # and there are finitely many. Formulas would grow for ever, and are replaced by
        # the position among what is carried.
        carried, last_facts = inputs[first : first + num_carried], None
        while (facts := [value[1:] for value in carried]) != last_facts:
            last_facts = facts
            state = [
                value._replace(expr_id=self.intern(name, index))
                for index, value in enumerate(carried)
            ]
            outputs = self.interpret(body, [*constants, *state, *rows])
            pairs = zip(state, outputs[:num_carried], strict=True)
            carried = [self._combine(name, pair) for pair in pairs]
        if name == "while":
            condition = self.interpret(
                params["cond_jaxpr"], [*inputs[:num_tested], *state]
            )
            carried = [self._combine(name, [value, *condition]) for value in carried]
        stacked = [
            value if value.leaf is None else _mark_reduction(value, name)
            for value in outputs[num_carried:]
        ]

        # The expr_id of a result is the whole loop: all its inputs, and its body, which
        # the expr_ids of the outputs stand for.
        loop = params.get("length"), params.get("reverse")
        expr_ids = [value.expr_id for value in (*inputs, *outputs)]
        results = []
        for index, (value, var) in enumerate(
            zip([*carried, *stacked], equation.outvars, strict=True)
        ):
            # The rows of a stacked output may differ, even if each is uniform.
            is_uniform = index < num_carried or _has_one_element(var)
            results.append(
                value._replace(
                    expr_id=self.intern(name, loop, index, value.expr_id, *expr_ids),
                    is_uniform=value.is_uniform and is_uniform,
                )
            )
        return results


def _mark_reduction(value: AbstractValue, name: str) -> AbstractValue:
    """Gives an array the violation that it mixes the elements of a parameter."""
    mixes = f"it takes `{name}` over whole parameters, as norms do"
    reason = BRANCHES_ON_ALL_VALUES if name in _CONDITIONS else mixes
    return value._replace(violation=value.violation or reason)


def _changes_nothing(equation: Any, inputs: Sequence[AbstractValue]) -> bool:
    """Whether an equation returns its first input, up to the shape of a uniform one."""
    name: str = equation.primitive.name
    if name in _RESHAPING:
        shapes = {var.aval.shape for var in (equation.invars[0], *equation.outvars)}
        return inputs[0].is_uniform or len(shapes) == 1
    return name.startswith("reduce_") and equation.params.get("axes") == ()


def _has_one_element(var: Any) -> bool:
    return bool(math.prod(var.aval.shape) == 1)
