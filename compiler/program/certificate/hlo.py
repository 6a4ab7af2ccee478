"""Extracts the collectives from the text of an optimized HLO module.

`certify.py` compares the result with the communication that the compiler predicted. For
each collective, this module recovers the named scope, the mesh axes, the operand sizes
and the execution count, which follows from the trip counts of the enclosing loops.

A collective that cannot be fully interpreted is never skipped. It is returned with an
anomaly, which matches no prediction and therefore fails certification.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator
from fractions import Fraction
from typing import NamedTuple

from diamond.compiler.plan import Message, Pairs
from diamond.compiler.plan.scopes import (
    DIRECT_GATHER,
    DIRECT_SCATTER,
    parse_branch_fractions,
    parse_innermost_scope,
)
from diamond.compiler.program.certificate import hlo_groups
from diamond.compiler.program.certificate.hlo_module import (
    Module,
    parse_arrays,
    parse_instruction,
)
from diamond.compiler.program.certificate.hlo_parts import Part, split_collective

_OPCODES = (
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
_COLLECTIVE = re.compile(
    rf"= (?P<result>.*?) (?P<kind>{'|'.join(_OPCODES)})(?P<start>-start)?\("
)
_COMPUTATION = re.compile(r"^(?:ENTRY )?%?(?P<name>[\w.\-]+) \(.*\{$")
_CALLEES = re.compile(r"(\w+)=\{?(%[\w.\-]+(?:, ?%[\w.\-]+)*)\}?")  # body=%region_1
_CHAIN = re.compile(r'chain_id="([0-9]+)"')
_CHAIN_START = 'custom_call_target="AsyncCollectiveStart"'
_BRANCH_ATTRIBUTES = {"branch_computations", "true_computation", "false_computation"}

# Anomalies, worded as prefixes of an axis name for error messages.
PARTIAL_AXIS = "part of"
UNPARSED_GROUPS = "unreadable groups of"
UNCOUNTED_LOOP = "a loop over"
UNCOUNTED_BRANCH = "a branch over"


class _CallSite(NamedTuple):
    """An edge of the call graph. `num_runs` is per caller run, or None if unknown."""

    caller: str
    num_runs: int | None
    is_branch: bool


CallGraph = dict[str, list[_CallSite]]  # Keyed by the callee's name.


class Collective(NamedTuple):
    """A collective instruction in a compiled module.

    Attributes:
        scope: Innermost Diamond scope that it was traced in, e.g. `host.zero`, or
            None.
        spanned_axes: Names of the mesh axes that it spans, outermost first.
        messages: Dtype and size of each operand on one device. For a permute, also the
            source-target pairs as ranks along `spanned_axes`.
        line: Text of the instruction, for error messages.
        num_runs: Executions per run of the module, if every branch is taken.
        stage_fractions: For each pipeline stage, the fraction of `num_runs` in which
            the stage takes the enclosing branch. Empty outside branches.
        anomalies: Reasons why the collective cannot be certified, e.g. `PARTIAL_AXIS`.
        is_anonymous: Whether XLA may have made this all-reduce from another collective.
        num_words: For each message, the `u32` values that XLA packs and pads it into.
            Empty if they are sent as they are.
        padding: The elements that XLA adds to a reduce-scatter, besides `messages`.
    """

    scope: str | None
    spanned_axes: tuple[str, ...]
    messages: tuple[Message, ...]
    line: str
    num_runs: int = 1
    stage_fractions: tuple[Fraction, ...] = ()
    anomalies: tuple[str, ...] = ()
    is_anonymous: bool = False
    num_words: tuple[int, ...] = ()
    padding: int = 0

    @property
    def axes(self) -> tuple[str, ...]:
        """`spanned_axes`, or a label such as `part of chip` if there are anomalies."""
        if not self.anomalies:
            return self.spanned_axes
        return (" ".join([*self.anomalies, " x ".join(self.spanned_axes)]),)

    @property
    def is_counted(self) -> bool:
        """Whether the execution count is known."""
        return {UNCOUNTED_LOOP, UNCOUNTED_BRANCH}.isdisjoint(self.anomalies)


def read_collectives(text: str, axis_sizes: dict[str, int]) -> tuple[Collective, ...]:
    """Parses all collectives that communicate between distinct devices.

    Args:
        text: HLO text, as returned by `jax.stages.Compiled.as_text`.
        axis_sizes: Size of each mesh axis by name, outermost first.

    Example:
        >>> text = "%y = f32[8] all-reduce(%x), replica_groups={{0,1},{2,3}}"
        >>> [collective] = read_collectives(text, {"host": 2, "chip": 2})
        >>> collective.axes, collective.messages[0].elements
        (('chip',), 8)
    """
    computations: dict[str, list[str]] = defaultdict(list)
    computation = ""
    for line in text.splitlines():
        if header := _COMPUTATION.match(line):
            computation = header["name"]
        computations[computation].append(line)
    module = Module(computations)
    instructions: list[tuple[str, Collective]] = []
    graph: CallGraph = defaultdict(list)
    for computation, lines in computations.items():
        for line in lines:
            # Most of the thousands of lines are irrelevant, and substring tests rule
            # them out much faster than the regular expressions would.
            if "=%" in line or "={%" in line:
                _record_calls(graph, module, computation, line)
            has_opcode = any(opcode in line for opcode in _OPCODES)
            collective = _parse_collective(line, axis_sizes) if has_opcode else None
            if collective is not None:
                instructions.append((computation, collective))
    return tuple(
        part
        for name, collective in _join_chains(instructions, graph, module)
        for part in _split(
            _add_run_count(collective, name, graph, module), name, module
        )
    )


def _split(
    collective: Collective, computation: str, module: Module
) -> list[Collective]:
    """Returns a collective as one for each origin of what it sends."""
    instruction = parse_instruction(collective.line)
    if instruction is None:
        return [collective]
    origins: dict[Collective, list[Part]] = defaultdict(list)
    for part in split_collective(module, computation, instruction, collective.messages):
        key = collective._replace(scope=part.scope, is_anonymous=part.is_anonymous)
        origins[key].append(part)
    return [
        origin._replace(
            messages=tuple(part.message for part in parts),
            padding=sum(part.padding for part in parts),
            num_words=tuple(part.num_words for part in parts if part.num_words),
        )
        for origin, parts in origins.items()
    ]


def _join_chains(
    instructions: list[tuple[str, Collective]], graph: CallGraph, module: Module
) -> Iterator[tuple[str, Collective]]:
    """Yields a transfer once that a TPU repeats in each fusion that runs beside it."""
    chains: dict[tuple[str, Collective], list[tuple[str, Collective]]] = {}
    for computation, collective in instructions:
        if chain := _CHAIN.search(collective.line):
            key = (chain[1], collective._replace(line=""))
            chains.setdefault(key, []).append((computation, collective))
        else:
            yield computation, collective
    for links in chains.values():
        # A transfer may go on beside a whole loop, so it counts where it starts.
        starts = [
            (computation, collective)
            for computation, collective in links
            if any(_CHAIN_START in line for line in module.list_lines(computation))
        ]
        # Without a start, it counts once in each computation that takes part.
        by_callers = {tuple(graph.get(link[0], ())): link for link in links}
        yield from starts or by_callers.values()


def _record_calls(graph: CallGraph, module: Module, caller: str, line: str) -> None:
    """Adds an edge to `graph` for each computation that an instruction calls."""
    for attribute, callees in _CALLEES.findall(line):
        num_runs: int | None = 1
        if attribute == "body":
            num_runs = module.count_trips(caller, line)
        elif attribute == "condition":
            num_runs = None  # Only a loop's body is counted, never its condition.
        call = _CallSite(caller, num_runs, is_branch=attribute in _BRANCH_ATTRIBUTES)
        for callee in re.findall(r"%([\w.\-]+)", callees):
            graph[callee].append(call)


def _add_run_count(
    collective: Collective, computation: str, graph: CallGraph, module: Module
) -> Collective:
    """Fills in how often a collective runs, or an anomaly if that is unknown."""
    num_runs = _count_runs(computation, graph)
    anomalies = collective.anomalies
    if num_runs is None:
        return collective._replace(anomalies=(UNCOUNTED_LOOP, *anomalies))
    collective = collective._replace(num_runs=num_runs)
    if not _is_in_branch(computation, graph):
        return collective
    # HLO has no branch frequencies, but pipelines encode theirs in a named scope.
    if fractions := parse_branch_fractions(collective.line):
        return collective._replace(stage_fractions=fractions)
    if "op_name=" not in collective.line:
        # XLA made this one, and it runs as often as the instructions beside it.
        beside = set(map(parse_branch_fractions, module.list_lines(computation))) - {()}
        if len(beside) == 1:
            return collective._replace(stage_fractions=beside.pop())
    return collective._replace(anomalies=(UNCOUNTED_BRANCH, *anomalies))


def _count_runs(computation: str, graph: CallGraph) -> int | None:
    """Returns how often a computation runs if all branches are taken, or None."""
    if computation not in graph:
        return 1  # The entry computation has no caller.
    total = 0
    for call in graph[computation]:
        caller_runs = _count_runs(call.caller, graph)
        if call.num_runs is None or caller_runs is None:
            return None
        total += call.num_runs * caller_runs
    return total


def _is_in_branch(computation: str, graph: CallGraph) -> bool:
    """Whether a computation is called, even indirectly, from a conditional."""
    calls = graph.get(computation, ())
    return any(call.is_branch or _is_in_branch(call.caller, graph) for call in calls)


def _parse_collective(line: str, axis_sizes: dict[str, int]) -> Collective | None:
    """Parses an instruction, or returns None if it involves no second device."""
    match = _COLLECTIVE.search(line)
    if match is None:
        return None
    axis_names = tuple(axis_sizes)
    mesh_shape = tuple(axis_sizes.values())
    groups = hlo_groups.parse_groups(line, math.prod(mesh_shape))
    # Unless the groups can be parsed, assume that the collective spans every axis.
    pairs: Pairs = ()
    anomalies: tuple[str, ...] = (UNPARSED_GROUPS,)
    if groups is not None:
        spanned = hlo_groups.find_spanned_axes(groups, mesh_shape)
        axis_names = tuple(axis_names[axis] for axis in spanned)
        if permute := hlo_groups.parse_permute(line, mesh_shape, spanned):
            pairs, is_regular = permute
        else:
            is_regular = groups == hlo_groups.make_axis_groups(mesh_shape, spanned)
        anomalies = () if is_regular else (PARTIAL_AXIS,)
    if not axis_names:
        return None
    group_size = max(map(len, groups)) if groups else 1
    messages = tuple(
        Message(match["kind"], dtype, elements, pairs=pairs)  # type: ignore[arg-type]
        for dtype, elements in _infer_operands(match, group_size)
    )
    if match["kind"] == "all-to-all":
        dtype, elements = messages[0].dtype, sum(m.elements for m in messages)
        if f"/{DIRECT_GATHER}/" in line:
            # Each member gets a copy of the operand, as it does from an all-gather.
            messages = (Message("all-gather", dtype, -(-elements // group_size)),)
        elif f"/{DIRECT_SCATTER}/" in line:
            # Each member gets the others' terms of its shard, which it then adds up.
            messages = (Message("reduce-scatter", dtype, elements),)
    scope = parse_innermost_scope(line)
    return Collective(scope, axis_names, messages, line.strip(), anomalies=anomalies)


def _infer_operands(match: re.Match[str], group_size: int) -> list[tuple[str, int]]:
    """Infers each operand's (dtype, element count) from a collective's result type."""
    arrays = parse_arrays(match["result"])
    # An all-reduce's start returns only its results, unless the tuple is nested.
    is_plain = match["kind"] == "all-reduce" and not match["result"].startswith("((")
    if match["start"] and not is_plain:
        # An asynchronous start returns (*operands, *results), and a permute may append
        # two u32 context values.
        if arrays[2:] == [("u32", 1), ("u32", 1)]:
            arrays = arrays[:2]
        arrays = arrays[len(arrays) // 2 :]
    if match["kind"] == "all-gather":
        return [(dtype, elements // group_size) for dtype, elements in arrays]
    if match["kind"] == "reduce-scatter":
        return [(dtype, elements * group_size) for dtype, elements in arrays]
    return arrays
