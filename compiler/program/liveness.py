"""Liveness analysis: the peak memory of a traced step, without its arguments.

This estimates how much memory XLA reserves, from the jaxpr's equations in order:

* an elementwise operation is *fused* into its readers and its result is not stored, if
  all readers are elementwise too. An expensive one (`exp`, a division) is fused into a
  single reader only. One of several large arrays is not fused if a reader depends on
  another reader, since the arrays would have to be kept between the two;
* a value is live from its definition to its last read, and the result of an elementwise
  operation may reuse the memory of an operand that is read there last;
* new state overwrites the old state. If something may still read the old one, it is
  copied first;
* a loop updates its carry in place. A loop, and the largest branch of a `cond`, add the
  bytes that are live inside;
* successive sums over devices are one operation, since XLA merges them.

How it compares with XLA's own count is measured in docs/fidelity.md.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import jax
from jax.extend import core

from diamond.compiler.compat import scan_counts

Pairs = Sequence[tuple[Any, Any]]
"""Outputs with the inputs that they overwrite."""
Size = Callable[[Any], int]
"""Bytes of a variable that count."""


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# These give an array another name or shape, and need no memory.
_RENAMES = _names("""
    reshape squeeze expand_dims bitcast_convert_type name optimization_barrier
    copy stop_gradient
""")
_CHEAP = _names("""
    broadcast_in_dim iota convert_element_type transpose slice rev pad split
    dynamic_slice eq lt le gt ge ne and or not is_finite add sub mul neg max
    min abs sign square integer_pow add_any floor ceil round clamp select_n
    xor shift_right_logical shift_left population_count axis_index
""")
_EXPENSIVE = _names("""
    gather exp exp2 log log1p tanh logistic rsqrt sqrt div sin cos pow erf rem
    expm1 nextafter erf_inv cbrt
