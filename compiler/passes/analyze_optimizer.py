"""An abstract interpreter that decides whether a jaxpr acts elementwise.

An optimizer can be applied shard by shard only if the update of each element depends on
that element alone. To check this for arbitrary optax transformations, the interpreter
walks the traced update and tracks these facts per array:

* an expression ID that is equal for equal computations (value numbering),
* the parameter that the array is an elementwise function of,
* whether all of its elements are equal, and
* a violation, if the array mixes elements or parameters or depends on position.

Violations propagate to all downstream arrays. The analysis is conservative: an unknown
primitive applied to a parameter counts as a violation.
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Sequence
from itertools import count
from typing import Any, NamedTuple

import numpy as np
from jax.extend import core

from diamond.compiler.backend.compat import count_scan_operands


def _split_names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_ELEMENTWISE = _split_names("""
    abs acos acosh add add_any and asin asinh atan atan2 atanh cbrt ceil clamp
    convert_element_type copy cos cosh digamma div eq erf erf_inv erfc exp exp2 expm1
    floor ge gt integer_pow is_finite le lgamma log log1p logistic lt max min mul name
    ne neg nextafter not or pow reduce_precision rem round rsqrt select_n shift_left
    shift_right_arithmetic shift_right_logical sign sin sinh sqrt square stop_gradient
    sub tan tanh xor
""")
# These primitives only rearrange elements, and are no-ops if the shape is unchanged.
_RESHAPING = _split_names("broadcast_in_dim reshape slice squeeze")
# Primitives that wrap a single inner jaxpr. Their names vary across JAX versions.
_CALLS = _split_names("""
    call checkpoint closed_call custom_jvp_call custom_vjp_call jit pjit remat remat2
