"""Parses the device groups of an HLO collective and relates them to mesh axes.

`hlo.py` uses this module to determine which axes a collective runs over. Devices are
numbered in row-major mesh order. Depending on the JAX version, XLA prints the groups
along the inner axis of a 2 x 2 mesh in one of three notations:

    replica_groups={{0,1},{2,3}}               explicit lists
    replica_groups=[2,2]<=[4]                  a reshaped, optionally transposed iota
    replica_groups=mesh['a'=2,'b'=2] {'b'}     named axes
"""

import math
import re
from collections.abc import Iterable, Sequence

import numpy as np

from diamond.compiler.plan import Pairs

_LIST_GROUPS = re.compile(r"replica_groups=\{(\{[0-9,]*\}(?:,\{[0-9,]*\})*)?\}")
_IOTA_GROUPS = re.compile(
    r"replica_groups=\[([0-9,]+)\]<=\[([0-9,]+)\](?:T\(([0-9,]+)\))?"
)
_MESH_GROUPS = re.compile(r"replica_groups=mesh\[([^\]]*)\]\s*\{([^}]*)\}")
_PAIRS = re.compile(r"source_target_pairs=\{((?:\{[0-9,]*\},?)*)\}")
_AXIS = r"'([^']+)'(?::\(([0-9]+)\)([0-9]+))?"  # 'chip' or 'chip':(2)4
_AXIS_LIST = re.compile(rf"\s*({_AXIS}(\s*,\s*{_AXIS})*)?\s*")
_SIZE = r"'([^']+)'=([0-9]+)"  # 'chip'=8
_SIZE_LIST = re.compile(rf"\s*{_SIZE}(\s*,\s*{_SIZE})*\s*")

Groups = frozenset[frozenset[int]]  # Sets of device ids.
Shape = tuple[int, ...]


def parse_groups(line: str, num_devices: int) -> Groups | None:
    """Returns the groups of devices that communicate in an HLO instruction.

    For a permute, each source-target pair forms a group. Returns None for an
    unsupported form of the named-axis notation.

    Example:
        >>> sorted(map(sorted, parse_groups("replica_groups=[2,2]<=[4]", 4)))
        [[0, 1], [2, 3]]
    """
    if match := _MESH_GROUPS.search(line):
        return _parse_mesh_groups(match[1], match[2], num_devices)
    if match := _IOTA_GROUPS.search(line):
        group_shape, iota_shape, permutation = map(_parse_ints, match.groups(""))
        ids = np.arange(math.prod(iota_shape)).reshape(iota_shape)
        ids = ids.transpose(permutation) if permutation else ids
        return _freeze_groups(ids.reshape(group_shape).tolist())
    # HLO treats an empty list as one group of all devices.
    rows = _parse_rows(_LIST_GROUPS.search(line) or _PAIRS.search(line))
    return _freeze_groups(rows) if rows else _freeze_groups([range(num_devices)])


def find_spanned_axes(groups: Groups, mesh_shape: Shape) -> list[int]:
    """Returns the indices of the mesh axes along which any group's devices differ."""
    coords = list(np.ndindex(mesh_shape))
    return [
        axis
        for axis in range(len(mesh_shape))
        if any(len({coords[device][axis] for device in group}) > 1 for group in groups)
    ]


def make_axis_groups(mesh_shape: Shape, axes: Sequence[int]) -> Groups:
    """Returns the groups of a collective that spans the given mesh axes entirely."""
    ids = np.arange(math.prod(mesh_shape)).reshape(mesh_shape)
    ids = np.moveaxis(ids, axes, range(-len(axes), 0))
    return _freeze_groups(
        ids.reshape(-1, math.prod(mesh_shape[a] for a in axes)).tolist()
    )


def parse_permute(
    line: str, mesh_shape: Shape, axes: Sequence[int]
) -> tuple[Pairs, bool] | None:
    """Parses the source-target pairs of a permute that spans the mesh `axes`.

    Returns:
        The sorted pairs as row-major ranks along `axes`, and whether every position on
        the other axes uses the same pairs. None if the instruction has no pairs.
    """
    match = _PAIRS.search(line)
    if match is None:
        return None
    # Within a group, ascending device ids are in row-major order.
    groups = make_axis_groups(mesh_shape, axes)
    ranks = {device: i for group in groups for i, device in enumerate(sorted(group))}
    device_pairs = _parse_rows(match)
    patterns = {
        frozenset((ranks[src], ranks[dst]) for src, dst in device_pairs if src in group)
        for group in groups
    }
    rank_pairs = {pair for pattern in patterns for pair in pattern}
    return tuple(sorted(rank_pairs)), len(patterns) == 1


def _parse_mesh_groups(mesh: str, axes: str, num_devices: int) -> Groups | None:
    """Parses the two parts of `mesh[...] {...}`, or returns None if unsupported.

    A sub-axis such as `'chip':(2)4` reshapes the axis to `[2, 4, rest]` and
    communicates along the middle factor.
    """
    if not (_SIZE_LIST.fullmatch(mesh) and _AXIS_LIST.fullmatch(axes)):
        return None
    sizes = {name: int(size) for name, size in re.findall(_SIZE, mesh)}
    if math.prod(sizes.values()) != num_devices:
        return None
    # Factor every axis the same way. A full axis is [1, size, 1], and an axis without
    # communication is [size, 1, 1].
    factors: dict[str, tuple[int, int]] = {}
    for name, outer_text, inner_text in re.findall(_AXIS, axes):
        if name not in sizes or name in factors:
            return None
        if outer_text:
            factors[name] = (int(outer_text), int(inner_text))
        else:
            factors[name] = (1, sizes[name])
    shape: list[int] = []
    for name, size in sizes.items():
        outer, inner = factors.get(name, (size, 1))
        if outer * inner == 0 or size % (outer * inner):
            return None
        shape += [outer, inner, size // (outer * inner)]
    middle_factors = range(1, len(shape), 3)
    return make_axis_groups(tuple(shape), middle_factors)


def _freeze_groups(rows: Iterable[Iterable[int]]) -> Groups:
    return frozenset(map(frozenset, rows))


def _parse_rows(match: re.Match[str] | None) -> list[tuple[int, ...]]:
    """Parses matched text such as `{{0,1},{2,3}}`. No match gives no rows."""
    rows = re.findall(r"\{([0-9,]+)\}", match[0]) if match else []
    return [_parse_ints(row) for row in rows]


def _parse_ints(text: str) -> tuple[int, ...]:
    return tuple(int(number) for number in text.split(",") if number)
