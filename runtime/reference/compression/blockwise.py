"""Error feedback and averaging for codecs that quantize in fixed-size blocks.

A block codec, such as `int8` or `sign`, only defines its round trip
C(p) = decode(encode(p)). This module builds the NumPy reference exchange around it.
Each of N members (model replicas) zero-pads its compressed leaves to a multiple of the
block size and concatenates them into a vector v_i. It then sends C(p_i), where

    p_i  = v_i + e_i
    e_i <- p_i - C(p_i)

A *push* ends there. For a *mean* with N <= 2, every member receives every message:

    mean = (sum_i C(p_i)) (1/N)

For N > 2, the vector is padded to N chunks of complete blocks. Member j acts as the
server of chunk j and quantizes the chunk's mean a second time:

    m_j  = (sum_i C(p_i)[chunk j]) (1/N) + s_j
    s_j <- m_j - C(m_j)
    mean = concatenate(C(m_0), ..., C(m_{N-1}))

Without error feedback, the residuals e and s stay 0.

References:
    Zheng, Huang and Kwok, "Communication-efficient distributed blockwise momentum SGD
    with error-feedback", arXiv 1905.10936, 2019.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary import Term
from diamond.runtime.reference import noise
from diamond.runtime.reference.compression import uncompressed
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import (
    Array,
    ExchangeContext,
    Leaves,
    add_residuals,
    average_decoded,
    average_leaves,
)

# Maps n to n uniform samples in [0, 1), for stochastic rounding.
Sampler = Callable[[int], NDArray[np.float32]]


class Residual(NamedTuple):
    """One member's accumulated quantization error.

    Attributes:
        worker: e_i, shape `[padded_size]`. None without error feedback.
        server: s_j, shape `[padded_size / N]`. None without error feedback, for pushes,
            and for N <= 2.
    """

    worker: Array | None
    server: Array | None


class BlockCodec(NamedTuple):
    """A blockwise quantizer and the exchanges derived from it.

    Every `term` argument holds the codec's settings, e.g. `Int8(block=256)`.

    Attributes:
        block_size: Maps `term` to the number of consecutive values encoded together.
        round_trip: Maps `(term, p, sampler)` to C(p), preserving shape and dtype. `p`
            is a vector whose length is a multiple of the block size.
        needs_mask: Whether zero padding would affect the encoding. If True,
            `round_trip` takes a fourth argument that is False at the padding.
    """

    block_size: Callable[[Any], int]
    round_trip: Callable[..., Array]
    needs_mask: bool = False

    def init(
        self, term: Term, leaves: Leaves, size: int, context: ExchangeContext
    ) -> list[Residual]:
        """Returns zero residuals for a `mean` of `leaves` over `size` members."""
        is_compressed = uncompressed.are_compressed(term, leaves, context.paths)
        if not _has_feedback(term) or not any(is_compressed):
            return [Residual(None, None)] * size
        packer = _Packer(is_compressed, self.block_size(term), size if size > 2 else 1)
        worker = np.zeros_like(packer.pack(leaves))
        server = worker[: worker.size // size] if size > 2 else None
        return [Residual(worker, server)] * size

    def mean(
        self,
        term: Term,
        values: list[Leaves],
        states: list[Residual],
        context: ExchangeContext,
    ) -> tuple[Leaves, list[Residual]]:
        """Averages the members' leaves through the quantizer.

        Args:
            term: Codec settings.
            values: Arrays to average, indexed `[member][leaf]`.
            states: Each member's residuals.
            context: Leaf paths and the inputs to the rounding noise.

        Returns:
            The mean, which all members share, and each member's new residuals.
        """
        size, dense_mean = len(values), average_leaves(values)
        is_compressed = uncompressed.are_compressed(term, values[0], context.paths)
        if not any(is_compressed):
            return dense_mean, states
        packer = _Packer(is_compressed, self.block_size(term), size if size > 2 else 1)
        mask = packer.make_mask(values[0])
        seed = context.derive_seed(Stream.ROUNDING)
        # Worker i uses noise stream i, and server j uses stream N + j.
        samplers = [
            partial(noise.uniform, seed, context.count, i) for i in range(2 * size)
        ]

        # Phase 1: every member quantizes its full vector.
        vectors = [packer.pack(leaves) for leaves in values]
        inputs = add_residuals(vectors, [state.worker for state in states])
        decoded, worker_errors = self._quantize(
            term, inputs, samplers[:size], [mask] * size
        )
        mean = average_decoded(decoded)
        if size <= 2:
            residuals = [Residual(error, None) for error in worker_errors]
            return packer.unpack(mean, dense_mean), residuals

        # Phase 2: member j requantizes chunk j of the mean.
        inputs = add_residuals(np.split(mean, size), [state.server for state in states])
        chunks, server_errors = self._quantize(
            term, inputs, samplers[size:], np.split(mask, size)
        )
        residuals = list(map(Residual, worker_errors, server_errors))
        return packer.unpack(np.concatenate(chunks), dense_mean), residuals

    def push(
        self,
        term: Term,
        values: list[Leaves],
        states: list[Residual],
        context: ExchangeContext,
        *,
        by_leaf: bool = False,
        rank_offset: int = 0,
    ) -> tuple[list[Leaves], list[Residual]]:
        """Quantizes each member's leaves once, without averaging them.

        Args:
            term: Codec settings.
            values: Arrays to send, indexed `[member][leaf]`.
            states: Each member's residuals, initially from `init` with `size=1`.
            context: Leaf paths and the inputs to the rounding noise.
            by_leaf: Whether to seed each leaf separately, so that the noise depends on
                the position in the leaf rather than in the packed vector.
            rank_offset: Member i uses noise stream `rank_offset + i`.

        Returns:
            `values` as a receiver decodes them, and each member's new residuals.
        """
        is_compressed = uncompressed.are_compressed(term, values[0], context.paths)
        if not any(is_compressed):
            return values, states
        packer = _Packer(is_compressed, self.block_size(term))
        seed = context.derive_seed(Stream.ROUNDING)

        def sample(rank: int, n: int) -> NDArray[np.float32]:
            if not by_leaf:
                return noise.uniform(seed, context.count, rank, n)
            # The leaf index k counts dense leaves too.
            samples = [
                noise.uniform(
                    noise.fold_in(seed, k), context.count, rank, packer.pad_size(leaf)
                )
                for k, leaf in enumerate(values[0])
                if is_compressed[k]
            ]
            assert sum(map(len, samples)) == n
            return np.concatenate(samples)

        samplers = [partial(sample, rank_offset + i) for i in range(len(values))]
        masks = [packer.make_mask(values[0])] * len(values)
        vectors = [packer.pack(leaves) for leaves in values]
        inputs = add_residuals(vectors, [state.worker for state in states])
        decoded, errors = self._quantize(term, inputs, samplers, masks)
        residuals = [Residual(error, None) for error in errors]
        return list(map(packer.unpack, decoded, values)), residuals

    def _quantize(
        self,
        term: Term,
        inputs: Sequence[Array],
        samplers: Sequence[Sampler],
        masks: Sequence[Array],
    ) -> tuple[list[Array], list[Array | None]]:
        """Returns each member's C(p) and its error p - C(p) (None without feedback)."""
        decoded, errors = [], []
        for p, sampler, mask in zip(inputs, samplers, masks, strict=True):
            mask_args = [mask] if self.needs_mask else []
            decoded.append(self.round_trip(term, p, sampler, *mask_args))
            errors.append(p - decoded[-1] if _has_feedback(term) else None)
        return decoded, errors


