"""Estimates the peak temporary memory of a jaxpr without compiling it.

`Program.explain` reports this estimate as activation memory. The analysis walks the
operations in jaxpr order and approximates XLA's buffer assignment:

* An array is live from its definition to its last read.
* An elementwise result is fused, and takes no memory, if all its readers are
  elementwise. See `_can_fuse` for the exceptions, and `gpu_fusion.py` for a GPU.
* An elementwise result may overwrite an operand that is not read again.
* An output overwrites its donated input, which is copied first if it is still needed.
* A loop updates its carry in place, as a GPU's scatter does its operand.
* A loop body, or the largest branch of a `cond`, adds its internal peak. So does the
  algorithm that a CPU chooses for a convolution.

Sets of operations are integer bitsets, with bit i for operation i.
`docs/explanation/measurements.md` compares the estimates with XLA's numbers.
"""

import itertools
from collections import defaultdict
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import jax
from jax.extend import core

from diamond.compiler.backend.compat import count_scan_operands
from diamond.compiler.kernels.cpu.convolutions import convolve
from diamond.compiler.plan.work import count_atom_bytes
from diamond.compiler.program.estimation.dataflow import (
    ArrayNode,
    OpNode,
    SizeFn,
    build_graph,
)
from diamond.compiler.program.estimation.gpu_fusion import (
    estimate_gaps,
    find_early_sums,
    mark_fused_on_gpu,
    suits_gpu_rules,
)
from diamond.compiler.program.estimation.repeats import (
    NO_REPEATS,
    IrregularError,
    Repeats,
)
from diamond.compiler.step.model_variables import is_float


def _parse_names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# Fusible primitives. XLA duplicates a cheap one into each reader, but fuses an
# expensive one only if it has a single reader.
_CHEAP = _parse_names("""
    broadcast_in_dim iota convert_element_type transpose slice rev pad split
    dynamic_slice eq lt le gt ge ne and or not is_finite add sub mul neg max
    min abs sign square integer_pow add_any floor ceil round clamp select_n
    xor shift_right_logical shift_left population_count axis_index
""")
_EXPENSIVE = _parse_names("""
    gather exp exp2 log log1p tanh logistic rsqrt sqrt div sin cos pow erf rem
    expm1 nextafter erf_inv cbrt look_up
""")
FUSIBLE = _CHEAP | _EXPENSIVE
_FUSIBLE_ON_GPU = FUSIBLE | {"concatenate", "reduce_precision"}
_WITH_BODY = {"cond", "scan", "while", "conv_general_dilated"}
# Scalars take next to no memory, and one operation may read those of all blocks.
_SCALAR_BYTES = 8
# The first and the last operation during which so many bytes are live.
_Span = tuple[int, int, int]


def count_device_bytes(var: Any) -> int:
    """Returns the size of a jaxpr variable in bytes, or 0 if it is in host memory."""
    return 0 if _is_on_host(var) else count_atom_bytes([var])


def count_host_bytes(var: Any) -> int:
    """Returns the size of a jaxpr variable in bytes, or 0 if it is in device memory."""
    return count_atom_bytes([var]) if _is_on_host(var) else 0


def estimate_peak_bytes(
    jaxpr: core.Jaxpr,
    aliases: Sequence[tuple[Any, Any]],
    count_bytes: SizeFn = count_device_bytes,
    *,
    is_on_cpu: bool = False,
    repeats: Repeats = NO_REPEATS,
) -> int:
    """Returns the peak bytes of live temporaries, excluding arguments and results.

    Args:
        jaxpr: The computation to analyze.
        aliases: `(outvar, invar)` pairs in which the output overwrites a donated input.
        count_bytes: `count_device_bytes` or `count_host_bytes`.
        is_on_cpu: Whether the computation is a step that is lowered for a CPU.
        repeats: If given, the peak is that of the deep model for which `jaxpr` stands.

    Raises:
        IrregularError: If `jaxpr` does not show that peak.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> a = jnp.ones((8, 8))
        >>> traced = jax.make_jaxpr(lambda a: jnp.tanh(a @ a) @ a)(a)
        >>> estimate_peak_bytes(traced.jaxpr, [])
        256
    """
    is_on_gpu = suits_gpu_rules(jaxpr)
    has_gaps = is_on_gpu and count_bytes is count_device_bytes
    return _find_peak(
        jaxpr,
        aliases,
        count_bytes,
        is_on_cpu=is_on_cpu,
        is_on_gpu=is_on_gpu,
        has_gaps=has_gaps,
        repeats=repeats,
    )