""")
_IDENTITIES = _split_names("device_put optimization_barrier sharding_constraint")
_BOOLEAN_REDUCTIONS = _split_names("reduce_and reduce_or")

# Violations, worded for the error message, in which "it" is the optimizer.
MIXES_PARAMETERS = "the update of one parameter depends on other parameters"
DEPENDS_ON_POSITION = "it uses position-dependent values, such as noise"
BRANCHES_ON_ALL_VALUES = "it branches on all values, e.g. to test finiteness"


class AbstractValue(NamedTuple):
    """The facts that the analysis tracks about one array.

    Attributes:
        expr_id: Interned ID of the expression that computes the array. Elementwise
            expressions get the same ID at any shape.
        param_index: Pytree leaf index of the parameter that the array derives from, or
            None if it depends on no parameter.
        is_uniform: Whether all elements are known to be equal, e.g. a broadcast scalar.
        violation: Reason why the computation is not elementwise, or None if it is.
    """

    expr_id: int
    param_index: int | None = None
    is_uniform: bool = False
    violation: str | None = None


class ElementwiseAnalyzer:
    """Interprets jaxprs over `AbstractValue`s.

    Expression IDs are only comparable if they come from the same analyzer.
    """

    def __init__(self) -> None:
        # Looking up an unseen expression assigns it the next free ID.
        self._expr_ids: dict[Hashable, int] = defaultdict(count().__next__)

    def intern(self, *description: Hashable) -> int:
        """Returns the unique ID of a hashable description of an expression."""
        return self._expr_ids[description]

    def interpret(
        self, function: Any, inputs: Sequence[AbstractValue]
    ) -> list[AbstractValue]:
        """Propagates abstract values through a traced function.

        Args:
            function: A `Jaxpr` or `ClosedJaxpr`.
            inputs: One abstract value per flattened input.

        Returns:
            One abstract value per flattened output.

        Example:
            >>> import jax
            >>> function = jax.make_jaxpr(lambda x: (x / 2, x / x.sum()))(np.ones(4))
            >>> analyzer = ElementwiseAnalyzer()
            >>> outputs = analyzer.interpret(
            ...     function, [AbstractValue(analyzer.intern("x"), param_index=0)]
            ... )
            >>> [value.violation for value in outputs]
            [None, 'it takes `reduce_sum` over whole parameters, as norms do']
        """
        constants = map(self._interpret_constant, function.consts)
        env = dict(zip(function.constvars, constants, strict=True))
        env.update(zip(function.invars, inputs, strict=True))

        def look_up(atom: Any) -> AbstractValue:
            is_literal = isinstance(atom, core.Literal)
            return self._interpret_constant(atom.val) if is_literal else env[atom]

        for equation in function.eqns:
            outputs = self._interpret_equation(
                equation, [look_up(atom) for atom in equation.invars]
            )
            env.update(zip(equation.outvars, outputs, strict=True))
        return [look_up(atom) for atom in function.outvars]

    def _interpret_constant(self, value: Any) -> AbstractValue:
        """Returns the abstract value of a constant, identified by dtype and bytes."""
        dtype = getattr(value, "dtype", type(value))
        is_numpy_dtype = isinstance(dtype, np.dtype | type)  # False for PRNG keys.
        contents = np.asarray(value).tobytes() if is_numpy_dtype else str(value)
        return AbstractValue(
            self.intern(str(dtype), contents), is_uniform=np.size(value) == 1
        )

    def _combine(
        self, operation: Hashable, inputs: Sequence[AbstractValue]
    ) -> AbstractValue:
        """Returns the abstract result of applying `operation` elementwise."""
        expr_id = self.intern(operation, *(value.expr_id for value in inputs))
        violations = [value.violation for value in inputs if value.violation]
        param_indices = {
            value.param_index for value in inputs if value.param_index is not None
        }
        violation = None
        if violations:
            violation = violations[0]
        elif len(param_indices) > 1:
            violation = MIXES_PARAMETERS
        # A non-uniform operand that derives from no parameter, such as noise, would
        # line up differently with a shard than with the full array.
        elif param_indices and any(
            value.param_index is None and not value.is_uniform for value in inputs
        ):
            violation = DEPENDS_ON_POSITION
        is_uniform = all(value.is_uniform for value in inputs)
        return AbstractValue(
            expr_id, min(param_indices, default=None), is_uniform, violation
        )

    def _interpret_equation(
        self, equation: core.JaxprEqn, inputs: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Returns the abstract outputs of a single jaxpr equation."""
        name, params = equation.primitive.name, equation.params
        if name == "cond":
            # Treat `cond` like `select`: each output depends on the branch index, which
            # is the first input, and on that output of every branch.
            branches = [
                self.interpret(branch, inputs[1:]) for branch in params["branches"]
            ]
            return [
                self._combine(name, [inputs[0], *outputs])
                for outputs in zip(*branches, strict=True)
            ]
        if name == "scan":
            return self._interpret_scan(equation, inputs)
        if name == "while":
            return self._interpret_while(equation, inputs)
        if name in _CALLS:
            inner = next(params[key] for key in params if key.endswith("jaxpr"))
            return self.interpret(inner, inputs)
        if name in _IDENTITIES or _is_no_op(equation, inputs):
            return inputs
        outputs = []
        is_elementwise = name in _ELEMENTWISE
        for index, var in enumerate(equation.outvars):
            value = self._combine((name, str(sorted(params.items())), index), inputs)
            if value.param_index is None:
                # Any primitive is allowed on parameter-independent values, e.g. in a
                # learning rate schedule. Only uniformity matters for them.
                is_uniform = is_elementwise and value.is_uniform
                value = value._replace(is_uniform=is_uniform or _has_one_element(var))
            elif not is_elementwise:
                value = _mark_reduction(value, name)
            outputs.append(value)
        return outputs

    def _interpret_scan(
        self, equation: core.JaxprEqn, inputs: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Interprets a `scan`, whose inputs are `[*consts, *carry, *xs]`."""
        num_consts, num_carry = count_scan_operands(equation.params)
        xs_start = num_consts + num_carry
        consts, carry = inputs[:num_consts], inputs[num_consts:xs_start]
        xs = list(map(_take_row, inputs[xs_start:], equation.invars[xs_start:]))
        carry, outputs = self._find_fixed_point(
            "scan", equation.params["jaxpr"], consts, carry, xs
        )
        ys = map(_stack_rows, outputs[num_carry:], equation.outvars[num_carry:])
        loop = ("scan", equation.params["length"], equation.params["reverse"])
        return self._identify_results(loop, [*carry, *ys], [*inputs, *outputs])

    def _interpret_while(
        self, equation: core.JaxprEqn, inputs: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Interprets a `while`, whose inputs are `[*cond_consts, *consts, *carry]`."""
        params = equation.params
        consts_start = params["cond_nconsts"]
        carry_start = consts_start + params["body_nconsts"]
        consts, carry = inputs[consts_start:carry_start], inputs[carry_start:]
        carry, outputs = self._find_fixed_point(
            "while", params["body_jaxpr"], consts, carry
        )
        # The trip count, and hence every result, depends on the condition.
        [condition] = self.interpret(
            params["cond_jaxpr"], inputs[:consts_start] + carry
        )
        results = [self._combine("while", [value, condition]) for value in carry]
        return self._identify_results("while", results, [*inputs, *outputs])

    def _find_fixed_point(
        self,
        primitive: str,
        body: Any,
        consts: list[AbstractValue],
        carry: list[AbstractValue],
        xs: Sequence[AbstractValue] = (),
    ) -> tuple[list[AbstractValue], list[AbstractValue]]:
        """Iterates a loop body, and returns the stable carry and the body's outputs.

        This terminates because dependencies only grow and are finite. Expression IDs
        would never converge, so each carry slot has a placeholder instead.
        """
        carry = self._reset_ids(primitive, carry)
        while True:
            outputs = self.interpret(body, [*consts, *carry, *xs])
            pairs = zip(carry, outputs[: len(carry)], strict=True)
            next_carry = self._reset_ids(
                primitive, [self._combine(primitive, pair) for pair in pairs]
            )
            if next_carry == carry:
                return carry, outputs
            carry = next_carry

    def _reset_ids(
        self, primitive: str, carry: list[AbstractValue]
    ) -> list[AbstractValue]:
        return [
            value._replace(expr_id=self.intern(primitive, index))
            for index, value in enumerate(carry)
        ]

    def _identify_results(
        self, loop: Hashable, results: list[AbstractValue], sources: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Gives each result of a loop an ID that identifies the entire loop.

        `sources` are the loop's inputs and its body's outputs, standing for the body.
        """
        loop_id = self.intern(loop, *(value.expr_id for value in sources))
        return [
            value._replace(expr_id=self.intern(loop_id, index, value.expr_id))
            for index, value in enumerate(results)
        ]


def _take_row(value: AbstractValue, var: Any) -> AbstractValue:
    """Returns the abstract value of one row of a scanned input."""
    if value.param_index is not None:
        # Scanning over a parameter lets each row affect the following rows.
        return _mark_reduction(value, "scan")
    row_size = math.prod(var.aval.shape[1:])
    return value._replace(is_uniform=value.is_uniform or row_size == 1)


def _stack_rows(row: AbstractValue, var: Any) -> AbstractValue:
    """Returns the abstract value of a stacked output of a `scan`."""
    # The rows may differ, even if each is uniform.
    stacked = row._replace(is_uniform=row.is_uniform and _has_one_element(var))
    return stacked if row.param_index is None else _mark_reduction(stacked, "scan")


def _mark_reduction(value: AbstractValue, primitive: str) -> AbstractValue:
    """Records that `primitive` mixes elements, keeping any earlier violation."""
    reduction = f"it takes `{primitive}` over whole parameters, as norms do"
    reason = BRANCHES_ON_ALL_VALUES if primitive in _BOOLEAN_REDUCTIONS else reduction
    return value._replace(violation=value.violation or reason)


def _is_no_op(equation: Any, inputs: Sequence[AbstractValue]) -> bool:
    """Whether an equation is the identity or merely reshapes a uniform array."""
    name: str = equation.primitive.name
    if name in _RESHAPING:
        shapes = {var.aval.shape for var in (equation.invars[0], *equation.outvars)}
        return inputs[0].is_uniform or len(shapes) == 1
    return name.startswith("reduce_") and equation.params.get("axes") == ()


def _has_one_element(var: Any) -> bool:
    return bool(math.prod(var.aval.shape) == 1)
