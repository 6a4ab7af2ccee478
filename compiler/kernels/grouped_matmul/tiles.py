"""Applies the experts of a mixture to the tokens that chose them, and drops no token.

Each expert's rows are padded with zeros to whole *tiles* of B rows. A tile thus belongs
to one expert, and is multiplied by that expert's kernel. However the router spreads the
tokens, E experts need at most E (B - 1) rows of padding, so all shapes are known when
the program is compiled.

An accelerator multiplies many tiles in one batched product, which needs their kernels
side by side. So the first tile of each expert, its *primary* tile, stands at that
expert's index, and all E of them are multiplied by the stack of kernels where it lies.
Only the further tiles need copies of their kernels. Larger tiles save copies and add
padding, and B is the size at which both together cost the least. A CPU fetches a kernel
once for several tiles, so it keeps an expert's tiles together, and makes them small.

Reference: Gale, Narayanan, Young, Zaharia, "MegaBlocks: efficient sparse training with
mixture-of-experts", arXiv 2211.15841, 2022.
"""

import functools
import math
from collections.abc import Callable
from fractions import Fraction
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_batching import sequential_vmap
from jax.custom_derivatives import custom_vjp

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.kernels.grouped_matmul.rows import (
    MAX_NARROW_SIDE,
    ExpertRows,
    sort_choices,
)
from diamond.compiler.kernels.grouped_matmul.slots import ExpertSlots
from diamond.compiler.kernels.quantized_matmul.linear import Kernel, widen
from diamond.compiler.kernels.quantized_matmul.packing import Packed
from diamond.compiler.kernels.token_blocks import make_zero_after
from diamond.compiler.plan.scopes import name_repeats_scope

# Without primary tiles, an expert with the mean load fills at least this many tiles,
# which keeps the padding below a quarter of the work.
_MIN_TILES = 4
# A kernel that is copied passes through memory three times: it is read, written and
# read again.
_PASSES_OF_COPY = 3
# One such pass takes an accelerator as long as this many rows do. An H100 multiplies
# about 250 rows in that time, but a row's own trips through memory triple its cost.
_ROWS_PER_PASS = 80
# An accelerator multiplies several tiles at once, and copies their kernels for that.
# The copies have at most this many values, unless one kernel alone has more.
_MAX_COPIED_VALUES = 2**27
# A CPU does the same with narrow kernels. Otherwise, it multiplies up to this many
# tiles of one expert at once.
_MAX_SPAN = 6
# `(result, span, *operands) -> result` adds the products of some tiles to a result.
_Visit = Callable[..., Any]