def _find_peak(
    jaxpr: core.Jaxpr,
    aliases: Sequence[tuple[Any, Any]],
    count_bytes: SizeFn,
    *,
    is_on_cpu: bool,
    is_on_gpu: bool,
    has_gaps: bool = False,
    repeats: Repeats = NO_REPEATS,
) -> int:
    """Returns the peak of a program, or of a body, which has no gaps of its own."""
    ops, env, direct_results = build_graph(jaxpr, cache(count_bytes), repeats)
    _mark_ancestors(ops)
    if is_on_gpu:
        mark_fused_on_gpu(ops, _FUSIBLE_ON_GPU)
    else:
        _mark_fused(ops, direct_results)
    _mark_constant_stacks(ops)
    _mark_run_times(ops, find_early_sums(ops) if is_on_gpu else {})

    # Defensive copies of donated inputs are live from the start.
    bytes_freed_at: defaultdict[int, int] = defaultdict(int)
    for new, old in aliases:
        if not isinstance(new, core.Literal) and _needs_copy(ops, env[new], env[old]):
            bytes_freed_at[_find_last_read(ops, env[old])] += env[new].num_bytes
    peak_bytes = live_bytes = sum(bytes_freed_at.values())

    bytes_made_at = [0] * len(ops)
    spans = [
        (index, _find_last_read(ops, array), array.num_bytes)
        for index, op in enumerate(ops)
        for array in filter(_is_temporary, op.outputs)
    ]
    copied = _list_copied_spans(ops, spans, repeats.copies)
    for first, last, num_bytes in spans + copied:
        bytes_made_at[first] += num_bytes
        bytes_freed_at[last] += num_bytes

    # Blocks of one kind share their equations, whose bodies are analyzed only once.
    bodies: dict[Any, int] = {}
    for index, op in enumerate(ops):
        live_bytes += bytes_made_at[index]
        body_bytes = 0
        if op.name in _WITH_BODY:
            if (key := (id(op.params), op.shapes)) not in bodies:
                bodies[key] = _analyze_body(op, count_bytes, is_on_cpu, is_on_gpu)
            body_bytes = bodies[key]
        # Operands and outputs coexist during an operation, unless they share a buffer.
        if live_bytes + body_bytes > peak_bytes:
            is_scatter = is_on_gpu and op.name.startswith("scatter")
            updated = op.operands[:1] if is_scatter else _list_carry(op)
            reused_bytes = _count_reused_bytes(ops, index, updated)
            peak_bytes = max(peak_bytes, live_bytes - reused_bytes + body_bytes)
        live_bytes -= bytes_freed_at[index]
    if has_gaps:
        largest_bytes = max((num_bytes for *_, num_bytes in spans), default=0)
        return peak_bytes + estimate_gaps(peak_bytes, largest_bytes)
    return peak_bytes


def _list_copied_spans(
    ops: list[OpNode], spans: list[_Span], copies: int
) -> list[_Span]:
    """Returns the memory that the further copies of the repeated blocks hold.

    The repeated operations come in runs, such as a forward pass or a phase of the
    optimizer. Each copy of a run changes the live bytes by the same amount. So the last
    copy needs the most if a run keeps more than it frees, and otherwise the first.
    A span with negative bytes stands for what the copies have freed.
    """
    if copies == 1:
        return []
    changes = [0] * len(ops)
    for first, last, num_bytes in spans:
        if num_bytes > _SCALAR_BYTES:
            changes[first] += num_bytes
            changes[last] -= num_bytes
    owned = (index for index, op in enumerate(ops) if op.is_repeated is not None)
    copied = []
    for is_repeated, run in itertools.groupby(owned, lambda at: ops[at].is_repeated):
        indices = [*run]
        first, last = indices[0], indices[-1]
        change = (copies - 1) * sum(changes[first : last + 1])
        if is_repeated and change:
            copied.append((first if change > 0 else last + 1, len(ops), change))
    # What the copies keep, they must also free. Otherwise they differ from each other,
    # or another part of the model handles their arrays.
    if left_bytes := sum(change for *_, change in copied):
        raise IrregularError(f"the copies of a block leave {left_bytes} bytes behind")
    return [span for span in copied if span[0] < len(ops)]


