"""Reads the collectives of a compiled module from its HLO text.

Nothing is skipped silently. A collective gets a mark if its groups are not whole mesh
axes, or if it is unknown how often it runs, as in a loop of unknown length or an
unnamed branch. No plan has marks, so the certificate then fails.
"""

import re
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from diamond.compiler.plan import Message, Pairs
from diamond.compiler.plan.scopes import parse_branch_fractions, parse_innermost_scope

_KINDS = (
    "all-reduce",
    "all-gather",
    "ragged-all-to-all",
    "all-to-all",
    "reduce-scatter",
    "collective-permute",
    "collective-broadcast",
    "send",
    "recv",
    "infeed",
    "outfeed",
)
_LINE = re.compile(
    rf"= (?P<result>.*?) (?P<kind>{'|'.join(_KINDS)})(?P<start>-start)?\("
)
_ARRAY = re.compile(r"\b([a-z]+[0-9]+[a-z0-9]*|pred)\[([0-9,]*)\]")
_LISTED = re.compile(r"replica_groups=\{(\{[0-9,]*\}(?:,\{[0-9,]*\})*)?\}")
_IOTA = re.compile(r"replica_groups=\[([0-9,]+)\]<=\[([0-9,]+)\](?:T\(([0-9,]+)\))?")
_PAIRS = re.compile(r"source_target_pairs=\{((?:\{[0-9,]*\},?)*)\}")
_NAMED = re.compile(r"replica_groups=mesh\[([^\]]*)\]\s*\{([^}]*)\}")
_CROSSED = r"'([^']+)'(?::\(([0-9]+)\)([0-9]+))?"
_AXIS = re.compile(_CROSSED)
_AXES = re.compile(rf"\s*({_CROSSED}(\s*,\s*{_CROSSED})*)?\s*")
_SIZES = re.compile(r"\s*'[^']+'=[0-9]+(\s*,\s*'[^']+'=[0-9]+)*\s*")
_SIZE = re.compile(r"'([^']+)'=([0-9]+)")
_COMPUTATION = re.compile(r"^(?:ENTRY )?%?(?P<name>[\w.\-]+) \(.*\{$")
_CALLED = re.compile(r"(\w+)=\{?(%[\w.\-]+(?:, ?%[\w.\-]+)*)\}?")
_TRIPS = re.compile(r'"known_trip_count":\{"n":"([0-9]+)"')
_BRANCHES = {"branch_computations", "true_computation", "false_computation"}
_REPEATS = {"body", "condition"}

PART, LOOP, BRANCH = "part of", "a loop over", "a branch over"
UNREAD = "unreadable groups of"

Groups = frozenset[frozenset[int]]


class _Call(NamedTuple):
    """A call of a computation: caller, number of calls, and whether it is a branch."""

    caller: str
    turns: int | None
    is_branch: bool


Callers = dict[str, list[_Call]]


class Collective(NamedTuple):
    """A collective of a compiled program.

    Attributes:
        exchange: Name of the exchange whose scope it was traced in, or None.
        crossed: Mesh axes over which it communicates, outermost first.
        messages: The operands of one device, one message per element type; for a
            permute with its pairs, as ranks along the crossed axes.
        line: The line of HLO.
        times: How often it runs in one run of the module; in a branch, how often the
            condition is evaluated.
        turns: In a branch, the fraction of these times in which each stage of a
            pipeline runs it.
        marks: Why it cannot match a plan: its groups are parts of axes or unreadable,
            or it is in a loop or branch that runs an unknown number of times.
    """

    exchange: str | None
    crossed: tuple[str, ...]
    messages: tuple[Message, ...]
    line: str
    times: int = 1
    turns: tuple[Fraction, ...] = ()
    marks: tuple[str, ...] = ()

    @property
    def axes(self) -> tuple[str, ...]:
        """The crossed axes; if there are marks, one text of both."""
        if not self.marks:
            return self.crossed
        return (" ".join([*self.marks, " x ".join(self.crossed)]),)

    @property
    def is_counted(self) -> bool:
        """Whether the number of runs is known."""
        return not {LOOP, BRANCH} & {*self.marks}


def read_collectives(text: str, axes: dict[str, int]) -> tuple[Collective, ...]:
    """Reads the collectives of a compiled module that communicate between devices.

    Args:
        text: The module's text.
        axes: Sizes of the mesh axes, outermost first.
    """
    collectives: list[Collective] = []
    computations = _split_computations(text)
    callers = _find_callers(computations)
    for name, lines in computations.items():
        times, is_branch = _count_runs(name, callers), _is_branch(name, callers)
        for line in lines:
            collective = _read(line, axes)
            if collective is None or not collective.crossed:
                continue
            if times is None:
                collective = _mark(collective, LOOP)
            elif is_branch:
                turns = parse_branch_fractions(line)
                collective = collective._replace(times=times, turns=turns)
                collective = collective if turns else _mark(collective, BRANCH)
            else:
                collective = collective._replace(times=times)
            collectives.append(collective)
    return tuple(collectives)


