"""Top-k in tiles: sends the largest values of each tile, in a few bits each.

This is the codec of SparseLoCo, DeMo and MuLoCo. The N replicas approximate the mean y
of a tensor v, each with an error-feedback residual e:

    p   = decay e + v
    s   = Q(the k largest |T p| of each tile, ties to the lower index); 0 elsewhere
    e  <- p - T' s
    y   = T' (sum_i s_i / n)

T is the identity, or the orthonormal DCT-II along both sides of a tile. With
`mean = senders`, n is the number of replicas that sent the position; with `all`, it is
N. If replicas have weights, each counts with its weight. Q sorts the values sent from
one tensor into 2^bits bins, which decode to their means; 16 and 32 bits are floats, and
1 bit is a sign times the mean magnitude of what is sent from the tile.

A tensor counts as a matrix of inputs by outputs, and stacked layers and experts as
separate matrices. Each side of a tile is the largest divisor of the matrix's side up to
`tile`. Vectors are matrices of one row. For a tile of m values, k = min(m,
max(at_least, round(density m))). A sharded tensor is tiled shard by shard. Of a LoRA
adapter, and of a tensor whose dims have no names, only the last dim counts as outputs.

Cost: one all-gather. Each replica sends every other replica about 2 + log2(m/k) + bits
bits for each selected value, or only `bits` if k = m, and 2^bits floats per tensor for
Q (for signs, one per tile). That is 0.28 bits per parameter by default. Memory: e, the
size of the values. On accelerators, which take all tiles at once, an exchange needs
several times that while it runs.

Special cases: density 1 with 32 bits is the plain mean. With one tile per matrix, 32
bits and `mean = all`, matrices are sent as by `topk`. With decay 1, T' s + e = p, so
small values are delayed rather than lost.

References: A. Sarfi et al., Communication Efficient LLM Pre-training with SparseLoCo,
arXiv 2508.15706, 2025; B. Peng et al., DeMo: Decoupled Momentum Optimization, arXiv
2411.19870, 2024; B. Thérien et al., MuLoCo: Muon is a practical inner optimizer for
DiLoCo, arXiv 2505.23725, 2025. Their code scales v by the learning rate before it
enters e; here the rate is applied to y.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.exchange.contract import Compressor, Leaves, map_leaves
from diamond.compiler.exchange.payloads import elias_fano
from diamond.compiler.exchange.payloads.bin_means import (
    Encoded,
    decode_values,
    encode_values,
    list_owners,
)
from diamond.compiler.exchange.payloads.bitmaps import add_in_rows, take_in_rows
from diamond.compiler.exchange.payloads.finite_sums import make_prescale
from diamond.compiler.exchange.payloads.per_tensor import zeros_like
from diamond.compiler.exchange.payloads.selection import select_largest, to_indices
from diamond.compiler.exchange.payloads.sparse import GATHER_REASON
from diamond.compiler.exchange.payloads.tiles import (
    Batch,
    add_to_grid,
    batch_tiles,
    find_tiling,
    map_tiles,
    transform_tiles,
)
from diamond.compiler.exchange.wire import Wire
from diamond.compiler.plan import TensorSpec

# `explain` remarks on a message that has so many times the values that were asked for.
_NOTABLE_EXCESS = 1.25


class TileTopKState(NamedTuple):
    """Holds the residual e, shaped like the values, or None without feedback."""

    residual: Leaves | None


class _Message(NamedTuple):
    """What one member sends of one batch of tiles. Whole tiles have no indices."""

    low_bits: Any
    bitmaps: Any
    codes: Any
    levels: jax.Array | None


def tile_topk(
    *,
    tensors: Sequence[TensorSpec],
    density: float = 0.03125,
    tile: int = 64,
    bits: int = 2,
    mean: str = "senders",
    decay: float = 1.0,
    transform: str = "none",
    at_least: int = 1,
    feedback: bool = True,
) -> Compressor:
    """Returns a compressor that averages the largest values of each member's tiles.

    Args:
        tensors: Shape and dim names of each leaf.
        density: Fraction of each tile's values to send, in (0, 1].
        tile: Longest side of a tile.
        bits: Bits per value: 1, 2, 4, 8, 16 or 32.
        mean: Whether to divide by the "senders" of a position or by "all" members.
        decay: Factor on the residual at each exchange.
        transform: "dct" to select among a tile's frequencies, or "none".
        at_least: Fewest values to send from a tile that has so many.
        feedback: Whether to carry unsent values over to the next exchange.

    Example:
        >>> tile_topk(tensors=[TensorSpec("w", (128, 64), "float32")]).route
        'gather'
    """
    coder = _Coder(density, at_least, bits, transform == "dct", mean == "senders")

    def init(values: Leaves) -> TileTopKState:
        return TileTopKState(zeros_like(values) if feedback else None)

    def average(
        values: Leaves, state: TileTopKState, wire: Wire, pattern: int
    ) -> tuple[Leaves, TileTopKState]:
        """Averages the members' largest values and carries over the rest."""
        del pattern
        if feedback:
            values = map_leaves(lambda v, e: decay * e + v, values, state.residual)
        batches = batch_tiles(tensors, values, tile)
        sent = [coder.send(batch.to_grid(values), batch) for batch in batches]
        received = _gather_bytes([message for message, _ in sent], wire.all_gather)
        means: dict[int, jax.Array] = {}
        rests: dict[int, jax.Array] = {}
        for batch, (_, rest), messages in zip(batches, sent, received, strict=True):
            grid = coder.receive(messages, batch, wire, rest.dtype)
            means |= batch.to_leaves(grid, values)
            rests |= batch.to_leaves(rest, values)
        indices = range(len(values))
        residual = [rests.get(index) for index in indices] if feedback else None
        return [means.get(index) for index in indices], TileTopKState(residual)

    return Compressor(
        init=init,
        mean=average,
        equations=(
            *_format_equations(density, tile, bits, mean, decay, transform, feedback),
            *_describe_small_tiles(tensors, tile, density, coder.count_selected),
        ),
        route="gather",
        reason=GATHER_REASON if density < 1 else "each replica has its own code",
        skip_reason=lambda shape: "empty" if 0 in shape else None,
    )