def _is_temporary(array: ArrayNode) -> bool:
    """Whether an array is materialized and is neither an argument nor a result."""
    return not (array.is_argument or array.is_fused or array.is_result)


def _is_on_host(var: Any) -> bool:
    return bool(var.aval.memory_space == jax.memory.Space.Host)


def _analyze_body(
    op: OpNode, count_bytes: SizeFn, is_on_cpu: bool, is_on_gpu: bool
) -> int:
    """Returns the peak bytes inside a control-flow operation."""
    estimate = partial(
        _find_peak,
        count_bytes=count_bytes,
        is_on_cpu=is_on_cpu,
        is_on_gpu=is_on_gpu,
    )
    if op.name == "conv_general_dilated" and is_on_cpu:
        operands = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in op.shapes]
        if not all(x.size and x.ndim > 2 and is_float(x) for x in operands):
            return 0
        chosen = partial(convolve, num_cores=1, is_local=True, **op.params)
        return estimate_peak_bytes(jax.make_jaxpr(chosen)(*operands).jaxpr, [])
    if op.name == "cond":
        # Only one branch runs, so the branches share their memory.
        branches = op.params["branches"]
        return max(estimate(branch, []) for branch in branches)
    if op.name == "scan":
        body = op.params["jaxpr"]
        num_consts, _ = count_scan_operands(op.params)
    elif op.name == "while":
        body = op.params["body_jaxpr"]
        num_consts = op.params["body_nconsts"]
    else:
        return 0
    if op.is_member_loop:
        # A replica's old arrays are read before its new ones are written.
        return estimate(body, [])
    # A loop body maps (*consts, *carry, *xs) to (*carry, *ys).
    carry = body.outvars[: len(_list_carry(op))]
    aliases = zip(carry, body.invars[num_consts:], strict=False)
    return estimate(body, list(aliases))


def _list_carry(op: OpNode) -> list[ArrayNode | None]:
    """Returns the operands that a loop updates, or none for another operation."""
    if op.name == "scan":
        num_consts, num_carry = count_scan_operands(op.params)
        return op.operands[num_consts : num_consts + num_carry]
    if op.name == "while":
        return op.operands[op.params["cond_nconsts"] + op.params["body_nconsts"] :]
    return []


def _mark_ancestors(ops: list[OpNode]) -> None:
    """Sets `ancestors` and `stored_ancestors` of each array."""
    for index, op in enumerate(ops):
        ancestors = stored_ancestors = 0
        for array in op.inputs:
            ancestors |= array.ancestors
            stored_ancestors |= array.stored_ancestors
        for array in op.outputs:
            # This is an approximation, since `_mark_fused` needs these sets first.
            is_reused = op.name in _EXPENSIVE and len(array.readers) > 1
            is_stored = is_reused or op.name not in FUSIBLE
            array.ancestors = ancestors | (1 << index)
            array.stored_ancestors = ancestors if is_stored else stored_ancestors


def _mark_fused(ops: list[OpNode], direct_results: set[ArrayNode]) -> None:
    """Sets `is_fused` and `is_recomputed` on the outputs of fusible operations."""
    for op in ops:
        for array in op.outputs:
            if not _can_fuse(ops, op, array):
                continue
            # A result is stored even if its readers compute it again.
            array.is_fused = not array.is_result
            is_loaded = array in direct_results and _has_large_operands(op, array)
            array.is_recomputed = not is_loaded


