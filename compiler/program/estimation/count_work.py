"""Counts the operations of a jaxpr in the classes that the cost model prices.

The count walks the trace, and adds each operation to a field of `Work`: a product by
its FLOPs, an elementwise operation by its results, and any other by its bytes. A loop's
body counts once for each turn. Named scopes tell what the trace alone does not, such as
how often a stage takes a branch, or that an operation belongs to a fused kernel.
"""

import math
from collections import Counter
from typing import Any

from jax.extend import core

from diamond.compiler.backend.compat import (
    count_scan_operands,
    iter_equations,
    iter_inner_jaxprs,
)
from diamond.compiler.kernels.choice import find_choice
from diamond.compiler.kernels.precision import is_eight_bit
from diamond.compiler.plan import Work
from diamond.compiler.plan.scopes import (
    FINDING_SCALES,
    RARE_SCOPE,
    count_turns,
    parse_branch_fractions,
    parse_innermost_part,
)
from diamond.compiler.plan.work import count_atom_bytes
from diamond.compiler.program.estimation.dataflow import ALIASING
from diamond.compiler.program.estimation.liveness import FUSIBLE
from diamond.compiler.program.estimation.model_flops import count_product_flops
from diamond.compiler.program.estimation.repeats import NO_REPEATS, Repeats

# These only choose where a reader finds each element.
_VIEWS = {"broadcast_in_dim", "iota", "slice", "dynamic_slice", "split", "transpose"}
# `remat` passes what it saves through this, to the same precision, so nothing changes.
_VIEWS |= {"reduce_precision"}
# The loop over blocks passes its weights through this, which compiles to nothing.
_VIEWS |= {"rejoin"}
_FREE = ALIASING | _VIEWS
ATTENTION_LOOPS = {"_attend_tiles", "_attend_tiles_vjp"}
# The counts are keyed by the fields of `Work`, and by this before a pipeline's parts.
_PART = "part "


def count_work(
    jaxpr: core.Jaxpr, *, is_on_cpu: bool = True, repeats: Repeats = NO_REPEATS
) -> Work:
    """Returns the work of a jaxpr without dead code.

    A `while` counts as one iteration, unless its scope says how many to expect. With
    `repeats`, the work is that of the deep model for which the jaxpr stands.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> work = count_work(jax.make_jaxpr(lambda a: a @ a)(jnp.ones((4, 4))).jaxpr)
        >>> work.product_flops, work.product_bytes
        (128.0, 192.0)
    """
    counts = _count_jaxpr(jaxpr, "", is_on_cpu, repeats).items()
    return Work(**{key: float(n) for key, n in counts if not key.startswith(_PART)})


def count_part_flops(jaxpr: core.Jaxpr, *, is_on_cpu: bool = True) -> dict[str, float]:
    """Returns the FLOPs of each part of a pipelined model, as the mean over the stages.

    A part is what a branch of the pipeline's loop computes, such as the forward pass of
    the blocks or the head. An elementwise result counts as one FLOP.
    """
    counts = _count_jaxpr(jaxpr, "", is_on_cpu, NO_REPEATS).items()
    return {key.removeprefix(_PART): n for key, n in counts if key.startswith(_PART)}


def _count_jaxpr(
    jaxpr: core.Jaxpr, scope: str, is_on_cpu: bool, repeats: Repeats
) -> Counter[str]:
    total: Counter[str] = Counter()
    # Equal blocks and layers call the same function, which is counted only once.
    calls: dict[Any, Counter[str]] = {}
    for equation in jaxpr.eqns:
        if equation.primitive.name in _FREE:
            continue
        path = f"{scope}/{equation.source_info.name_stack}"
        kernel = _count_kernel(equation, path)
        if equation.primitive.name == "scatter-add" and _is_in_place(equation, jaxpr):
            # The new rows are read, and as many old ones are read and written.
            num_bytes = 3 * count_atom_bytes(equation.invars[2:])
            kernel = Counter(other_bytes=num_bytes, kernels=1)
        if equation.primitive.name.startswith("reduce_") and FINDING_SCALES in path:
            # XLA computes the operand from values of at most two bytes as it reduces.
            operand: Any = equation.invars[0].aval
            kernel = Counter(product_bytes=2 * operand.size, kernels=1)
        if not kernel and (bodies := list(iter_inner_jaxprs(equation))):
            is_call = (
                equation.primitive.name == "jit" or "prevent_cse" in equation.params
            )
            key = id(bodies[0] if is_call else equation), path
            if key not in calls:
                calls[key] = _count_bodies(equation, bodies, path, is_on_cpu, repeats)
            total.update(_scale(calls[key], repeats.count(equation)))
            continue
        # A pipeline's branches are labelled with how often each stage takes them.
        shares = parse_branch_fractions(path)
        counts = kernel or _count_operation(equation)
        if part := parse_innermost_part(path):
            counts[_PART + part] = counts["product_flops"] + counts["elements"]
        factor = repeats.count(equation) * (sum(shares) / len(shares) if shares else 1)
        total.update(counts if factor == 1 else _scale(counts, factor))
    return total


