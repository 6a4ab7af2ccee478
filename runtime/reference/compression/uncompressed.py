"""Which leaves a codec compresses, and which are sent uncompressed.

A leaf is dense, that is, sent uncompressed, in any of these cases:

- its path matches a shell pattern of the codec's `exclude`;
- it has fewer than 2 dims, and the codec does not take `encodes_vectors`;
- the codec is `sign` or `onebit` and the leaf is smaller than a block;
- the codec is `powersgd` and the factors would not be less than half as large as the
  leaf.

The mean of a dense leaf is sum_i v_i (1/N).
"""

import math
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

from diamond.dsl.vocabulary import OneBit, PowerSgd, Sign
from diamond.dsl.vocabulary.traits import VECTOR_CODECS
from diamond.runtime.reference.vectors import Array, Leaves, average

ONE_BIT_BLOCK = 1024


def are_compressed(term: Any, leaves: Leaves, paths: Sequence[str]) -> list[bool]:
    """Returns for each leaf whether the codec compresses it.

    Example:
        >>> import numpy as np
        >>> from diamond.dsl.vocabulary import Int8
        >>> leaves, paths = [np.ones(2), np.ones((2, 3))], ["layer/b", "layer/w"]
        >>> are_compressed(Int8(exclude=("*/w",)), leaves, paths)
        [True, False]
    """
    pairs = zip(leaves, paths, strict=True)
    return [_is_coded(term, leaf, path) for leaf, path in pairs]


def _is_coded(term: Any, leaf: Array, path: str) -> bool:
    if any(fnmatchcase(path, pattern) for pattern in term.exclude):
        return False
    if isinstance(term, PowerSgd):
        return leaf.ndim >= 2 and is_worth_factors(term, leaf.shape)
    if isinstance(term, Sign | OneBit):
        block = term.block if isinstance(term, Sign) else ONE_BIT_BLOCK
        return leaf.ndim >= 2 and leaf.size >= block
    return leaf.ndim >= 2 or isinstance(term, VECTOR_CODECS)


def select(leaves: Leaves, coded: Sequence[bool]) -> Leaves:
    """Returns only the compressed leaves."""
    return [leaf for leaf, is_coded in zip(leaves, coded, strict=True) if is_coded]


def merge(others: Leaves, coded: Sequence[bool], results: Leaves) -> Leaves:
    """Inserts the results of the compressed leaves among the others."""
    rest = iter(results)
    pairs = zip(others, coded, strict=True)
    return [next(rest) if is_coded else other for other, is_coded in pairs]


def mean_of_all(values: list[Leaves]) -> Leaves:
    """Returns the mean of each leaf, as if all were dense."""
    return [average(column) for column in zip(*values, strict=True)]


def is_worth_factors(term: PowerSgd, shape: tuple[int, ...]) -> bool:
    """Whether the factors are less than half as large as the matrix.

    Example:
        >>> (
        ...     is_worth_factors(PowerSgd(rank=1), (8, 8)),
        ...     is_worth_factors(PowerSgd(rank=2), (8, 8)),
        ... )
        (True, False)
    """
    n, m = matrix_shape(shape)
    return 2 * min(term.rank, n, m) * (n + m) < n * m


def matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    """Returns n and m of the matrix for a leaf, with the smallest n + m.

    Example:
        >>> matrix_shape((3, 4, 8)), matrix_shape((3, 7))
        ((12, 8), (3, 7))
    """
    cuts = [(math.prod(shape[:k]), math.prod(shape[k:])) for k in range(1, len(shape))]
    return min(cuts, key=sum)