def _has_large_operands(op: OpNode, array: ArrayNode) -> bool:
    """Whether `array` is computed from several arrays of at least half its size."""
    large_operands = [x for x in op.inputs if 2 * x.num_bytes >= array.num_bytes]
    # Arguments are recorded with size 0, so assume that they are large.
    has_argument = any(operand.is_argument for operand in op.inputs)
    return len(large_operands) > 1 or (has_argument and len(op.inputs) > 1)


def _can_fuse(ops: list[OpNode], op: OpNode, array: ArrayNode) -> bool:
    """Whether every reader of `array` can compute it inline instead of loading it."""
    if op.name not in FUSIBLE:
        return False
    readers = [ops[index] for index in array.readers]
    for reader in readers:
        # A matrix product absorbs a transpose into its dimension numbers.
        absorbs_transpose = op.name == "transpose" and reader.name == "dot_general"
        if reader.name not in FUSIBLE and not absorbs_transpose:
            return False
    num_uses = len(readers) + 1 if array.is_result else len(readers)
    if num_uses <= 1:
        return True  # With a single use, fusion duplicates no work.
    if op.name in _EXPENSIVE:
        return False
    # Fusion keeps the operands alive until the last reader runs. If they are large and
    # one reader depends on another, XLA materializes the array instead.
    op_bit = 1 << array.defined_at
    reader_inputs = [operand for reader in readers for operand in reader.inputs]
    has_late_reader = any(x.stored_ancestors & op_bit for x in reader_inputs)
    return not (has_late_reader and _has_large_operands(op, array))


def _mark_constant_stacks(ops: list[OpNode]) -> None:
    """Fuses the constant stacks of which loops read only rows, which are constants."""
    for op in ops:
        if op.name == "broadcast_in_dim" and not op.shapes[0].shape:
            [array] = op.outputs
            if all(_scans_rows(ops[index], array) for index in array.readers):
                array.is_fused = not array.is_result


def _scans_rows(op: OpNode, array: ArrayNode) -> bool:
    """Whether `op` is a loop that reads one row of `array` in each iteration."""
    if op.name != "scan":
        return False
    return array not in op.operands[: sum(count_scan_operands(op.params))]


def _mark_run_times(ops: list[OpNode], early: dict[int, int]) -> None:
    """Sets `runs_during`, in reverse order to propagate it along fusion chains.

    `early` maps the index of an operation to an earlier one at which it runs.
    """
    for index, op in reversed(list(enumerate(ops))):
        if index in early:
            op.runs_during = 1 << early[index]
            continue
        for array in op.outputs:
            if not array.is_fused:
                op.runs_during |= 1 << index
            for reader in array.readers:
                recomputes = array.is_recomputed and ops[reader].name in FUSIBLE
                if array.is_fused or recomputes:
                    op.runs_during |= ops[reader].runs_during


def _find_reads(ops: list[OpNode], array: ArrayNode) -> int:
    """Returns the bitset of operations that load `array`, accounting for fusion."""
    reads = 0
    for reader in array.readers:
        reads |= ops[reader].runs_during
    return reads


def _find_last_read(ops: list[OpNode], array: ArrayNode) -> int:
    """Returns the index of the operation after which `array` can be freed."""
    # The highest bit is the last reader. An unread array is freed at once.
    return max(array.defined_at, _find_reads(ops, array).bit_length() - 1)


def _needs_copy(ops: list[OpNode], new: ArrayNode, old: ArrayNode) -> bool:
    """Whether an operation may read the old array after the new one is written."""
    # XLA may reorder operations. Only ancestors of `new` are certain to precede it.
    return not new.is_argument and bool(_find_reads(ops, old) & ~new.ancestors)


def _count_reused_bytes(
    ops: list[OpNode], index: int, updated: list[ArrayNode | None]
) -> int:
    """Returns the bytes of operands that operation `index` overwrites in place."""
    op = ops[index]
    temporaries = filter(_is_temporary, op.inputs)
    expiring = {array for array in temporaries if _find_last_read(ops, array) == index}
    if updated:
        return sum(array.num_bytes for array in expiring if array in updated)
    if op.name not in FUSIBLE or not _is_temporary(op.outputs[0]):
        return 0
    num_bytes = op.outputs[0].num_bytes
    return num_bytes if any(array.num_bytes == num_bytes for array in expiring) else 0
