"""Merges the equal operations that a function has for the rows of its stacks.

A training step treats every parameter by itself, so a deep model repeats the optimizer
for each block, and XLA's time grows with that repetition. `vectorize_rows` traces a
function that unstacks some arrays and stacks others. If the operands of a `stack` come
from equal operations, it replaces these by one operation on the stacks of their
operands, and goes on with those. It ends at an `unstack`, or at operations that differ,
whose results it does stack. The function's code thus need not know of any stacks, and
whatever it does to single rows, as a mask of weight decay may, stays right.

Every value comes from the same arithmetic as before, and every sum and message keeps
its order. Only the compiler's choice of fused multiply-adds may change.

Reference: S. Larsen and S. Amarasinghe, "Exploiting superword level parallelism with
multimedia instruction sets", PLDI 2000.
"""

import graphlib
import itertools
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.backend.compat.jaxprs import (
    count_scan_operands,
    run_jaxpr,
)
from diamond.compiler.kernels.cpu.vectorize import operations
from diamond.compiler.kernels.cpu.vectorize.graph import (
    BARRIER,
    MERGEABLE,
    PRODUCTS,
    Graph,
    Node,
    Value,
    derive,
    enter_scope,
    redefine,
)
from diamond.compiler.kernels.cpu.vectorize.operations import Slot

# Merging follows a chain of operations by recursion, for which Python's stack must do.
_MAX_DEPTH = 128


def vectorize_rows(function: Callable[..., Any], num_rows: int) -> Callable[..., Any]:
    """Returns a function with the same results, for stacks of `num_rows` rows.

    It must not be differentiated, since it drops custom derivatives.

    Example:
        >>> def double(x):
        ...     return jax.lax.stack([2 * row for row in jax.lax.unstack(x)])
        >>> traced = jax.make_jaxpr(vectorize_rows(double, 3))(jnp.ones((3, 2)))
        >>> str(traced).count("mul")
        1
    """

    def run(*arguments: Any) -> Any:
        traced, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        arrays = [*traced.consts, *jax.tree.leaves(arguments)]
        graph = Graph(traced.jaxpr, arrays)
        _Merger(num_rows).merge(graph.nodes)
        try:
            results = graph.run()
        except graphlib.CycleError:  # One row of a stack is computed from another.
            results = run_jaxpr(traced.jaxpr, arrays)
        # A constant result is a Python scalar in a jaxpr.
        return jax.tree.unflatten(jax.tree.structure(shapes), map(jnp.asarray, results))

    return run