def measure_tiles(
    num_choices: int, num_experts: int, has_primaries: bool = False
) -> tuple[int, int]:
    """Returns how many tiles hold the choices of any router, and the rows of a tile.

    Example:
        >>> measure_tiles(4096 * 8, 128), measure_tiles(8, 128)
        ((640, 64), (8, 1))
        >>> measure_tiles(4096 * 8, 128, has_primaries=True)
        (256, 256)
    """

    def count_cost(size: int) -> int:
        """Returns the time of the padding and of the copies, in that of one row."""
        num_copies = num_choices // size
        return num_experts * size + num_copies * _PASSES_OF_COPY * _ROWS_PER_PASS

    if has_primaries:
        # Tiles beyond the mean load would more than double the activations' memory.
        num_sizes = max(1, num_choices // num_experts).bit_length()
        size = min((2**n for n in range(num_sizes)), key=count_cost)
        return num_choices // size + num_experts, size
    size = 2 ** max(0, (num_choices // (_MIN_TILES * num_experts)).bit_length() - 1)
    # Each expert may leave one tile partly empty, unless a tile is a single row.
    return num_choices // size + num_experts * (size > 1), size


def sort_into_tiles(
    choices: jax.Array, num_experts: int, max_choices: int | None = None
) -> ExpertRows:
    """Assigns a row to each choice, and keeps an expert's choices in their order.

    The tiles are in ascending order of their owners, after any primary tiles. Empty
    tiles come last, unless they are primary tiles.

    Args:
        choices: The experts that each token has selected, `int[T, k]`.
        num_experts: The number of experts, E.
        max_choices: If given, at most so many choices are below E. The others get no
            row.

    Example:
        >>> tiles = sort_into_tiles(jnp.array([[1], [0], [1]]), num_experts=2)
        >>> rows = tiles.dispatch(jnp.array([[1.0], [2.0], [3.0]]))
        >>> rows = tiles.multiply(rows, jnp.array([[[10.0]], [[100.0]]]))
        >>> tiles.combine(rows).ravel().tolist()
        [100.0, 20.0, 300.0]
    """
    experts = jnp.asarray(choices, jnp.int32).ravel()
    # Primary tiles spare no copy unless they have at least two rows.
    count = max_choices or len(experts)
    has_primaries = count >= 2 * num_experts and not is_traced_for_cpu()
    num_tiles, size = measure_tiles(count, num_experts, has_primaries)
    loads, sorted_experts, order = sort_choices(experts, num_experts)
    padding = -loads % size
    places = jnp.arange(len(experts), dtype=jnp.int32)
    # A sorted choice moves down by the padding of all earlier experts.
    shifts = jnp.cumsum(padding, dtype=jnp.int32) - padding
    rows = places + shifts[sorted_experts]
    if has_primaries:
        rows = _place_behind_primaries(sorted_experts, loads, size)
    if max_choices:
        rows = jnp.where(sorted_experts < num_experts, rows, num_tiles * size)
    row_of_choice = jnp.zeros_like(experts).at[order].set(rows)
    empty = jnp.full(num_tiles * size, len(experts), jnp.int32)
    choice_in_row = empty.at[rows].set(order, mode="drop")
    slots = ExpertSlots(row_of_choice.reshape(choices.shape), choice_in_row, size)
    # The first row of a tile is empty only if the whole tile is.
    owners = experts.at[choice_in_row[::size]].get(mode="fill", fill_value=num_experts)

    def multiply(rows: jax.Array, kernels: Kernel, transposed: bool) -> jax.Array:
        tiles = rows.reshape(num_tiles, size, -1)
        y = _multiply(tiles, kernels, owners, transposed, has_primaries)
        return y.reshape(len(rows), -1)

    return ExpertRows(slots, owners, count, multiply)


def _place_behind_primaries(
    experts: jax.Array, loads: jax.Array, size: int
) -> jax.Array:
    """Returns the row of each sorted choice, if each expert has a primary tile."""
    ranks = jnp.arange(len(experts)) - (jnp.cumsum(loads) - loads)[experts]
    further_rows = jnp.maximum(loads - 1, 0) // size * size
    starts = len(loads) * size + jnp.cumsum(further_rows) - further_rows
    rows = ranks + jnp.where(ranks < size, experts * size, starts[experts] - size)
    return rows.astype(jnp.int32)


@functools.partial(custom_vjp, nondiff_argnums=(3, 4))
def _multiply(
    tiles: jax.Array,
    kernels: Kernel,
    owners: jax.Array,
    transposed: bool,
    has_primaries: bool,
) -> jax.Array:
    """Maps `[tiles, B, m]` to `[tiles, B, n]`, each tile by the kernel of its owner.

    JAX's own derivative of a loop over tiles would form a gradient of all kernels for
    each tile, so the backward pass has loops of its own.
    """
    subscripts = "...bm,...nm->...bn" if transposed else "...bm,...mn->...bn"

    def visit(y: jax.Array, span: _Span, tiles: jax.Array, kernels: Kernel) -> Any:
        # Of packed kernels, only those of this turn are widened.
        selected = jax.tree.map(span.select, kernels)
        product = jnp.einsum(subscripts, span.read(tiles), widen(selected))
        product = product.reshape(span.length, *y.shape[1:])
        return jax.lax.dynamic_update_slice_in_dim(y, product, span.start, 0)

    shape = (*tiles.shape[:2], kernels.shape[1 if transposed else 2])
    # The owners wait too, or XLA might copy and widen their kernels long before.
    zero, (tiles, owners) = make_zero_after((tiles, owners))
    zeros = jnp.full(shape, zero, tiles.dtype)
    loop = _choose_loop(kernels, visit, has_primaries)
    y: jax.Array = loop(zeros, owners, tiles, kernels)
    return y


def _multiply_backward(
    transposed: bool, has_primaries: bool, saved: tuple[Any, ...], cotangent: jax.Array
) -> tuple[jax.Array, jax.Array | None, None]:
    """Returns both gradients. Nothing uses that of frozen kernels, so it never runs."""
    tiles, kernels, owners = saved
    d_tiles = _multiply(cotangent, kernels, owners, not transposed, has_primaries)
    if isinstance(kernels, Packed):
        return d_tiles, None, None

    def visit(total: jax.Array, span: _Span, left: jax.Array, right: jax.Array) -> Any:
        product = jnp.einsum(
            "...bm,...bn->...mn",
            span.read(left),
            span.read(right),
            preferred_element_type=total.dtype,
        )
        if span.is_primary:
            return total + product
        return total.at[span.owner].add(product, mode="drop")

    operands = (cotangent, tiles) if transposed else (tiles, cotangent)
    zero, operands = make_zero_after(operands)
    # An expert's gradient sums over all of its tiles, which needs the zero's fp32.
    zeros = jnp.full(kernels.shape, zero)
    gradient = _choose_loop(kernels, visit, has_primaries)(zeros, owners, *operands)
    return d_tiles, gradient.astype(kernels.dtype), None


_multiply.defvjp(lambda *args: (_multiply(*args), args[:3]), _multiply_backward)


class _Span(NamedTuple):
    """The consecutive tiles that one turn of a loop multiplies.

    `owner` is a scalar if they all belong to one expert, and else has each tile's.
    `is_primary` says that they are the primary tiles of all experts.
    """

    start: Any
    length: int
    owner: jax.Array
    is_primary: bool = False

    def select(self, kernels: jax.Array) -> jax.Array:
        """Returns the owners' kernels, which for primary tiles takes no copy."""
        return kernels if self.is_primary else kernels.at[self.owner].get(mode="clip")

    def read(self, tiles: jax.Array) -> jax.Array:
        """Returns the span's part of `tiles`, as one matrix for each owner."""
        part = jax.lax.dynamic_slice_in_dim(tiles, self.start, self.length)
        return part.reshape(*self.owner.shape, -1, tiles.shape[2])


def _choose_loop(
    kernels: Kernel, visit: _Visit, has_primaries: bool
) -> Callable[..., Any]:
    """Returns `(result, owners, *operands) -> result`, which visits all used tiles."""
    num_experts, *sides = kernels.shape
    is_wide = min(sides) > MAX_NARROW_SIDE
    if is_wide and is_traced_for_cpu() and not has_primaries:
        # Under `vmap`, each turn of such a loop would otherwise copy the whole result.
        loop: _Visit = sequential_vmap(
            functools.partial(_visit_experts, visit, num_experts)
        )
        return loop
    most = max(1, _MAX_COPIED_VALUES // math.prod(sides))
    # Narrow kernels cost less to copy than the tiles cost to split, and packed ones are
    # copied anyway as they are widened.
    is_in_place = has_primaries and is_wide and not isinstance(kernels, Packed)
    return functools.partial(_visit_batches, visit, most, num_experts * is_in_place)


def _visit_batches(
    visit: _Visit, most: int, first: int, result: Any, owners: jax.Array, *operands: Any
) -> Any:
    """Visits up to `most` tiles in each turn, whichever experts they belong to.

    This suits a GPU. One tile would leave most of its cores idle, and a loop whose
    length depends on the data would wait for the host after each turn. Any tiles
    before `first` are primary tiles, and take one turn together.
    """
    if first:
        result = visit(result, _Span(0, first, owners[:first], True), *operands)
    count = len(owners) - first
    # A length that divides the tiles spares a last, shorter turn, with code of its own.
    most = min(most, count)
    length = next((n for n in range(most, most // 2, -1) if count % n == 0), most)
    end = first + count // length * length

    def take_turn(result: Any, turn: Any) -> Any:
        return visit(result, _Span(turn[0], length, turn[1]), *operands), None

    turns = jnp.arange(first, end, length), owners[first:end].reshape(-1, length)
    result = jax.lax.scan(take_turn, result, turns)[0]
    if rest := len(owners) - end:
        result = visit(result, _Span(end, rest, owners[end:]), *operands)
    return result


def _visit_experts(
    visit: _Visit, num_experts: int, result: Any, owners: jax.Array, *operands: Any
) -> Any:
    """Visits the tiles of one expert in each turn, and skips those that are unused.

    This suits a CPU, on which fetching a kernel costs as much as 25 rows of its
    product. A product's shape must be fixed, so there is a loop for each length of a
    span. How many turns each of them takes depends on the router.
    """
    places = jnp.arange(len(owners))
    first, end = (
        jnp.searchsorted(owners, owners, side, method="compare_all")
        for side in ("left", "right")
    )
    is_start = ((places - first) % _MAX_SPAN == 0) & (owners < num_experts)
    lengths = jnp.where(is_start, jnp.minimum(end - places, _MAX_SPAN), 0)
    # The starts are sorted by the lengths of their spans, so each loop has a range.
    starts = jnp.argsort(lengths)
    stops = jnp.sum(lengths <= jnp.arange(_MAX_SPAN + 1)[:, None], axis=1)

    def take_turn(length: int, index: jax.Array, result: Any) -> Any:
        start = starts[index]
        return visit(result, _Span(start, length, owners[start]), *operands)

    possible = range(1, min(_MAX_SPAN, len(owners)) + 1)
    # Estimates count as if the loops took equally many turns, and visited all tiles.
    with jax.named_scope(name_repeats_scope(Fraction(len(owners), sum(possible)))):
        for length in possible:
            body = functools.partial(take_turn, length)
            result = jax.lax.fori_loop(stops[length - 1], stops[length], body, result)
    return result