""")
_FUSIBLE = _CHEAP | _EXPENSIVE
_SUMS = frozenset(["psum", "psum_invariant"])


@dataclass(eq=False, slots=True)
class _Value:
    """An array.

    Sets of operations are integers with a bit for each: a step has thousands of
    operations, and Python's sets would take seconds.

    Attributes:
        bytes: Its size; 0 for an argument.
        defined_at: Index of the operation that computes it; -1 for an argument.
        readers: Indices of the operations that read it.
        ancestors: The operations that it depends on, as bits.
        stored_ancestors: Those that must be done before a fused reader can compute it,
            as bits: what it depends on through an array in memory.
        is_result: Whether it is a result of the step.
        is_fused: Whether its readers compute it themselves, and it is never stored.
        is_recomputed: Whether its readers compute it themselves, stored or not.
    """

    bytes: int = 0
    defined_at: int = -1
    readers: list[int] = field(default_factory=list)
    ancestors: int = 0
    stored_ancestors: int = 0
    is_result: bool = False
    is_fused: bool = False
    is_recomputed: bool = False


@dataclass(eq=False, slots=True)
class _Operation:
    """An operation of the step: an equation, or several sums that XLA joins.

    Attributes:
        name: Its primitive.
        inputs: The arrays that it reads.
        outputs: The arrays that it computes.
        inner_bytes: Bytes that are live inside a loop or branch.
        carried: The inputs that a loop updates in place.
        last_reads: The operations at which its inputs are really read, as bits: itself
            if its result is stored, else those of the operations that it is fused into.
    """

    name: str
    inputs: list[_Value]
    outputs: list[_Value]
    inner_bytes: int = 0
    carried: list[_Value] = field(default_factory=list)
    last_reads: int = 0


def device_bytes(var: Any) -> int:
    """Returns the bytes of an array in device memory, 0 for others."""
    return 0 if _is_on_host(var) else _bytes(var)


def host_bytes(var: Any) -> int:
    """Returns the bytes of an array in host memory, 0 for others."""
    return _bytes(var) if _is_on_host(var) else 0


def estimate_peak_bytes(
    jaxpr: core.Jaxpr, pairs: Pairs, size: Size = device_bytes
) -> int:
    """Returns how many bytes are in use at once, without arguments and results.

    Args:
        jaxpr: The traced step.
        pairs: Outputs that overwrite inputs: the new state, with the old one.
        size: The bytes of a variable that count.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> a = jnp.ones((8, 8))
        >>> traced = jax.make_jaxpr(lambda a: jnp.tanh(a @ a) @ a)(a)
        >>> estimate_peak_bytes(traced.jaxpr, [])
        256
    """
    env: dict[Any, _Value] = {v: _Value() for v in (*jaxpr.invars, *jaxpr.constvars)}
    inputs = dict(env)
    renamed: set[Any] = set()
    ops = _join_sums(_flatten(jaxpr, env, renamed, size))
    for index, op in enumerate(ops):
        for value in op.inputs:
            value.readers.append(index)
        for value in op.outputs:
            value.defined_at = index
    outs = [v for v in jaxpr.outvars if not isinstance(v, core.Literal)]
    for var in outs:
        env[var].is_result = True
    _find_dependencies(ops)
    _fuse(ops, {env[var] for var in outs if var not in renamed})
    _find_last_reads(ops)
    # New state is written over the old one, which is copied if it is read later.
    copies = [
        (env[out].bytes, _find_last_read(ops, inputs[old]))
        for out, old in pairs
        if not isinstance(out, core.Literal) and _needs_copy(ops, env[out], inputs[old])
    ]
    return _find_peak(ops, copies)


def _is_on_host(var: Any) -> bool:
    return bool(getattr(var.aval, "memory_space", None) == jax.memory.Space.Host)


def _bytes(var: Any) -> int:
    shape = getattr(var.aval, "shape", ())
    return math.prod(shape) * int(getattr(var.aval.dtype, "itemsize", 4))


def _called_jaxpr(equation: Any) -> Any:
    """Returns the jaxpr that an equation calls exactly once, if there is one."""
    if equation.primitive.name in ("scan", "while", "cond"):
        return None
    for name in ("jaxpr", "call_jaxpr", "fun_jaxpr"):
        if name in equation.params:
            inner = equation.params[name]
            return getattr(inner, "jaxpr", inner)
    return None


def _flatten(
    jaxpr: Any, env: dict[Any, _Value], renamed: set[Any], size: Size
) -> list[_Operation]:
    """Lists the operations in order, with those of called functions inlined."""
    ops: list[_Operation] = []
    for equation in jaxpr.eqns:
        is_literal = [isinstance(var, core.Literal) for var in equation.invars]
        inputs = [
            _Value() if literal else env[var]
            for var, literal in zip(equation.invars, is_literal, strict=True)
        ]
        literals = {v for v, literal in zip(inputs, is_literal, strict=True) if literal}
        # XLA inlines calls before it fuses, so their borders keep nothing in memory.
        inner = _called_jaxpr(equation)
        if inner is not None:
            local = {v: _Value() for v in inner.constvars}
            local |= dict(zip(inner.invars, inputs, strict=True))
            ops += _flatten(inner, local, renamed, size)
            for out, var in zip(equation.outvars, inner.outvars, strict=True):
                env[out] = _Value() if isinstance(var, core.Literal) else local[var]
                if not isinstance(var, core.Literal) and var in renamed:
                    renamed.add(out)
        elif equation.primitive.name in _RENAMES:
            env.update(zip(equation.outvars, inputs, strict=False))
            if equation.primitive.name in ("reshape", "expand_dims", "squeeze"):
                renamed.update(equation.outvars)
        else:
            outputs = [_Value(size(var)) for var in equation.outvars]
            env.update(zip(equation.outvars, outputs, strict=True))
            inner_bytes, carried = _peak_in_body(equation, inputs, size)
            arrays = [value for value in inputs if value not in literals]
            ops.append(
                _Operation(
                    equation.primitive.name, arrays, outputs, inner_bytes, carried
                )
            )
    return ops


def _peak_in_body(
    equation: Any, inputs: list[_Value], size: Size
) -> tuple[int, list[_Value]]:
    """Returns the live bytes in a loop or branch, and the inputs it overwrites."""
    params, name = equation.params, equation.primitive.name
    # Only one branch runs, so all of them share their memory.
    if name == "cond":
        return max(
            estimate_peak_bytes(_get_jaxpr(b), [], size) for b in params["branches"]
        ), []
    if name == "scan":
        body, (first, num) = _get_jaxpr(params["jaxpr"]), scan_counts(params)
        # A body takes constants, carry and slices, and returns the carry first.
        pairs = list(zip(body.outvars[:num], body.invars[first:], strict=False))
        return estimate_peak_bytes(body, pairs, size), inputs[first : first + num]
    if name == "while":
        body, first = _get_jaxpr(params["body_jaxpr"]), params["body_nconsts"]
        pairs = list(zip(body.outvars, body.invars[first:], strict=True))
        return estimate_peak_bytes(body, pairs, size), inputs[
            params["cond_nconsts"] + first :
        ]
    return 0, []


def _get_jaxpr(jaxpr: Any) -> Any:
    return getattr(jaxpr, "jaxpr", jaxpr)


def _join_sums(ops: list[_Operation]) -> list[_Operation]:
    joined: list[_Operation] = []
    for op in ops:
        before = joined[-1] if joined else None
        if (
            before is not None
            and op.name in _SUMS
            and before.name == op.name
            # A sum of a sum has to wait for it.
            and not set(op.inputs) & set(before.outputs)
        ):
            before.inputs += op.inputs
            before.outputs += op.outputs
        else:
            joined.append(op)
    return joined


def _find_dependencies(ops: list[_Operation]) -> None:
    """Sets `ancestors` and `stored_ancestors` of each value."""
    for index, op in enumerate(ops):
        ancestors = stored_ancestors = 0
        for value in op.inputs:
            ancestors |= value.ancestors
            stored_ancestors |= value.stored_ancestors
        for value in op.outputs:
            # A first guess, since `_fuse` needs these sets to decide.
            is_stored = op.name not in _FUSIBLE or (
                op.name in _EXPENSIVE and len(value.readers) > 1
            )
            value.ancestors = ancestors | 1 << index
            value.stored_ancestors = ancestors if is_stored else stored_ancestors


def _fuse(ops: list[_Operation], direct: set[_Value]) -> None:
    """Sets `is_fused` and `is_recomputed`; `direct` are results without a reshape."""
    for op in ops:
        for value in op.outputs if op.name in _FUSIBLE else ():
            is_wide = _is_wide(op, value)
            value.is_recomputed = _can_fuse(ops, op, value, is_wide)
            # A result is stored even if its readers compute it again.
            value.is_fused = value.is_recomputed and not value.is_result
            value.is_recomputed &= not (is_wide and value in direct)


def _is_wide(op: _Operation, value: _Value) -> bool:
    """Whether a value is computed from several arrays of about its own size."""
    large = sum(2 * operand.bytes >= value.bytes for operand in op.inputs)
    has_argument = any(operand.defined_at < 0 for operand in op.inputs)
    return large > 1 or (has_argument and len(op.inputs) > 1)


def _can_fuse(
    ops: list[_Operation], op: _Operation, value: _Value, is_wide: bool
) -> bool:
    """Whether all readers of a value can compute it themselves."""
    readers = [ops[index] for index in value.readers]
    # A matrix product reads its operands in either order of dims.
    is_transpose = op.name == "transpose"
    if not all(
        r.name in _FUSIBLE or (is_transpose and r.name == "dot_general")
        for r in readers
    ):
        return False
    if len(readers) + value.is_result < 2:
        return True  # nothing is computed twice
    # A fused value needs its operands until its last reader is done. If a reader has to
    # wait for another one, that is too long for large operands, and XLA stores the
    # value.
    waits_for_other = any(
        v.stored_ancestors >> value.defined_at & 1 for r in readers for v in r.inputs
    )
    return op.name not in _EXPENSIVE and not (is_wide and waits_for_other)


def _find_last_reads(ops: list[_Operation]) -> None:
    """Sets `last_reads` of each operation, from the last one backwards."""
    for index, op in reversed(list(enumerate(ops))):
        for value in op.outputs:
            if not value.is_fused:
                op.last_reads |= 1 << index
            for reader in (
                value.readers if value.is_fused or value.is_recomputed else ()
            ):
                if value.is_fused or ops[reader].name in _FUSIBLE:
                    op.last_reads |= ops[reader].last_reads


def _find_reads(ops: list[_Operation], value: _Value) -> int:
    reads = 0
    for reader in value.readers:
        reads |= ops[reader].last_reads
    return reads


def _find_last_read(ops: list[_Operation], value: _Value) -> int:
    # The highest bit is the last reader; a value without one is freed at once.
    return max(value.defined_at, _find_reads(ops, value).bit_length() - 1)


def _needs_copy(ops: list[_Operation], new: _Value, old: _Value) -> bool:
    """Whether an operation may read the old value after the new one is written."""
    # XLA may reorder: only what the new value depends on is sure to run before it.
    return new.defined_at >= 0 and bool(_find_reads(ops, old) & ~new.ancestors)


def _find_peak(ops: list[_Operation], copies: list[tuple[int, int]]) -> int:
    ends: defaultdict[int, int] = defaultdict(int)
    # Copies of the old state count from the start of the step.
    live = sum(size for size, _ in copies)
    for size, last in copies:
        ends[last] += size
    peak = live
    for index, op in enumerate(ops):
        for value in op.outputs:
            # Results are not temporary memory: the caller counts them.
            if not (value.is_fused or value.is_result):
                live += value.bytes
                ends[_find_last_read(ops, value)] += value.bytes
        # A result may overwrite an operand that is read here for the last time. All
        # other operands are in memory until the operation is done.
        reused = _count_reused(ops, index)
        live -= reused
        peak = max(peak, live + op.inner_bytes)
        live += reused - ends[index]
    return peak


def _count_reused(ops: list[_Operation], index: int) -> int:
    """Returns the bytes of operands that an operation overwrites with its result."""
    op = ops[index]
    last_read = [
        value
        for value in dict.fromkeys(op.inputs)
        if value.defined_at >= 0
        and not (value.is_fused or value.is_result)
        and _find_last_read(ops, value) == index
    ]
    if op.carried:
        return sum(value.bytes for value in last_read if value in op.carried)
    new = op.outputs[0]
    if op.name not in _FUSIBLE or new.is_fused or new.is_result:
        return 0
    return new.bytes if any(value.bytes == new.bytes for value in last_read) else 0