class _Merger:
    """Changes the operations of one graph in place."""

    def __init__(self, num_rows: int) -> None:
        self._num_rows = num_rows
        # The rows, by their index, of each stack whose users have yet to be compared.
        self._unexplored: dict[Value, dict[int, Value]] = defaultdict(dict)
        # The stacks that each loop is to carry, before and after it.
        self._carried: dict[Node, dict[Slot, tuple[Value, Value]]] = defaultdict(dict)
        # XLA compiles equal kernels once, and constant offsets would make them differ.
        hide = partial(jax.lax.optimization_barrier, [*map(np.int32, range(num_rows))])
        self._indices = derive(hide, [], (), np.int32)

    def merge(self, nodes: Sequence[Node]) -> None:
        """Merges the operations that lead to a stack, and those that follow one."""
        for node in nodes:
            if self._has_rows(node, "unstack", node.outputs):
                self._unstack(node.inputs[0], node.outputs)
            elif (index := _find_gathered_row(node)) is not None:
                stack, row = node.inputs[0], node.outputs[0]
                row.stack, row.row, row.is_reshaped = stack, index, len(row.shape) > 1
                self._unexplored[stack][index] = row
        # The last stacks are the results, whose order of rows should prevail.
        for node in reversed(nodes):
            if self._has_rows(node, "stack", node.inputs):
                redefine(node.outputs[0], lambda x: x, [self._stack(node.inputs)])
        while self._unexplored:
            _, rows = self._unexplored.popitem()
            if rows.keys() != set(range(self._num_rows)):
                continue
            for users in zip(*(rows[at].users for at in sorted(rows)), strict=False):
                if _are_alike(users) and not _may_be_chained(users):
                    self._merge_equal(users)
        for node in reversed(nodes):
            if node.name == "concatenate":
                self._concatenate_stacks(node)
            elif node.name == "scan":
                self._loop_over_stacks(node)

    def _has_rows(self, node: Node, name: str, rows: Sequence[Value]) -> bool:
        is_whole = node.name == name and len(rows) == self._num_rows
        return is_whole and node.params["axis"] == 0

    def _stack(self, rows: Sequence[Value], depth: int = 0) -> Value:
        """Returns the stack of these values, with as few operations as it can.

        `depth` counts the operations that are being merged between them and a result.
        """
        first, nodes = rows[0], [x.node for x in rows if x.node]
        make = partial(derive, shape=(len(rows), *first.shape), dtype=first.dtype)
        if len(set(rows)) == 1:
            return make(partial(jax.lax.broadcast, sizes=[len(rows)]), [first])
        if first.stack and all(x.stack is first.stack for x in rows):
            indices = np.array([x.row for x in rows])
            if np.array_equal(indices, range(first.stack.shape[0])):
                return first.stack
            return make(lambda x: x[indices], [first.stack])
        if len(nodes) == len(set(rows)) == len(rows) and depth < _MAX_DEPTH:
            source = nodes[0].name if len(set(nodes)) == 1 else None
            if source == BARRIER:
                return self._pass_barrier(nodes[0], rows)
            if source == "scan":
                slot = tuple(map(nodes[0].outputs.index, rows))
                if max(slot) < count_scan_operands(nodes[0].params)[1]:
                    return self._carry_stack(nodes[0], slot)
            if _are_alike(nodes) and len(nodes[0].outputs) == 1:
                return self._merge_equal(nodes, depth + 1)[0]
            if _are_slices(nodes):
                [whole] = nodes[0].inputs
                starts = np.array([node.params["start_indices"] for node in nodes])
                gather = partial(operations.gather_parts, starts, first.shape)
                for row in rows:
                    row.is_reshaped = bool(whole.node and whole.node.name == "reshape")
                return self._unstack(make(gather, [whole]), rows)
        return make(lambda *arrays: jax.lax.stack(arrays), rows)

    def _unstack(self, stack: Value, rows: Sequence[Value]) -> Value:
        """Has these values be read from a stack where they are needed. Returns it."""
        for index, row in enumerate(rows):
            row.stack, row.row = stack, index
            redefine(row, partial(operations.take_row, index), [stack, self._indices])
        self._unexplored[stack] = dict(enumerate(rows))
        return stack

    def _merge_equal(self, nodes: Sequence[Node], depth: int = 0) -> list[Value]:
        """Replaces equal operations by one on stacks, and returns its results."""
        first, count = nodes[0], len(nodes)
        inputs: list[Value] = []
        axes: list[int | None] = []
        # XLA chooses the order of a sum by its operand's shape, so that has to stay.
        is_loop = first.name == "reduce_sum"
        for rows in zip(*(node.inputs for node in nodes), strict=True):
            is_shared = len(set(rows)) == 1 and not is_loop
            x = rows[0] if is_shared else self._stack(rows, depth)
            if rows[0].is_reshaped and first.name in PRODUCTS and not is_shared:
                x = derive(operations.read_as_reshaped, [x], x.shape, x.dtype)
            inputs.append(x)
            axes.append(None if is_shared else 0)
        batched = jax.vmap(first.compute, tuple(axes), axis_size=count)
        looped = partial(operations.map_rows, first.compute)
        merged = Node(looped if is_loop else batched, inputs, [])
        for rows in zip(*(node.outputs for node in nodes), strict=True):
            stack = Value((count, *rows[0].shape), rows[0].dtype, merged)
            merged.outputs.append(self._unstack(stack, rows))
        for node in nodes:
            node.name = ""
        return merged.outputs

    def _pass_barrier(self, barrier: Node, rows: Sequence[Value]) -> Value:
        """Has a barrier pass the stack of some of its operands in their place."""
        stack = self._stack([barrier.inputs[barrier.outputs.index(x)] for x in rows])
        result = self._unstack(Value(stack.shape, stack.dtype, barrier), rows)
        pairs = zip(barrier.inputs, barrier.outputs, strict=True)
        kept = {new: old for old, new in pairs if new.node is barrier} | {result: stack}
        barrier.inputs, barrier.outputs = list(kept.values()), list(kept)
        return result

    def _carry_stack(self, loop: Node, slot: Slot) -> Value:
        """Returns the stack of a part of a loop's carry, such as sums of gradients."""
        num_consts, _ = count_scan_operands(loop.params)
        stack = self._stack([loop.inputs[num_consts + index] for index in slot])
        result = Value(stack.shape, stack.dtype, loop)
        self._carried[loop][slot] = stack, result
        return self._unstack(result, [loop.outputs[index] for index in slot])

    def _loop_over_stacks(self, loop: Node) -> None:
        """Has a loop read and carry stacks, and merges the operations of its body."""
        num_consts, num_carry = count_scan_operands(loop.params)
        operands, results = loop.inputs, loop.outputs
        consts = {
            slot: self._stack([operands[index] for index in slot])
            for slot in _group_rows(operands[:num_consts])
            if len(slot) == self._num_rows
        }
        carried = self._carried[loop]
        if not (consts or carried):
            return
        for index in sorted(set(range(num_consts)).difference(*consts)):
            consts[index,] = operands[index]
        for index in sorted(set(range(num_carry)).difference(*carried)):
            carried[index,] = operands[num_consts + index], results[index]
        scanned = operands[num_consts + num_carry :]
        loop.inputs = [*consts.values(), *(x for x, _ in carried.values()), *scanned]
        loop.outputs = [*(x for _, x in carried.values()), *results[num_carry:]]
        loop.compute = partial(self._scan, loop, list(consts), list(carried))

    def _scan(
        self, loop: Node, const_slots: list[Slot], slots: list[Slot], *arrays: Any
    ) -> list[Any]:
        """Runs a loop, given an array for each slot, and then those that it scans."""
        body, (_, num_carry) = loop.params["jaxpr"], count_scan_operands(loop.params)

        def run_body(consts: Any, carry: Any, scanned: Any) -> Any:
            consts = operations.unpack_slots(const_slots, consts)
            operands = *consts, *operations.unpack_slots(slots, carry), *scanned
            results = run_jaxpr(body, [*body.consts, *operands])
            return operations.pack_slots(slots, results), results[num_carry:]

        start, stop = len(const_slots), len(const_slots) + len(slots)
        run = partial(vectorize_rows(run_body, self._num_rows), arrays[:start])
        options = {name: loop.params[name] for name in ("length", "reverse", "unroll")}
        with enter_scope(loop.scope):
            last, rows = jax.lax.scan(run, arrays[start:stop], arrays[stop:], **options)
        return [*last, *rows]

    def _concatenate_stacks(self, node: Node) -> None:
        """Has a concatenation, such as a message, take whole stacks as they are."""
        dim, result = node.params["dimension"], node.outputs[0]
        parts = _list_parts(result, dim)
        slots = _group_rows(parts)
        if max(map(len, slots), default=0) < self._num_rows:
            return
        starts = np.array([0, *itertools.accumulate(x.shape[dim] for x in parts)])
        offsets = [starts[list(slot)] for slot in slots]
        stacks = [self._stack([parts[index] for index in slot]) for slot in slots]
        scatter = partial(operations.scatter_parts, offsets, dim, result.shape)
        redefine(result, scatter, stacks)


