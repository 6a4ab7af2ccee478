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

from diamond.compiler.compat import count_scan_operands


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
        leaf: Pytree leaf index of the parameter that the array derives from, or None if
            it depends on no parameter.
        is_uniform: Whether all elements are known to be equal, e.g. a broadcast scalar.
        violation: Reason why the computation is not elementwise, or None if it is.
    """

    expr_id: int
    leaf: int | None = None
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
            ...     function, [AbstractValue(analyzer.intern("x"), leaf=0)]
            ... )
            >>> [value.violation for value in outputs]
            [None, 'it takes `reduce_sum` over whole parameters, as norms do']
        """
        jaxpr = getattr(function, "jaxpr", function)
        constants = map(self._abstract_constant, getattr(function, "consts", ()))
        env = dict(zip(jaxpr.constvars, constants, strict=True))
        env.update(zip(jaxpr.invars, inputs, strict=True))

        def look_up(atom: Any) -> AbstractValue:
            is_literal = isinstance(atom, core.Literal)
            return self._abstract_constant(atom.val) if is_literal else env[atom]

        for equation in jaxpr.eqns:
            outputs = self._interpret_equation(
                equation, [look_up(atom) for atom in equation.invars]
            )
            env.update(zip(equation.outvars, outputs, strict=True))
        return [look_up(atom) for atom in jaxpr.outvars]

    def _abstract_constant(self, value: Any) -> AbstractValue:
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
        leaves = {value.leaf for value in inputs if value.leaf is not None}
        violation = None
        if violations:
            violation = violations[0]
        elif len(leaves) > 1:
            violation = MIXES_PARAMETERS
        # A non-uniform operand that derives from no parameter, such as noise, would
        # line up differently with a shard than with the full array.
        elif leaves and any(v.leaf is None and not v.is_uniform for v in inputs):
            violation = DEPENDS_ON_POSITION
        is_uniform = all(value.is_uniform for value in inputs)
        return AbstractValue(expr_id, min(leaves, default=None), is_uniform, violation)

    def _interpret_equation(
        self, equation: Any, inputs: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Returns the abstract outputs of a single jaxpr equation."""
        name, params = equation.primitive.name, equation.params
        if name == "cond":
            # Treat `cond` like `select`: each output depends on the branch index, which
            # is the first input, and on that output of every branch.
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
        if name in _IDENTITIES or _is_no_op(equation, inputs):
            return inputs
        outputs = []
        is_elementwise = name in _ELEMENTWISE
        for index, var in enumerate(equation.outvars):
            value = self._combine((name, str(sorted(params.items())), index), inputs)
            if value.leaf is None:
                # Any primitive is allowed on parameter-independent values, e.g. in a
                # learning rate schedule. Only uniformity matters for them.
                is_uniform = is_elementwise and value.is_uniform
                value = value._replace(is_uniform=is_uniform or _has_one_element(var))
            elif not is_elementwise:
                value = _mark_reduction(value, name)
            outputs.append(value)
        return outputs

    def _interpret_loop(
        self, equation: Any, inputs: list[AbstractValue]
    ) -> list[AbstractValue]:
        """Returns the abstract outputs of a `scan` or `while` equation.

        The inputs are laid out as `[*cond_consts, *body_consts, *carry, *xs]`. Only
        `while` has `cond_consts`, and only `scan` has `xs`.
        """
        name, params = equation.primitive.name, equation.params
        if name == "scan":
            num_cond_consts = 0
            body = params["jaxpr"]
            num_consts, num_carry = count_scan_operands(params)
        else:
            num_cond_consts, body = params["cond_nconsts"], params["body_jaxpr"]
            num_consts = params["body_nconsts"]
            num_carry = len(inputs) - num_cond_consts - num_consts
        carry_start = num_cond_consts + num_consts
        constants = inputs[num_cond_consts:carry_start]
        xs = []
        xs_start = carry_start + num_carry
        for value, var in zip(
            inputs[xs_start:], equation.invars[xs_start:], strict=True
        ):
            if value.leaf is None:
                is_uniform = value.is_uniform or math.prod(var.aval.shape[1:]) == 1
                xs.append(value._replace(is_uniform=is_uniform))
            else:
                # Scanning over a parameter lets each row affect the following rows.
                xs.append(_mark_reduction(value, name))

        # Iterate the body to a fixed point of all fields but `expr_id`. This terminates
        # because dependencies only grow and are finite. Expression IDs would never
        # converge, so each pass replaces them with a placeholder per carry slot.
        carry = inputs[carry_start:xs_start]
        while True:
            carry_in = [
                value._replace(expr_id=self.intern(name, index))
                for index, value in enumerate(carry)
            ]
            outputs = self.interpret(body, [*constants, *carry_in, *xs])
            pairs = zip(carry_in, outputs[:num_carry], strict=True)
            carry = [self._combine(name, pair) for pair in pairs]
            if _erase_ids(carry) == _erase_ids(carry_in):
                break
        if name == "while":
            # The trip count, and hence every result, depends on the condition.
            condition = self.interpret(
                params["cond_jaxpr"], [*inputs[:num_cond_consts], *carry_in]
            )
            carry = [self._combine(name, [value, *condition]) for value in carry]
        ys = [
            value if value.leaf is None else _mark_reduction(value, name)
            for value in outputs[num_carry:]
        ]

        # A result's ID must identify the entire loop: its inputs and its body, which is
        # represented by the IDs of the body's outputs.
        loop = params.get("length"), params.get("reverse")
        expr_ids = [value.expr_id for value in (*inputs, *outputs)]
        results = []
        for index, (value, var) in enumerate(
            zip([*carry, *ys], equation.outvars, strict=True)
        ):
            # The rows of a stacked output may differ, even if each is uniform.
            is_uniform = index < num_carry or _has_one_element(var)
            results.append(
                value._replace(
                    expr_id=self.intern(name, loop, index, value.expr_id, *expr_ids),
                    is_uniform=value.is_uniform and is_uniform,
                )
            )
        return results


def _erase_ids(values: Sequence[AbstractValue]) -> list[AbstractValue]:
    """Zeroes `expr_id`, so that values can be compared by their other fields."""
    return [value._replace(expr_id=0) for value in values]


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