class _Coder(NamedTuple):
    """Makes and averages the messages of one batch of tiles."""

    density: float
    at_least: int
    bits: int
    has_dct: bool
    counts_senders: bool

    def count_selected(self, size: int) -> int:
        """Returns k for a tile of `size` values."""
        return min(size, max(self.at_least, round(self.density * size)))

    def change_basis(self, tiles: jax.Array, inverse: bool = False) -> jax.Array:
        """Applies T, or its inverse."""
        return transform_tiles(tiles, inverse=inverse) if self.has_dct else tiles

    def send(self, grid: jax.Array, batch: Batch) -> tuple[_Message, jax.Array]:
        """Returns the message, and what it leaves of the grid."""
        tiling = batch.tiling
        size, k = tiling.size, self.count_selected(tiling.size)

        def select(tiles: jax.Array) -> tuple[None, Any]:
            values = self.change_basis(tiles).reshape(-1, size)
            if k == size:
                return None, (None, None, values)
            slots = select_largest(values, k)
            selected = take_in_rows(values, to_indices(slots, size))
            return None, (slots, elias_fano.make_bitmaps(slots, size), selected)

        def expand(_: None, slots: Any, sent: jax.Array) -> tuple[jax.Array, None]:
            zeros = jnp.zeros((len(sent), tiling.height, tiling.width), sent.dtype)
            return self.change_basis(_add_at(zeros, slots, sent), inverse=True), None

        _, (slots, bitmaps, values) = map_tiles(select, tiling, grid)
        codes, levels = encoded = encode_values(values, batch.tile_counts, self.bits)
        sent = decode_values(encoded, list_owners(batch.tile_counts, self.bits)).astype(
            grid.dtype
        )
        if not self.has_dct and k < size:
            rest = add_to_grid(grid, to_indices(slots, size), -sent)
        else:
            rest = grid - map_tiles(expand, tiling, None, slots, sent)[0]
        if k < size:
            slots = elias_fano.pack_planes(slots, elias_fano.choose_split(size, k)[0])
        packed = codes if levels is None else elias_fano.pack_planes(codes, self.bits)
        return _Message(slots, bitmaps, packed, levels), rest

    def receive(
        self, messages: _Message, batch: Batch, wire: Wire, dtype: Any
    ) -> jax.Array:
        """Returns the grid of the mean of all members' messages."""
        tiling = batch.tiling
        size, k = tiling.size, self.count_selected(tiling.size)
        counts_senders = self.counts_senders and k < size
        prescale, power = make_prescale(wire.size)
        # The values arrive multiplied by these weights; see `Wire.weigh`.
        factors = [wire.size * weight for weight in wire.weights]
        weights = jnp.asarray(factors or [1] * wire.size, dtype)

        def unpack(planes: Any, width: int) -> jax.Array:
            shape = tiling.num_tiles, k
            one = partial(elias_fano.unpack_planes, width=width, shape=shape)
            return jax.vmap(one, axis_size=wire.size)(planes)

        def add(owners: jax.Array, total: jax.Array, member: Any) -> Any:
            low, bitmaps, encoded, weight = member
            slots = None if k == size else elias_fano.join_indices(low, bitmaps, size)
            values = (decode_values(encoded, owners) * prescale).astype(dtype)
            if counts_senders:
                # One scatter of complex numbers adds up the values and the senders.
                values = jax.lax.complex(values, jnp.full_like(values, weight))
            return _add_at(total, slots, values), None

        def average_tiles(
            _: None, low: Any, bitmaps: Any, codes: Any, owners: Any
        ) -> Any:
            sum_dtype = (
                np.promote_types(dtype, "complex64") if counts_senders else dtype
            )
            zeros = jnp.zeros((len(owners), tiling.height, tiling.width), sum_dtype)
            # One member at a time, as a scatter adds duplicates in any order, and
            # all members' decoded values would take N times the memory.
            members = low, bitmaps, Encoded(codes, messages.levels), weights
            total, _ = jax.lax.scan(partial(add, owners[:, 0]), zeros, members)
            divisor: int | jax.Array = wire.size
            if counts_senders:
                total, divisor = total.real, jnp.where(total.imag > 0, total.imag, 1)
            return self.change_basis(total * (power / divisor), inverse=True), None

        low, bitmaps, codes, levels = messages
        if k < size:
            low = unpack(low, elias_fano.choose_split(size, k)[0])
        if levels is not None:
            codes = unpack(codes, self.bits)
        owners = list_owners(batch.tile_counts, self.bits)[:, None]
        grid: jax.Array = map_tiles(
            average_tiles, tiling, None, low, bitmaps, codes, owners
        )[0]
        return grid