def _are_alike(nodes: Sequence[Node]) -> bool:
    """Returns whether one operation on stacks can replace these different ones."""
    if nodes[0].name not in MERGEABLE or len(set(nodes)) < len(nodes):
        return False
    # These generators of random numbers derive other keys under `vmap`.
    if any("rbg" in str(x.dtype) for x in nodes[0].inputs):
        return False

    def describe(node: Node) -> Any:
        types = [(x.shape, x.dtype) for x in node.inputs]
        return node.name, node.scope, node.params, types

    kind = describe(nodes[0])
    return all(describe(node) == kind for node in nodes)


def _may_be_chained(nodes: Sequence[Node]) -> bool:
    """Returns whether operations read numbers that may be each other's results.

    Such are the additions that make a norm of the sums of all rows.
    """
    columns = zip(*(node.inputs for node in nodes), strict=True)
    numbers = (rows for rows in columns if not rows[0].shape and len(set(rows)) > 1)
    return not all(x.stack for rows in numbers for x in rows)


def _are_slices(nodes: Sequence[Node]) -> bool:
    """Returns whether these operations all cut a contiguous part out of one array."""
    return all(
        node.name == "slice"
        and node.inputs == nodes[0].inputs
        and set(node.params["strides"] or ()) <= {1}
        for node in nodes
    )


def _group_rows(values: Sequence[Value]) -> list[Slot]:
    """Returns the places of each stack's rows in their order, and those of the rest."""
    groups = defaultdict(list)
    for index in sorted(range(len(values)), key=lambda at: values[at].row):
        groups[values[index].stack or values[index]].append(index)
    return [*map(tuple, groups.values())]


def _list_parts(value: Value, dim: int) -> list[Value]:
    """Returns what a value is concatenated from, which JAX does in several levels."""
    parts, pending = [], [value]
    while pending:
        node = (part := pending.pop()).node
        if node and node.name == "concatenate" and node.params["dimension"] == dim:
            pending += reversed(node.inputs)
        elif part.shape[dim]:
            parts.append(part)
    return parts


def _find_gathered_row(node: Node) -> int | None:
    """Returns the row that an operation reads, if its index is a constant.

    A loop over blocks hands on its gradients in this way, with hidden constants.
    """
    if node.name != "gather" or node.inputs[1].shape != (1,):
        return None
    (stack, index), dims = node.inputs, node.params["dimension_numbers"]
    is_first_dim = dims.start_index_map == dims.collapsed_slice_dims == (0,)
    if not is_first_dim or node.outputs[0].shape != stack.shape[1:]:
        return None
    while index.node and index.node.name in ("broadcast_in_dim", "reshape", BARRIER):
        index = index.node.inputs[index.node.outputs.index(index)]
    if index.node or isinstance(index.array, jax.core.Tracer):
        return None
    row = int(np.asarray(index.array).item())
    return row if 0 <= row < stack.shape[0] else None