class _Packer(NamedTuple):
    """Packs the compressed leaves into a vector in which no block spans two leaves."""

    is_compressed: list[bool]  # One flag per leaf.
    block: int
    num_chunks: int = 1  # The number of blocks is padded to a multiple of this.

    def pad_size(self, leaf: Array) -> int:
        """Returns the size of `leaf`, rounded up to a multiple of the block size."""
        return leaf.size + -leaf.size % self.block

    def pack(self, leaves: Leaves) -> Array:
        """Returns the zero-padded concatenation of the compressed leaves."""
        selected = uncompressed.select(leaves, self.is_compressed)
        vector = np.concatenate([_pad(leaf.ravel(), self.block) for leaf in selected])
        return _pad(vector, self.num_chunks * self.block)

    def make_mask(self, leaves: Leaves) -> Array:
        """Returns a mask over the packed vector that is False at the padding."""
        return self.pack([np.ones(leaf.shape, bool) for leaf in leaves])

    def unpack(self, vector: Array, leaves: Leaves) -> Leaves:
        """Returns `leaves` with the compressed ones read from the packed `vector`."""
        offset, unpacked = 0, []
        for leaf in uncompressed.select(leaves, self.is_compressed):
            unpacked.append(vector[offset : offset + leaf.size].reshape(leaf.shape))
            offset += self.pad_size(leaf)
        return uncompressed.merge(leaves, self.is_compressed, unpacked)


def _pad(vector: Array, multiple: int) -> Array:
    return np.pad(vector, (0, -vector.size % multiple))


def _has_feedback(term: Term) -> bool:
    # Not every codec has a `feedback` setting.
    return bool(getattr(term, "feedback", False))