def _is_in_place(equation: core.JaxprEqn, jaxpr: core.Jaxpr) -> bool:
    """Whether an operation changes an existing array, such as a loop's running sum."""
    return any(equation.invars[0] is each for each in jaxpr.invars)


def _count_bodies(
    equation: core.JaxprEqn,
    bodies: list[core.Jaxpr],
    scope: str,
    is_on_cpu: bool,
    repeats: Repeats,
) -> Counter[str]:
    """Counts a call, a loop or a conditional."""
    name, params = equation.primitive.name, equation.params
    if name.startswith(("scatter", "reduce", "select_and")):  # The body is of scalars.
        return _count_operation(equation)
    if platforms := params.get("branches_platforms"):
        is_taken = [each is None or (is_on_cpu and "cpu" in each) for each in platforms]
        bodies = [bodies[is_taken.index(True)]]
    # A batch of packed documents usually takes one pass.
    if name == "cond" and (_is_in_kernel(scope) or RARE_SCOPE in scope):
        bodies = bodies[:1]
    counts = [_count_jaxpr(body, scope, is_on_cpu, repeats) for body in bodies]
    if name == "cond" and not any(map(_is_pipeline_branch, bodies)):
        return max(counts, key=Counter.total)
    total = sum(counts, Counter())
    if name == "while":
        total = _scale(total, count_turns(equation))
    if name == "scan":
        total = _scale(total, params["length"])
        num_consts, num_carry = count_scan_operands(params)
        sliced = equation.invars[num_consts + num_carry :]
        # What a loop over blocks saves for the backward pass is written to a stack and
        # read from it. `remat = none` saves about three times as much as `products`,
        # whose recomputation XLA fuses, and so can be the slower of the two.
        total["other_bytes"] += count_atom_bytes(
            [*sliced, *equation.outvars[num_carry:]]
        )
    if params.get("name") in ATTENTION_LOOPS:
        total["tile_bytes"] = total.pop("product_bytes", 0) + total.pop(
            "other_bytes", 0
        )
        total["kernels"] = 1
    return total


def _is_in_kernel(scope: str) -> bool:
    choice = find_choice(scope)
    return bool(choice and choice.implementation.count_flops)


def _count_kernel(equation: core.JaxprEqn, scope: str) -> Counter[str]:
    """Counts a fused kernel as its table does, and another operation not at all."""
    choice = find_choice(scope)
    if choice is None or (count_flops := choice.implementation.count_flops) is None:
        return Counter()
    flops = count_flops(choice.case, equation.primitive.name)
    return Counter(product_flops=flops, kernels=1) if flops else Counter()


def _is_pipeline_branch(jaxpr: core.Jaxpr) -> bool:
    scopes = (str(each.source_info.name_stack) for each in iter_equations(jaxpr))
    return any(map(parse_branch_fractions, scopes))


def _count_operation(equation: core.JaxprEqn) -> Counter[str]:
    name = equation.primitive.name
    if name in FUSIBLE:
        result: Any = equation.outvars[0].aval
        return Counter(elements=math.prod(result.shape))
    num_bytes = count_atom_bytes([*equation.invars, *equation.outvars])
    if name == "dynamic_update_slice":  # The rest of the array stays where it is.
        num_bytes = 2 * count_atom_bytes(equation.invars[1:])
    if flops := count_product_flops(equation):
        counts = Counter(product_flops=flops, product_bytes=num_bytes, kernels=1)
        if is_eight_bit(equation.invars[0].aval):
            counts["eight_bit_flops"] = flops
        return counts
    return Counter(other_bytes=num_bytes, kernels=1)


def _scale(counts: Counter[str], factor: Any) -> Counter[str]:
    return Counter({name: count * float(factor) for name, count in counts.items()})