def _mark(collective: Collective, mark: str) -> Collective:
    return collective._replace(marks=(mark, *collective.marks))


def _split_computations(text: str) -> dict[str, list[str]]:
    """Returns the lines of each computation of a module, by its name."""
    computations: dict[str, list[str]] = {"": []}
    name = ""
    for line in text.splitlines():
        head = _COMPUTATION.match(line)
        name = head["name"] if head else name
        computations.setdefault(name, []).append(line)
    return computations


def _find_callers(computations: dict[str, list[str]]) -> Callers:
    """Returns the calls of each computation."""
    callers: Callers = {}
    for name, lines in computations.items():
        for line in lines:
            # A module has thousands of lines, and most of them call nothing: finding a
            # substring is much faster than matching a pattern.
            if "=%" not in line and "={%" not in line:
                continue
            for attribute, callees in _CALLED.findall(line):
                call = _Call(
                    name, _count_turns(attribute, line), attribute in _BRANCHES
                )
                for callee in re.findall(r"%([\w.\-]+)", callees):
                    callers.setdefault(callee, []).append(call)
    return callers


def _count_runs(name: str, callers: Callers) -> int | None:
    """Returns how often a computation runs, as if each branch were always taken.

    It is 1 if nothing calls it, and None in a loop of unknown length.
    """
    if name not in callers:
        return 1
    total = 0
    for call in callers[name]:
        outside = _count_runs(call.caller, callers)
        if call.turns is None or outside is None:
            return None
        total += call.turns * outside
    return total


def _is_branch(name: str, callers: Callers) -> bool:
    """Whether a computation is a branch, or called in one."""
    return any(
        call.is_branch or _is_branch(call.caller, callers)
        for call in callers.get(name, ())
    )


def _count_turns(attribute: str, line: str) -> int | None:
    if attribute not in _REPEATS:
        return 1
    count = _TRIPS.search(line)
    return int(count[1]) if attribute == "body" and count else None


def _read(line: str, axes: dict[str, int]) -> Collective | None:
    match = _LINE.search(line) if any(kind in line for kind in _KINDS) else None
    if match is None:
        return None
    groups = _groups(line, int(np.prod(list(axes.values()), dtype=int)))
    crossed, marks = _find_crossed_axes(line, groups, axes)
    kind, size = match["kind"], max(map(len, groups)) if groups else 1
    pairs = _pairs_along(line, axes, crossed)
    messages = tuple(
        Message(kind, dtype, elements, pairs=pairs)  # type: ignore[arg-type]
        for dtype, elements in _operands(kind, match, size)
    )
    return Collective(
        parse_innermost_scope(line), crossed, messages, line.strip(), marks=marks
    )


