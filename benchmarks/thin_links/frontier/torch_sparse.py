"""The exchange of SparseLoCo and DeMo: the largest values of each tile, packed.

    e <- decay e + weight T(v)
    s  = Q(the k largest |e| of each tile);   e <- e - s
    y  = T^-1(the mean of s over the hosts that sent each place)

T is the identity or an orthonormal DCT-II along both sides of a tile. It is linear, so
e stays transformed, which saves DeMo one of its three transforms. Q rounds to bfloat16,
or to the mean of one of four bins of a tensor's values, 1.5 deviations wide.

A message is one string of bytes, and a round is one all-gather. A place takes as many
bits as its tile needs: 12 for 64 x 64. The authors' code sends 64 bits for each, and
gathers tensor by tensor.

References: A. Sarfi et al., arXiv 2508.15706, 2025 (SparseLoCo); B. Peng et al., arXiv
2411.19870, 2024 (DeMo).
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.thin_links.frontier.torch_recipe import Sparsity

NUM_BINS, BIN_WIDTH = 4, 1.5

# From this host's message to those of all, `[hosts, bytes]`.
Gather = Callable[[np.ndarray], np.ndarray]


class Tiles(NamedTuple):
    """All tiles of one shape.

    Attributes:
        span: Where they lie in a vector of all values, one after the other.
        shape: Rows and columns of a tile.
        k: Values that a tile sends.
    """

    span: slice
    shape: tuple[int, int]
    k: int

    @property
    def size(self) -> int:
        """Values of a tile."""
        return math.prod(self.shape)

    @property
    def starts(self) -> np.ndarray:
        """For each value that is sent, where its tile begins."""
        return np.arange(self.span.start, self.span.stop, self.size).repeat(self.k)

    @property
    def width(self) -> int:
        """Bits of a place."""
        return (self.size - 1).bit_length()


class SparseMean:
    """A host's side of the exchange, with what it has not sent yet.

    Args:
        tensors: Vectors and matrices like those that will be averaged.
        sparsity: The settings.
        gather: Exchanges the messages.
    """

    def __init__(
        self, tensors: Sequence[torch.Tensor], sparsity: Sparsity, gather: Gather
    ) -> None:
        self._sparsity, self._gather = sparsity, gather
        self._error = tensors[0].new_zeros(sum(tensor.numel() for tensor in tensors))
        self._buffer = torch.empty_like(self._error)
        by_shape = defaultdict[tuple[int, int], list[int]](list)
        for index, tensor in enumerate(tensors):
            sides = torch.atleast_2d(tensor).shape
            by_shape[tuple(find_side(n, sparsity.tile) for n in sides)].append(index)

        # Each tensor's view of the buffer, `[tiles down, rows, tiles across, columns]`.
        self._views: dict[int, torch.Tensor] = {}
        self._groups: list[Tiles] = []
        owners, stop = [], 0
        for (rows, columns), indices in by_shape.items():
            first, size = stop, rows * columns
            k = min(size, max(sparsity.at_least, round(sparsity.density * size)))
            for index in indices:
                start, stop = stop, stop + tensors[index].numel()
                across = tensors[index].shape[-1] // columns
                tiles = self._buffer[start:stop].view(-1, across, rows, columns)
                self._views[index] = tiles.transpose(1, 2)
                owners.append(np.full((stop - start) // size * k, index))
            self._groups.append(Tiles(slice(first, stop), (rows, columns), k))
        # For each value that is sent, its tensor.
        self._owners = np.concatenate(owners)
        self._starts = [group.starts for group in self._groups]
        self._bases = {
            side: make_dct(side).to(self._error) for shape in by_shape for side in shape
        }

    @torch.no_grad()
    def average(self, tensors: Sequence[torch.Tensor], weight: float = 1.0) -> None:
        """Replaces tensors with the mean y of all hosts."""
        for index, view in self._views.items():
            view.copy_(tensors[index].view(view.shape))
        self._transform(is_inverse=False)
        self._error.mul_(self._sparsity.decay).add_(self._buffer, alpha=weight)

        message = self._encode()
        places, values = self._decode(message)
        self._error.numpy()[places] -= values

        received = [self._decode(row) for row in self._gather(message)]
        total, senders = self._buffer.zero_().numpy(), np.zeros(len(self._error), "u1")
        for places, _ in received:
            senders[places] += 1
        for places, values in received:
            total[places] += values / senders[places]
        self._transform(is_inverse=True)
        for index, view in self._views.items():
            tensors[index].view(view.shape).copy_(view)

    def _transform(self, *, is_inverse: bool) -> None:
        if not self._sparsity.has_dct:
            return
        for group in self._groups:
            tiles = self._buffer[group.span].view(-1, *group.shape)
            left, right = (self._bases[side] for side in group.shape)
            left, right = (left.T, right) if is_inverse else (left, right.T)
            torch.matmul(left, tiles @ right, out=tiles)

    def _encode(self) -> np.ndarray:
        """Returns the places of each group of tiles, and then all values."""
        error, parts, selected = self._error.numpy(), [], []
        for group, starts in zip(self._groups, self._starts, strict=True):
            # NumPy's selection is vectorized, and faster than `torch.topk`.
            sizes = np.abs(error[group.span]).reshape(-1, group.size)
            places = np.argpartition(sizes, -group.k)[:, -group.k :].ravel()
            parts.append(pack(places, group.width))
            selected.append(error[starts + places])
        values = np.concatenate(selected)
        if self._sparsity.bits == 16:
            parts.append(torch.from_numpy(values).bfloat16().view(torch.uint8).numpy())
        else:
            codes, levels = quantize(values, self._owners)
            parts += [pack(codes, 2), levels.view(np.uint8)]
        return np.concatenate(parts)

    def _decode(self, message: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns places in the vector of all values, and the values there."""
        places, dtype = [], self._error.numpy().dtype
        for group, starts in zip(self._groups, self._starts, strict=True):
            within, message = unpack(message, group.width, len(starts))
            places.append(starts + within)
        if self._sparsity.bits == 16:
            halves = torch.from_numpy(message.copy()).view(torch.bfloat16)
            return np.concatenate(places), halves.to(self._error.dtype).numpy()
        codes, levels = unpack(message, 2, len(self._owners))
        values = levels.view(dtype)[self._owners * NUM_BINS + codes]
        return np.concatenate(places), values


