"""Error feedback and averaging for codecs that quantize in fixed-size blocks.

A block codec, such as `int8` or `sign`, only defines a round trip: the values that a
receiver decodes from a given vector. `BlockCodec` builds the reference engine's two
exchanges between members (model replicas) on that:

- `push` packs each member's arrays (leaves) into a vector and quantizes it once.
- `all_reduce` also averages the results.

With error feedback, a member keeps its quantization error as a residual, and adds it to
the next vector that it quantizes.

References:
    Zheng, Huang and Kwok, "Communication-efficient distributed blockwise momentum SGD
    with error-feedback", arXiv 1905.10936, 2019.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from diamond.dsl.vocabulary import Term
from diamond.runtime.core.reference import noise, vectors
from diamond.runtime.core.reference.compression.leaf_selection import (
    find_compressed_leaves,
)
from diamond.runtime.core.reference.context import ExchangeContext
from diamond.runtime.core.reference.noise import Stream
from diamond.runtime.core.reference.vectors import Array, Leaves

Sampler = Callable[[int], Array]


class Places(NamedTuple):
    """Where the values of a vector are sent, which decides their random numbers.

    Attributes:
        keys: For each value, the key with which its message is encoded.
        indices: Its index in that message, or -1 for padding and frozen values.
    """

    keys: Array
    indices: Array

    def make_context(self, is_value: Array) -> BlockContext:
        """Returns the inputs to the vector's round trip."""
        return BlockContext(
            sample=lambda size: noise.sample_uniform_at(self.keys, self.indices),
            is_value=is_value,
            places=self,
        )


class BlockContext(NamedTuple):
    """Inputs to a round trip that only some codecs need.

    Attributes:
        sample: Maps n to n uniform samples in [0, 1), for stochastic rounding.
        is_value: Mask over the vector that is False at padding. None means no padding.
        places: For a codec that draws its own random numbers.
    """

    sample: Sampler = np.zeros
    is_value: Array | None = None
    places: Places | None = None


class Residual(NamedTuple):
    """One member's accumulated quantization errors, both None without error feedback.

    Attributes:
        worker: Error of the member's packed vector, shape `[packed_size]`.
        server: Error of the member's chunk of the mean, shape
            `[packed_size / num_members]`. None unless the mean is requantized.
    """

    worker: Array | None
    server: Array | None


class _Packing(NamedTuple):
    """The positions of the compressed leaves in a zero-padded vector."""

    spans: dict[int, slice]  # By leaf index. Uncompressed leaves have no entry.
    is_value: Array  # Mask of shape [packed_size] that is False at the padding.
    # Where each value is sent, since a message lacks frozen leaves, and in what chunks.
    places: Array
    chunk_size: int

    def pack(self, leaves: Leaves) -> Array:
        """Copies the compressed leaves into a new vector."""
        vector = np.zeros(self.is_value.size, leaves[0].dtype)
        for index, span in self.spans.items():
            vector[span] = leaves[index].ravel()
        return vector

    def unpack(self, vector: Array, leaves: Leaves) -> Leaves:
        """Returns `leaves` with the compressed ones read from `vector`."""
        unpacked = list(leaves)
        for index, span in self.spans.items():
            unpacked[index] = vector[span].reshape(leaves[index].shape)
        return unpacked

    def locate(self, context: ExchangeContext, rank: int) -> Places:
        """Returns the places of one sender's packed vector."""
        key = noise.make_key(context.derive_seed(Stream.ROUNDING), context.index, rank)
        return Places(np.full(self.places.size, key, np.uint32), self.places)

    def locate_chunk(
        self, context: ExchangeContext, rank: int, num_chunks: int
    ) -> Places:
        """Returns those of a chunk of the mean, whose keys follow the workers'."""
        seed = context.derive_seed(Stream.ROUNDING)
        ranks = range(num_chunks, 2 * num_chunks)
        keys = np.array(
            [noise.make_key(seed, context.index, i) for i in ranks], np.uint32
        )
        places = np.split(self.places, num_chunks)[rank]
        owners, indices = np.divmod(places, self.chunk_size)
        return Places(keys[owners], np.where(places < 0, -1, indices))

    def locate_by_leaf(self, context: ExchangeContext, rank: int) -> Places:
        """Like `locate`, but with a separate key for each leaf."""
        keys = np.zeros(self.places.size, np.uint32)
        indices = np.full(self.places.size, -1)
        shared_seed = context.derive_seed(Stream.ROUNDING)
        for index, span in self.spans.items():
            seed = noise.fold_in(shared_seed, context.count_sent(index))
            keys[span] = noise.make_key(seed, context.index, rank)
            indices[span] = np.arange(span.stop - span.start)
        return Places(keys, indices)