def _operands(kind: str, match: re.Match[str], size: int) -> list[tuple[str, int]]:
    """Returns element type and elements of the operands, read off the result.

    `size` is the number of devices in a group, or 1 if that is unreadable.
    """
    arrays = []
    for dtype, dims in _ARRAY.findall(match["result"]):
        sizes = [int(dim) for dim in dims.split(",") if dim]
        arrays.append((dtype, int(np.prod(sizes, dtype=int))))
    if match["start"] and kind != "all-reduce":
        # An asynchronous start returns operands, then results, and a permute's two more
        # numbers.
        contexts = 2 if arrays[2:] == [("u32", 1), ("u32", 1)] else 0
        arrays = arrays[: len(arrays) - contexts]
        arrays = arrays[len(arrays) // 2 :]
    if kind == "all-gather":
        return [(dtype, elements // size) for dtype, elements in arrays]
    if kind == "reduce-scatter":
        return [(dtype, elements * size) for dtype, elements in arrays]
    return arrays


def _find_crossed_axes(
    line: str, groups: Groups | None, axes: dict[str, int]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the mesh axes whose members communicate in a collective, and marks."""
    if groups is None:
        return tuple(axes), (UNREAD,)
    sizes = tuple(axes.values())
    crossed: set[int] = set()
    for group in groups:
        coordinates = np.array([np.unravel_index(member, sizes) for member in group])
        crossed |= {
            dim for dim in range(len(sizes)) if len(set(coordinates[:, dim])) > 1
        }
    names = tuple(name for dim, name in enumerate(axes) if dim in crossed)
    if _PAIRS.search(line):
        is_whole = _has_equal_pairs(line, sizes, crossed)
    else:
        is_whole = groups == _groups_along(sizes, crossed)
    return names, () if is_whole or not names else (PART,)


def _has_equal_pairs(line: str, sizes: tuple[int, ...], crossed: set[int]) -> bool:
    """Whether the pairs of a permute are the same at all positions of other axes."""
    pairs_by_position: dict[tuple[int, ...], set[tuple[int, ...]]] = {}
    for pair in _pairs(line):
        ends = [np.unravel_index(member, sizes) for member in pair]
        inside = tuple(int(end[dim]) for end in ends for dim in sorted(crossed))
        outside = [int(e) for dim, e in enumerate(ends[0]) if dim not in crossed]
        pairs_by_position.setdefault(tuple(outside), set()).add(inside)
    other_sizes = [size for dim, size in enumerate(sizes) if dim not in crossed]
    is_equal = len({frozenset(pairs) for pairs in pairs_by_position.values()}) == 1
    return is_equal and len(pairs_by_position) == int(np.prod(other_sizes, dtype=int))


def _pairs_along(line: str, axes: dict[str, int], crossed: tuple[str, ...]) -> Pairs:
    """Returns pairs of sender and receiver, as ranks along the crossed axes."""
    sizes = tuple(axes.values())
    dims = [dim for dim, name in enumerate(axes) if name in crossed]

    def find_rank(member: int) -> int:
        coordinates = np.unravel_index(member, sizes)
        return int(
            np.ravel_multi_index(
                [int(coordinates[dim]) for dim in dims], [sizes[dim] for dim in dims]
            )
        )

    ranks = {(find_rank(source), find_rank(target)) for source, target in _pairs(line)}
    return tuple(sorted(ranks)) if dims else ()


def _pairs(line: str) -> list[tuple[int, ...]]:
    match = _PAIRS.search(line)
    return _rows(match[1]) if match else []


def _groups_along(sizes: tuple[int, ...], crossed: set[int]) -> Groups:
    """Returns the groups of devices that differ along some dims only."""
    ids = np.arange(int(np.prod(sizes, dtype=int))).reshape(sizes)
    order = [d for d in range(len(sizes)) if d not in crossed] + sorted(crossed)
    size = int(np.prod([sizes[d] for d in crossed], dtype=int))
    rows = ids.transpose(order).reshape(-1, size)
    return frozenset(frozenset(map(int, row)) for row in rows)


def _groups(line: str, devices: int) -> Groups | None:
    """Returns the groups of devices that communicate; None if they are unreadable."""
    named, iota = _NAMED.search(line), _IOTA.search(line)
    if named:
        return _read_named_groups(named[1], named[2], devices)
    if iota:
        shape, source = _ints(iota[1]), _ints(iota[2])
        ids = np.arange(int(np.prod(source))).reshape(source)
        ids = ids.transpose(_ints(iota[3])) if iota[3] else ids
        return frozenset(frozenset(map(int, row)) for row in ids.reshape(shape))
    listed = _LISTED.search(line)
    rows = _rows(listed[0]) if listed else _pairs(line)
    if not rows:
        return frozenset([frozenset(range(devices))])
    return frozenset(frozenset(row) for row in rows)


def _read_named_groups(mesh: str, crossed: str, devices: int) -> Groups | None:
    """Reads groups that the compiler names by mesh axes.

    Groups may run over a part of an axis: `'chip':(2)4` cuts it into 2 parts and each
    of these into 4, whose members communicate.
    """
    sizes = {name: int(size) for name, size in _SIZE.findall(mesh)}
    parts = _AXIS.findall(crossed)
    crossed_parts = {name: (before, inside) for name, before, inside in parts}
    is_plain = _AXES.fullmatch(crossed) and _SIZES.fullmatch(mesh)
    is_whole = np.prod(list(sizes.values()), dtype=int) == devices
    is_known = len(crossed_parts) == len(parts) and set(crossed_parts) <= set(sizes)
    if not is_plain or not is_whole or not is_known:
        return None
    dims: list[int] = []
    for name, size in sizes.items():
        before, inside = (int(n or 0) for n in crossed_parts.get(name, (size, 1)))
        before, inside = before or 1, inside or size
        if size % (before * inside):
            return None
        dims += [before, inside, size // (before * inside)]
    return _groups_along(tuple(dims), set(range(1, len(dims), 3)))


def _rows(text: str) -> list[tuple[int, ...]]:
    return [_ints(row) for row in re.findall(r"\{([0-9,]+)\}", text)]


def _ints(text: str) -> tuple[int, ...]:
    return tuple(int(number) for number in text.split(",") if number)
