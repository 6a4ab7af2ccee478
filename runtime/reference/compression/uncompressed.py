"""Selects the leaves that bypass compression, and implements the codec `none`.

A codec compresses the arrays (leaves) that model replicas send to each other, but
usually not all of them. The reference codecs compute a mask with `are_compressed`,
`select` the masked leaves, and `merge` their results back. A leaf stays dense if:

- its path matches a glob pattern in the codec's `exclude`,
- it has fewer than 2 dims and the codec is not declared with `encodes_vectors`,
- it is smaller than one block of `sign` or `onebit`, or
- its `powersgd` factors would be at least half as large as the leaf itself.

Dense leaves get the plain mean over the replicas.
"""

import math
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

from diamond.dsl.vocabulary import OneBit, PowerSgd, Sign, Term
from diamond.dsl.vocabulary.traits import VECTOR_CODECS
from diamond.runtime.reference import vectors
from diamond.runtime.reference.vectors import Array, ExchangeContext, Leaves

ONE_BIT_BLOCK = 1024  # Values per scale in `onebit`, which has no `block` argument.


def are_compressed(term: Any, leaves: Leaves, paths: Sequence[str]) -> list[bool]:
    """Returns a mask that is True for each leaf that the codec compresses.

    Args:
        term: Codec settings from the scheme, for any codec but `none`.
        leaves: One replica's arrays. Only the shapes are used.
        paths: Slash-separated parameter path of each leaf.

    Example:
        >>> import numpy as np
        >>> from diamond.dsl.vocabulary import Int8
        >>> leaves, paths = [np.ones(2), np.ones((2, 3))], ["layer/b", "layer/w"]
        >>> are_compressed(Int8(exclude=("*/w",)), leaves, paths)
        [True, False]
    """
    pairs = zip(leaves, paths, strict=True)
    return [_is_compressed(term, leaf, path) for leaf, path in pairs]


def _is_compressed(term: Any, leaf: Array, path: str) -> bool:
    if any(fnmatchcase(path, pattern) for pattern in term.exclude):
        return False
    if isinstance(term, PowerSgd):
        if leaf.ndim < 2:
            return False
        n, m = choose_matrix_shape(leaf.shape)
        # The factors have shapes [n, rank] and [m, rank].
        return 2 * min(term.rank, n, m) * (n + m) < n * m
    if isinstance(term, Sign | OneBit):
        block = term.block if isinstance(term, Sign) else ONE_BIT_BLOCK
        return leaf.ndim >= 2 and leaf.size >= block
    return leaf.ndim >= 2 or isinstance(term, VECTOR_CODECS)


def select(leaves: Leaves, mask: Sequence[bool]) -> Leaves:
    """Returns the leaves for which `mask` is True."""
    return [leaf for leaf, is_set in zip(leaves, mask, strict=True) if is_set]


def merge(leaves: Leaves, mask: Sequence[bool], replacements: Leaves) -> Leaves:
    """Replaces the leaves for which `mask` is True by `replacements`, in order."""
    remaining = iter(replacements)
    pairs = zip(leaves, mask, strict=True)
    return [next(remaining) if is_set else leaf for leaf, is_set in pairs]


def choose_matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    """Collapses a shape of 2 or more dims to the `(n, m)` that minimizes n + m.

    Example:
        >>> choose_matrix_shape((3, 4, 8)), choose_matrix_shape((3, 7))
        ((12, 8), (3, 7))
    """
    splits = range(1, len(shape))
    candidates = [(math.prod(shape[:k]), math.prod(shape[k:])) for k in splits]
    return min(candidates, key=sum)


def init(
    term: Term, leaves: Leaves, num_replicas: int, context: ExchangeContext
) -> list[None]:
    """Returns None for each replica, since `none` is stateless."""
    return [None] * num_replicas


def mean(
    term: Term, values: list[Leaves], states: list[None], context: ExchangeContext
) -> tuple[Leaves, list[None]]:
    """Returns the uncompressed mean of `values[replica][leaf]`, and `states`."""
    return vectors.average_leaves(values), states