class BlockCodec(NamedTuple):
    """A blockwise quantizer and the exchanges derived from it.

    Every `config` argument holds the codec's settings, e.g. `Int8(block=256)`.

    Attributes:
        round_trip: Maps `(config, vector, context)` to the decoded vector, preserving
            shape and dtype. The length is a multiple of the block size.
        block_size: Maps `config` to the number of consecutive values encoded together.
            By default, each value is encoded independently.
    """

    round_trip: Callable[[Any, Array, BlockContext], Array]
    block_size: Callable[[Any], int] = lambda config: 1

    def init(
        self, config: Term, leaves: Leaves, num_members: int, context: ExchangeContext
    ) -> Residual:
        """Returns a member's zero residuals for an `all_reduce` of `leaves`."""
        num_chunks = _count_chunks(num_members)
        packing = self._plan_packing(config, leaves, context, num_chunks)
        if not getattr(config, "feedback", False) or not packing.spans:
            return Residual(None, None)
        worker = np.zeros_like(packing.pack(leaves))
        server = worker[: worker.size // num_chunks] if num_chunks > 1 else None
        return Residual(worker, server)

    def all_reduce(
        self,
        config: Term,
        values: list[Leaves],
        states: list[Residual],
        context: ExchangeContext,
    ) -> tuple[Leaves, list[Residual]]:
        """Averages the members' leaves through the quantizer.

        In a group of more than two, each member acts as the server for one chunk of the
        vector. It averages that chunk, and quantizes it again to send it to the others.
        With `context.is_gathered`, all members instead average all vectors.

        Args:
            config: Codec settings.
            values: Arrays to average, indexed `[member][leaf]`.
            states: Each member's residuals.
            context: Leaf paths and the inputs to the rounding noise.

        Returns:
            The mean, which all members share, and each member's new residuals.
        """
        num_members = len(values)
        num_chunks = _count_chunks(num_members)
        packing = self._plan_packing(config, values[0], context, num_chunks)
        exact_mean = vectors.average_leaves(values)  # Used for the uncompressed leaves.
        if not packing.spans:
            return exact_mean, states

        if context.is_gathered and states[0].server is not None:
            states = [_move_server_error(x, i) for i, x in enumerate(states)]
        places = [packing.locate(context, rank) for rank in range(num_members)]
        decoded, states = self._send(config, values, states, packing, places)
        mean = vectors.average_decoded(decoded)
        if num_chunks == 1 or context.is_gathered:
            return packing.unpack(mean, exact_mean), states

        chunks = np.split(mean, num_chunks)
        for rank, is_value in enumerate(np.split(packing.is_value, num_chunks)):
            chunk_places = packing.locate_chunk(context, rank, num_chunks)
            chunks[rank], residual = self._quantize(
                config,
                chunks[rank],
                states[rank].server,
                chunk_places.make_context(is_value),
            )
            states[rank] = states[rank]._replace(server=residual)
        return packing.unpack(np.concatenate(chunks), exact_mean), states

    def push(
        self,
        config: Term,
        values: list[Leaves],
        states: list[Residual],
        context: ExchangeContext,
        *,
        seed_by_leaf: bool = False,
        rank_offset: int = 0,
    ) -> tuple[list[Leaves], list[Residual]]:
        """Quantizes each member's leaves once, without averaging them.

        Args:
            config: Codec settings.
            values: Arrays to send, indexed `[member][leaf]`.
            states: Each member's residuals, initially from `init` for a single member.
            context: Leaf paths and the inputs to the rounding noise.
            seed_by_leaf: Whether the noise depends on a value's position in its leaf,
                rather than in the packed vector.
            rank_offset: Member i uses noise stream `rank_offset + i`.

        Returns:
            `values` as a receiver decodes them, and each member's new residuals.
        """
        packing = self._plan_packing(config, values[0], context, num_chunks=1)
        if not packing.spans:
            return values, states
        locate = packing.locate_by_leaf if seed_by_leaf else packing.locate
        ranks = range(rank_offset, rank_offset + len(values))
        places = [locate(context, rank) for rank in ranks]
        decoded, states = self._send(config, values, states, packing, places)
        pairs = zip(decoded, values, strict=True)
        return [packing.unpack(vector, leaves) for vector, leaves in pairs], states

    def _plan_packing(
        self, config: Term, leaves: Leaves, context: ExchangeContext, num_chunks: int
    ) -> _Packing:
        """Lays out the compressed leaves in `num_chunks` chunks of whole blocks."""
        block_size = self.block_size(config)
        spans = {}
        offset = 0
        for index in find_compressed_leaves(config, leaves, context.paths):
            spans[index] = slice(offset, offset + leaves[index].size)
            # Pad every leaf, so that no two leaves share a block and its scale.
            offset += _round_up(leaves[index].size, block_size)
        is_value = np.zeros(_round_up(offset, num_chunks * block_size), bool)
        places = np.full(is_value.size, -1)
        offset = 0
        for index, span in spans.items():
            is_value[span] = True
            if context.paths[index] not in context.frozen:
                places[span] = offset + np.arange(leaves[index].size)
                offset += _round_up(leaves[index].size, block_size)
        size = _round_up(max(offset, 1), num_chunks * block_size)
        return _Packing(spans, is_value, places, size // num_chunks)

    def _send(
        self,
        config: Term,
        values: list[Leaves],
        states: list[Residual],
        packing: _Packing,
        places: Sequence[Places],
    ) -> tuple[list[Array], list[Residual]]:
        """Quantizes each member's packed leaves, with the noise of `places[rank]`."""
        sent, new_states = [], []
        for rank, (leaves, state) in enumerate(zip(values, states, strict=True)):
            context = places[rank].make_context(packing.is_value)
            vector = packing.pack(leaves)
            decoded, residual = self._quantize(config, vector, state.worker, context)
            sent.append(decoded)
            new_states.append(state._replace(worker=residual))
        return sent, new_states

    def _quantize(
        self, config: Term, vector: Array, residual: Array | None, context: BlockContext
    ) -> tuple[Array, Array | None]:
        """Returns the decoded vector and the new residual (None without feedback)."""
        if residual is None:
            return self.round_trip(config, vector, context), None
        corrected = vector + residual
        decoded = self.round_trip(config, corrected, context)
        return decoded, corrected - decoded


def _move_server_error(state: Residual, rank: int) -> Residual:
    """Has a member send what it still owes from earlier rounds in two phases."""
    assert state.worker is not None
    assert state.server is not None
    chunks = state.worker.reshape(-1, state.server.size).copy()
    chunks[rank] += len(chunks) * state.server
    return Residual(chunks.ravel(), np.zeros_like(state.server))


def _count_chunks(num_members: int) -> int:
    """Returns the number of chunks in which a mean is requantized, or 1 if it isn't."""
    # Two members can swap their vectors directly, for the same traffic.
    return num_members if num_members > 2 else 1


def _round_up(size: int, multiple: int) -> int:
    return (size + multiple - 1) // multiple * multiple