def find_side(length: int, tile: int) -> int:
    """Returns the largest divisor of a length up to `tile`."""
    return next(side for side in range(tile, 0, -1) if length % side == 0)


def make_dct(size: int) -> torch.Tensor:
    """Returns the orthonormal DCT-II, `[frequencies, places]`."""
    places = torch.arange(size, dtype=torch.float64)
    waves = torch.cos(math.pi / size * places[:, None] * (places + 0.5))
    return waves / torch.linalg.vector_norm(waves, dim=1, keepdim=True)


def quantize(values: np.ndarray, owners: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns each value's bin, and the bins' means, tensor after tensor."""
    counts = np.bincount(owners)
    centred = values - (np.bincount(owners, values) / counts)[owners]
    deviations = np.sqrt(np.bincount(owners, centred**2) / np.maximum(counts - 1, 1))
    widths = np.where(deviations > 0, BIN_WIDTH * deviations, 1)
    codes = np.rint(centred / widths[owners]).astype(int) + NUM_BINS // 2
    codes = codes.clip(0, NUM_BINS - 1)
    bins, num_bins = owners * NUM_BINS + codes, len(counts) * NUM_BINS
    sizes = np.maximum(np.bincount(bins, minlength=num_bins), 1)
    return codes, (np.bincount(bins, values, num_bins) / sizes).astype(values.dtype)


def pack(numbers: np.ndarray, width: int) -> np.ndarray:
    """Returns `width` bits of each number as bytes: all lowest bits, then the next."""
    shifts = np.arange(width, dtype=np.int32)[:, None]
    return np.packbits((numbers.astype(np.int32) >> shifts).astype(np.uint8) & 1)


def unpack(data: np.ndarray, width: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the numbers that `pack` has put first in some bytes, and the rest."""
    bits = np.unpackbits(data, count=width * count).reshape(width, count)
    shifts = np.arange(width, dtype=np.int32)[:, None]
    numbers = (bits.astype(np.int32) << shifts).sum(axis=0, dtype=np.int32)
    return numbers, data[math.ceil(width * count / 8) :]
