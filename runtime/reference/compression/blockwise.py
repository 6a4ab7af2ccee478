"""The mean over N members where a codec C encodes one long vector by blocks.

The compressed leaves, each padded with zeros to whole blocks, are concatenated to a
vector. The error of C is added to the next exchange (error feedback):

gathered (N <= 2): everyone gets everyone's encoding
    p_i  = v_i + e_i
    e_i <- p_i - C(p_i)
    mean = (sum_i C(p_i)) (1/N)
in two phases (N > 2): member j is the server of chunk j
    p_i, e_i as above, the vector padded to N chunks of whole blocks
    m_j  = (sum_i C(p_i)[chunk j]) (1/N) + s_j
    s_j <- m_j - C(m_j)
    mean = C(m_0), C(m_1), ..., C(m_{N-1}), end to end
a push: each member's values are sent to others, who decode them
    p_i, e_i as gathered; no mean is taken

Without feedback e and s stay 0. A random codec draws u from the seed of roundings, the
count of exchanges, and the member: i for a worker, N + j for a server; u also depends
on the position in the vector. In a push by leaf, each leaf has its own seed, and u
depends on the position in the leaf.

For both residuals: Zheng, Huang and Kwok, "Communication-efficient distributed
blockwise momentum SGD with error-feedback", arXiv 1905.10936, 2019.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.reference import noise
from diamond.runtime.reference.compression import uncompressed
from diamond.runtime.reference.noise import Stream
from diamond.runtime.reference.vectors import (
    Array,
    ExchangeContext,
    Leaves,
    average_decoded,
)

Sampler = Callable[[int], NDArray[np.float32]]


class BlockCodec(NamedTuple):
    """How one codec encodes a vector.

    Attributes:
        block_size: Term -> number of neighbouring values that are encoded together.
        round_trip: Returns C(p), in the type of p, of a term, of p of whole blocks, and
            of a function that draws n numbers in [0, 1).
        needs_mask: Whether padding would change the encoding of the values in a block;
            `round_trip` then also gets a mask of the values.
    """

    block_size: Callable[[Any], int]
    round_trip: Callable[..., Array]
    needs_mask: bool = False


class Residual(NamedTuple):
    """The accumulated rounding errors of one member.

    Both are None without feedback; `server` is None if encodings are gathered.
    """

    worker: Array | None  # [padded length]: e_i, the error of what the member sends
    server: Array | None  # [padded length / N]: s_j, the error of the averaged chunk


Coded = tuple[Leaves, list[Residual]]
Residuals = Sequence[Array | None]


def init(
    codec: BlockCodec,
    term: Any,
    leaves: Leaves,
    size: int,
    context: ExchangeContext,
) -> list[Residual]:
    """Returns the residuals before the first mean."""
    is_coded = uncompressed.are_compressed(term, leaves, context.paths)
    return init_compressed(codec, term, uncompressed.select(leaves, is_coded), size)


def init_compressed(
    codec: BlockCodec, term: Any, leaves: Leaves, size: int
) -> list[Residual]:
    """Returns the residuals before the first mean, if all leaves are compressed."""
    if not keeps_residual(term) or not leaves:
        return [Residual(None, None)] * size
    worker = _pack(codec, term, [np.zeros_like(leaf) for leaf in leaves], size)
    server = worker[: worker.size // size] if size > 2 else None
    return [Residual(worker, server)] * size


def mean(
    codec: BlockCodec,
    term: Any,
    values: list[Leaves],
    states: list[Residual],
    context: ExchangeContext,
) -> Coded:
    """Returns the mean that every member gets, and the new residuals."""
    is_coded = uncompressed.are_compressed(term, values[0], context.paths)
    parts = [uncompressed.select(leaves, is_coded) for leaves in values]
    means, residuals = mean_compressed(codec, term, parts, states, context)
    return uncompressed.merge(
        uncompressed.mean_of_all(values), is_coded, means
    ), residuals


def mean_compressed(
    codec: BlockCodec,
    term: Any,
    values: list[Leaves],
    states: list[Residual],
    context: ExchangeContext,
) -> Coded:
    """Returns the same as `mean`, if all leaves are compressed."""
    size, leaves = len(values), values[0]
    if not leaves:
        return [], states
    vectors = [_pack(codec, term, member_leaves, size) for member_leaves in values]
    draws, mask = partial(_draw, context), _make_mask(codec, term, leaves, size)
    residuals = [s.worker for s in states]
    sent, workers = _send(codec, term, vectors, residuals, draws, [mask] * size)
    if size <= 2:
        new_residuals = [Residual(e, None) for e in workers]
        return _unpack(codec, term, average_decoded(sent), leaves), new_residuals
    chunks = zip(*[np.split(c, size) for c in sent], strict=True)
    averages = [average_decoded(chunk) for chunk in chunks]
    residuals = [s.server for s in states]
    parts = np.split(mask, size)
    passed, servers = _send(codec, term, averages, residuals, draws, parts, first=size)
    new_residuals = [Residual(e, s) for e, s in zip(workers, servers, strict=True)]
    return _unpack(codec, term, np.concatenate(passed), leaves), new_residuals


def init_push(
    codec: BlockCodec,
    term: Any,
    leaves: Leaves,
    size: int,
    context: ExchangeContext,
) -> list[Residual]:
    """Returns the residuals before the first push: no member is a server."""
    return init(codec, term, leaves, 1, context) * size


def push(
    codec: BlockCodec,
    term: Any,
    values: list[Leaves],
    states: list[Residual],
    context: ExchangeContext,
    *,
    by_leaf: bool = False,
    first: int = 0,
) -> tuple[list[Leaves], list[Residual]]:
    """Returns each member's leaves after decoding, and the new residuals.

    Random numbers depend on the members' indices, counted from `first`.
    """
    is_coded = uncompressed.are_compressed(term, values[0], context.paths)
    parts = [uncompressed.select(leaves, is_coded) for leaves in values]
    if not any(is_coded):
        return values, states
    vectors = [_pack(codec, term, part, 1) for part in parts]
    draws = partial(_draw, context)
    if by_leaf:
        block = codec.block_size(term)
        sizes = [
            (number, leaf.size + -leaf.size % block)
            for number, leaf in enumerate(values[0])
            if is_coded[number]
        ]
        draws = partial(_draw_by_leaf, context, sizes)
    masks = [_make_mask(codec, term, parts[0], 1)] * len(vectors)
    residuals = [s.worker for s in states]
    sent, workers = _send(codec, term, vectors, residuals, draws, masks, first)
    decoded = [_unpack(codec, term, c, parts[0]) for c in sent]
    pairs = zip(values, decoded, strict=True)
    results = [uncompressed.merge(leaves, is_coded, part) for leaves, part in pairs]
    return results, [Residual(e, None) for e in workers]


def keeps_residual(term: Any) -> bool:
    """Whether the codec uses error feedback."""
    return bool(getattr(term, "feedback", False))


def _send(
    codec: BlockCodec,
    term: Any,
    values: list[Array],
    residuals: Residuals,
    draws: Callable[[int, int], NDArray[np.float32]],
    masks: Sequence[Array],
    first: int = 0,
) -> tuple[list[Array], Residuals]:
    """Adds the residuals and encodes; returns C(p) and the new residuals."""
    inputs = [v if e is None else v + e for v, e in zip(values, residuals, strict=True)]
    decoded = []
    for member, (p, mask) in enumerate(zip(inputs, masks, strict=True), first):
        optional_mask = [mask] if codec.needs_mask else []
        decoded.append(
            codec.round_trip(term, p, partial(draws, member), *optional_mask)
        )
    if not keeps_residual(term):
        return decoded, residuals
    return decoded, [p - c for p, c in zip(inputs, decoded, strict=True)]


def _draw(context: ExchangeContext, member: int, n: int) -> NDArray[np.float32]:
    """Draws a random number for each value of a vector."""
    return noise.uniform(context.derive_seed(Stream.ROUNDING), context.count, member, n)


def _draw_by_leaf(
    context: ExchangeContext, sizes: Sequence[tuple[int, int]], member: int, n: int
) -> NDArray[np.float32]:
    """Draws random numbers for each leaf separately, given its index and size."""
    seed = context.derive_seed(Stream.ROUNDING)
    numbers = [
        noise.uniform(noise.fold_in(seed, leaf), context.count, member, size)
        for leaf, size in sizes
    ]
    assert sum(size for _, size in sizes) == n
    return np.concatenate(numbers)


def _pack(codec: BlockCodec, term: Any, leaves: Leaves, size: int) -> Array:
    block = codec.block_size(term)
    vector = np.concatenate([_pad(leaf.ravel(), block) for leaf in leaves])
    return _pad(vector, size * block) if size > 2 else vector


def _make_mask(codec: BlockCodec, term: Any, leaves: Leaves, size: int) -> Array:
    """Returns which entries of the packed vector are values, not padding."""
    return _pack(codec, term, [np.ones(leaf.shape, bool) for leaf in leaves], size)


def _pad(vector: Array, multiple: int) -> Array:
    return np.pad(vector, (0, -vector.size % multiple))


def _unpack(codec: BlockCodec, term: Any, vector: Array, leaves: Leaves) -> Leaves:
    """Undoes `_pack`."""
    block, start, result = codec.block_size(term), 0, []
    for leaf in leaves:
        result.append(vector[start : start + leaf.size].reshape(leaf.shape))
        start += leaf.size + -leaf.size % block
    return result
