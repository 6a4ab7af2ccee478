"""Selects the leaves that a reference codec compresses.

A codec compresses the arrays (leaves) that model replicas send to each other, but
usually not all of them. A leaf stays dense if:

- its path matches a glob pattern in the codec's `exclude`,
- it has fewer than 2 dims and the codec is not declared with `encodes_vectors`,
- it is smaller than one block of `sign` or `onebit`, or
- its `powersgd` factors would be at least half as large as the leaf itself.

Dense leaves get the plain mean over the replicas.
"""

import math
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import numpy as np

from diamond.compiler.step.task import ArrayRole
from diamond.dsl.vocabulary import OneBit, PowerSgd, Sign
from diamond.dsl.vocabulary.queries.traits import VECTOR_CODECS
from diamond.runtime.core.reference.vectors import Array, Leaves

ONE_BIT_BLOCK = 1024  # Values per scale in `onebit`, which has no `block` argument.


def find_compressed_leaves(
    config: Any,
    leaves: Leaves,
    paths: Sequence[str],
    roles: Mapping[str, ArrayRole] = {},
) -> list[int]:
    """Returns the indices of the leaves that the codec compresses.

    Args:
        config: Codec settings from the scheme, for any codec but `none`.
        leaves: One replica's arrays. Only the shapes are used.
        paths: Slash-separated parameter path of each leaf.
        roles: Those that `powersgd` goes by.

    Example:
        >>> from diamond.dsl.vocabulary import Int8
        >>> leaves, paths = [np.ones(2), np.ones((2, 3))], ["layer/b", "layer/w"]
        >>> find_compressed_leaves(Int8(exclude=("*/w",)), leaves, paths)
        [0]
    """
    return [
        i
        for i, leaf in enumerate(leaves)
        if _is_compressed(config, leaf, paths[i], roles.get(paths[i]))
    ]


def _is_compressed(config: Any, leaf: Array, path: str, role: ArrayRole | None) -> bool:
    if any(fnmatchcase(path, pattern) for pattern in config.exclude):
        return False
    if leaf.ndim < 2:
        return isinstance(config, VECTOR_CODECS)
    if isinstance(config, PowerSgd):
        if role and role.kind not in ("matrix", "head", "table"):
            return False
        n, m = list_matrices(leaf, role).shape[-2:]
        # The factors have shapes [n, rank] and [m, rank].
        return bool(2 * min(config.rank, n, m) * (n + m) < n * m)
    if isinstance(config, Sign | OneBit):
        block = config.block if isinstance(config, Sign) else ONE_BIT_BLOCK
        return leaf.size >= block
    return True


def list_matrices(leaf: Array, role: ArrayRole | None) -> Array:
    """Returns a leaf as a stack `[count, n, m]`, or without a role as one matrix."""
    if role is None:
        return leaf.reshape(choose_matrix_shape(leaf.shape))
    dims = *role.inputs, *role.outputs
    n, m = (
        math.prod(leaf.shape[x] for x in side) for side in (role.inputs, role.outputs)
    )
    return np.moveaxis(leaf, dims, range(-len(dims), 0)).reshape(-1, n, m)


def choose_matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    """Collapses a shape of 2 or more dims to the `(n, m)` that minimizes n + m.

    Example:
        >>> choose_matrix_shape((3, 4, 8)), choose_matrix_shape((3, 7))
        ((12, 8), (3, 7))
    """
    splits = range(1, len(shape))
    candidates = [(math.prod(shape[:k]), math.prod(shape[k:])) for k in splits]
    return min(candidates, key=sum)
