"""Splits collectives into pieces, so that a site's upload and download overlap.

A *collective* is an operation on one array, its *operand*, from each site, such as an
all-reduce. A *batch* is here a set of collectives whose operands the sites send to the
coordinator together. With pieces, a site downloads the first results while it still
uploads. The batch then takes about as long as the longer of upload and download, and
not their sum.

A collective combines or moves each element independently of its neighbours, so it can
be computed on any range of elements by itself. For that, an operand is seen as a
matrix, and a piece is a range of its columns. In an all-to-all or a reduce-scatter,
which send each site a different part, the matrix has a row for each site. Otherwise it
has a single row. In an all-to-all or an all-gather, a site's result includes a row of
its own operand. The coordinator does not send that row back, which saves bytes.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from diamond.compiler.actors.collectives import Contribution, evaluate_collective
from diamond.runtime.actors.messages import DTYPES, Array, Layouts

# A batch is cut into about `NUM_PIECES` pieces. Fewer would lengthen the upload of the
# first piece, during which nothing is downloaded. More would waste bytes, since each
# has about 150 bytes of headers.
MIN_PIECE_BYTES = 4096
NUM_PIECES = 16
# Each piece also takes the coordinator about a millisecond. Cutting finer than
# `SMALL_BYTES` shortens the transfer by more than that only on a slow link. Such small
# pieces are therefore used only in a batch with an all-gather or an all-to-all. These
# carry compressed values, and compression suggests a slow link.
SMALL_BYTES = 2**15
# The coordinator holds one piece of every site at once. To bound that memory, a large
# batch is cut into `PIECES_PER_SITE` pieces for each site of the group, though this
# rule makes no piece smaller than `LARGE_BYTES`.
LARGE_BYTES = 2**17
PIECES_PER_SITE = 8

SHARED_KINDS = ("all-reduce", "all-gather")  # Every site gets the same result.
_HAS_ROW_PER_TARGET = ("all-to-all", "reduce-scatter")
_HAS_ROW_PER_SOURCE = ("all-to-all", "all-gather")


class _Span(NamedTuple):
    """A range of columns of the collective with the index `op`."""

    op: int
    columns: slice


class Pieces:
    """The pieces of one batch. Sites and coordinator derive the same ones.

    A site's *position* is its index within the group.

    Args:
        ops: The `(kind, is_max, pairs)` of each collective. `is_max` makes an
            all-reduce take the maximum, and `pairs` has the sources and targets of a
            collective-permute.
        layouts: The type and shape of each operand.
        group_size: Number of sites that take part.

    Attributes:
        sent: The layouts of each piece that a site sends. There is at least one.
        received: The layouts of each piece that it gets in return.
        shared: The layouts of the results of `SHARED_KINDS`, as matrices.
        kinds: The kind of each collective.

    Example:
        >>> pieces = Pieces([("all-to-all", False, ())], [("uint8", (4, 32000))], 4)
        >>> len(pieces.sent), pieces.sent[0]
        (16, [('uint8', (3, 2000))])
    """

    def __init__(
        self, ops: Sequence[Sequence[Any]], layouts: Layouts, group_size: int
    ) -> None:
        self._ops = ops
        self._layouts = layouts
        self._size = group_size
        self.kinds = [op[0] for op in ops]
        others = group_size - 1
        rows_up = [
            {"all-to-all": others, "reduce-scatter": group_size}.get(kind, 1)
            for kind in self.kinds
        ]
        rows_down = [others if k in _HAS_ROW_PER_SOURCE else 1 for k in self.kinds]
        self._widths = [
            math.prod(shape[kind in _HAS_ROW_PER_TARGET :])
            for kind, (_, shape) in zip(self.kinds, layouts, strict=True)
        ]
        column_bytes = [
            DTYPES[dtype].itemsize * max(up, down, 1)
            for (dtype, _), up, down in zip(layouts, rows_up, rows_down, strict=True)
        ]
        capacity = self._choose_capacity(column_bytes)
        self._spans = _cut(self._widths, column_bytes, capacity)
        self.sent, self.received = map(self._list_layouts, (rows_up, rows_down))
        self.shared: Layouts = [
            (dtype, (group_size if kind in _HAS_ROW_PER_SOURCE else 1, width))
            for kind, (dtype, _), width in zip(
                self.kinds, layouts, self._widths, strict=True
            )
            if kind in SHARED_KINDS and group_size > 1
        ]

    def split(self, operands: Sequence[Array], position: int) -> list[list[Array]]:
        """Returns the arrays of each piece that a site sends."""
        matrices = [self._to_matrix(op, x) for op, x in enumerate(operands)]
        for op, kind in enumerate(self.kinds):
            if kind == "all-to-all":
                matrices[op] = np.delete(matrices[op], position, axis=0)
        return [[matrices[op][:, cut] for op, cut in spans] for spans in self._spans]

    def evaluate(
        self, index: int, uploads: Sequence[Sequence[Array]]
    ) -> list[list[Array]]:
        """Computes the collectives on piece `index`, and returns each site's reply.

        Both `uploads` and the replies are ordered by the sites' positions.
        """
        replies: list[list[Array]] = [[] for _ in uploads]
        for i, (op, _) in enumerate(self._spans[index]):
            kind, is_max, pairs = self._ops[op]
            operands = [upload[i] for upload in uploads]
            # In an all-to-all, a site has left out the row that is meant for itself.
            # Zeros take its place, and are removed from that site's result below.
            if kind == "all-to-all":
                operands = [np.insert(x, p, 0, axis=0) for p, x in enumerate(operands)]
            elif kind != "reduce-scatter":
                operands = [x[0] for x in operands]
            contributions = [Contribution(kind, x, is_max, pairs) for x in operands]
            for position, result in enumerate(evaluate_collective(contributions)):
                if kind in _HAS_ROW_PER_SOURCE:
                    replies[position].append(np.delete(result, position, axis=0))
                else:
                    replies[position].append(result[None])
        return replies

    def join(
        self,
        replies: Sequence[Sequence[Array]],
        operands: Sequence[Array],
        position: int,
    ) -> list[Array]:
        """Returns a site's results, given the replies to all its pieces."""
        results = []
        for kind, x, width in zip(self.kinds, operands, self._widths, strict=True):
            rows = self._size if kind in _HAS_ROW_PER_SOURCE else 1
            results.append(np.empty((rows, width), x.dtype))
        others = np.arange(self._size) != position
        for spans, arrays in zip(self._spans, replies, strict=True):
            for (op, cut), array in zip(spans, arrays, strict=True):
                is_stacked = self.kinds[op] in _HAS_ROW_PER_SOURCE
                results[op][others if is_stacked else slice(None), cut] = array
        for op, (kind, x) in enumerate(zip(self.kinds, operands, strict=True)):
            if kind in _HAS_ROW_PER_SOURCE:
                own = x[position] if kind == "all-to-all" else x
                results[op][position] = own.reshape(-1)
            shapes = {
                "all-gather": (self._size, *x.shape),
                "reduce-scatter": x.shape[1:],
            }
            results[op] = results[op].reshape(shapes.get(kind, x.shape))
        return results

    def join_shared(
        self, uploads: Sequence[Sequence[Array]], replies: Sequence[Sequence[Array]]
    ) -> list[Array]:
        """Returns the results that all sites get alike, in the layouts of `shared`.

        `uploads` and `replies` are all the pieces that the site at position 0 has sent
        and received.
        """
        ops = [op for op, kind in enumerate(self.kinds) if kind in SHARED_KINDS]
        results = [np.empty(shape, DTYPES[dtype]) for dtype, shape in self.shared]
        by_op = dict(zip(ops, results, strict=True))
        for piece in zip(self._spans, uploads, replies, strict=True):
            for (op, cut), own, reply in zip(*piece, strict=True):
                if op in by_op:
                    is_stacked = self.kinds[op] in _HAS_ROW_PER_SOURCE
                    by_op[op][:, cut] = np.vstack([own, reply]) if is_stacked else reply
        return results

    def _choose_capacity(self, column_bytes: Sequence[int]) -> int:
        """Returns a piece's size in bytes, given the size of one column per operand."""
        total = sum(
            w * size for w, size in zip(self._widths, column_bytes, strict=True)
        )
        is_compressed = any(kind in _HAS_ROW_PER_SOURCE for kind in self.kinds)
        least = (
            MIN_PIECE_BYTES if is_compressed and total > SMALL_BYTES else SMALL_BYTES
        )
        most = max(LARGE_BYTES, total / (PIECES_PER_SITE * self._size))
        return math.ceil(min(max(total / NUM_PIECES, least), most))

    def _to_matrix(self, op: int, operand: Array) -> Array:
        rows = self._size if self.kinds[op] in _HAS_ROW_PER_TARGET else 1
        return operand.reshape(rows, self._widths[op])

    def _list_layouts(self, rows: Sequence[int]) -> list[Layouts]:
        return [
            [(self._layouts[op][0], (rows[op], c.stop - c.start)) for op, c in spans]
            for spans in self._spans
        ]


def _cut(
    widths: Sequence[int], column_bytes: Sequence[int], capacity: int
) -> list[list[_Span]]:
    """Fills piece after piece, so that few arrays appear in more than one."""
    pieces: list[list[_Span]] = [[]]
    room = capacity
    for op, (width, size) in enumerate(zip(widths, column_bytes, strict=True)):
        start = 0
        while start < width:
            if room <= 0:
                pieces.append([])
                room = capacity
            stop = min(width, start + math.ceil(room / size))
            pieces[-1].append(_Span(op, slice(start, stop)))
            room -= (stop - start) * size
            start = stop
    return pieces