def _add_at(tiles: jax.Array, slots: jax.Array | None, values: jax.Array) -> jax.Array:
    """Adds `values` at distinct slots of each tile, or else to the whole tiles."""
    if slots is None:
        return tiles + values.reshape(tiles.shape)
    rows = tiles.reshape(len(tiles), -1)
    rows = add_in_rows(rows, to_indices(slots, rows.shape[1]), values)
    return rows.reshape(tiles.shape)


def _gather_bytes(tree: Any, all_gather: Callable[[jax.Array], jax.Array]) -> Any:
    """All-gathers a pytree as one buffer, since each collective costs a round trip."""
    arrays, treedef = jax.tree.flatten(tree)
    parts = [jax.lax.bitcast_convert_type(x, jnp.uint8) for x in arrays]
    gathered = all_gather(jnp.concatenate([part.ravel() for part in parts]))
    buffers = jnp.split(gathered, np.cumsum([part.size for part in parts])[:-1], axis=1)
    stacked = [
        jax.lax.bitcast_convert_type(buffer.reshape(len(buffer), *part.shape), x.dtype)
        for buffer, part, x in zip(buffers, parts, arrays, strict=True)
    ]
    return jax.tree.unflatten(treedef, stacked)


def _format_equations(
    density: float,
    tile: int,
    bits: int,
    mean: str,
    decay: float,
    transform: str,
    feedback: bool,
) -> tuple[str, ...]:
    """Returns the update in symbols. The caller fills in input {x} and output {y}."""
    kind = "frequencies" if transform == "dct" else "values"
    precision = "1 bit" if bits == 1 else f"{bits} bits"
    selection = (
        f"the largest {density:g} of the {kind}" if density < 1 else f"the {kind}"
    )
    definition = (
        f"c(p) = {selection} of each tile up to {tile} x {tile}, in {precision}"
    )
    among = ", each value among its senders" if mean == "senders" else ""
    if not feedback:
        return definition, f"{{y}} = mean of c({{x}}){among}"
    p = "{x} + e" if decay == 1 else f"{{x}} + {decay:g} e"
    return definition, f"{{y}} = mean of c({p}){among}", f"e <- {p} - c({p})"


def _describe_small_tiles(
    tensors: Sequence[TensorSpec],
    tile: int,
    density: float,
    count_selected: Callable[[int], int],
) -> tuple[str, ...]:
    """Returns a line if small tiles, as of a prime side, swell the message."""
    shares, sizes = [], [math.prod(tensor.shape) for tensor in tensors]
    for tensor, size in zip(tensors, sizes, strict=True):
        if size:
            tiling = find_tiling(tensor, tile)
            num_sent = tiling.num_tiles * count_selected(tiling.size)
            shares.append((num_sent - density * size, num_sent, tensor.path, tiling))
    total = sum(num_sent for _, num_sent, _, _ in shares)
    if total <= _NOTABLE_EXCESS * density * sum(sizes):
        return ()
    *_, path, tiling = max(shares)
    return (
        f"small tiles raise the density to {total / sum(sizes):.3g}: {path} sends "
        f"{count_selected(tiling.size)} of each {tiling.height} x {tiling.width}",
    )
