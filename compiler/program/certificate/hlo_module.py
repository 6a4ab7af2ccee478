"""Follows the values of an optimized HLO module, and finds how often its loops run.

XLA's compilers for CPUs and GPUs write the trip count beside the loop, and the one for
TPUs does not. A `scan` is then recognized by its form: a counter that starts at one
constant, grows by 1 in the body, and is compared with another.
"""

import math
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

_TRIP_COUNT = re.compile(r'"known_trip_count":\{"n":"([0-9]+)"')
_DEFINITION = re.compile(r"\s*(?P<root>ROOT )?%(?P<name>[\w.\-]+) = ")
# A type ends in a bracket and a space, and no other word is followed by a parenthesis.
_OPERATION = re.compile(r"[\]})] (?P<opcode>[a-z][a-z\-]*)\((?P<operands>[^)]*)\)")
_ARRAY = re.compile(r"\b([a-z]+[0-9]+[a-z0-9]*|pred)\[([0-9,]*)\]")  # f32[8,4]
_FUSED = re.compile(r"calls=%([\w.\-]+)")
_COPIES = ("copy", "bitcast")


class Instruction(NamedTuple):
    """An instruction. `operands` are names, or for a constant its text."""

    name: str
    type: str
    opcode: str
    operands: tuple[str, ...]
    line: str


def parse_instruction(line: str) -> Instruction | None:
    """Parses a line that defines a value.

    Example:
        >>> parse_instruction("%y = f32[8]{0} add(%a, %b)")[:4]
        ('y', 'f32[8]{0}', 'add', ('a', 'b'))
    """
    definition = _DEFINITION.match(line)
    operation = definition and _OPERATION.search(line, definition.end())
    if not definition or not operation:
        return None
    text = operation["operands"]
    operands = tuple(re.findall(r"%([\w.\-]+)", text)) or (text,)
    type_ = line[definition.end() : operation.start() + 1]
    return Instruction(definition["name"], type_, operation["opcode"], operands, line)


def parse_arrays(type_: str) -> list[tuple[str, int]]:
    """Returns the dtype and the number of elements of each array in a type."""
    return [
        (dtype, math.prod(int(dim) for dim in dims.split(",") if dim))
        for dtype, dims in _ARRAY.findall(type_)
    ]


class Module:
    """The instructions of a module by name, which are parsed when they are needed.

    Args:
        computations: The lines of each computation, by its name.
    """

    def __init__(self, computations: Mapping[str, list[str]]) -> None:
        self._computations = computations

    def list_lines(self, computation: str) -> list[str]:
        """Returns the lines of a computation, or none if there is no such one."""
        return self._computations.get(computation, [])

    def read(self, computation: str, name: str | None) -> Instruction | None:
        """Returns an instruction, or the root for None, looking through copies."""
        marker = "ROOT %" if name is None else f"%{name} = "
        for line in self.list_lines(computation):
            if marker in line and (instruction := parse_instruction(line)):
                if instruction.opcode in _COPIES:
                    return self.read(computation, instruction.operands[0])
                return instruction
        return None

    def iter_readers(self, computation: str, name: str) -> Iterator[Instruction]:
        """Yields the users of a value, also inside fusions and after waiting for it."""
        for line in self.list_lines(computation):
            user = parse_instruction(line) if f"%{name}" in line else None
            if user is None or name not in user.operands:
                continue
            if user.opcode.endswith("-done") or user.opcode == "copy":
                yield from self.iter_readers(computation, user.name)
            elif user.opcode == "fusion" and (callee := _FUSED.search(line)):
                marker = f" parameter({user.operands.index(name)})"
                for inner in self.list_lines(callee[1]):
                    if marker in inner and (parameter := parse_instruction(inner)):
                        yield from self.iter_readers(callee[1], parameter.name)
            else:
                yield user

    def count_trips(self, computation: str, line: str) -> int | None:
        """Returns the trip count of the `while` in `line`, or None if it is unknown."""
        if known := _TRIP_COUNT.search(line):
            return int(known[1])
        callees = dict(re.findall(r"(condition|body)=%([\w.\-]+)", line))
        condition, body = callees["condition"], callees["body"]
        test = self.read(condition, None)
        if not test or test.opcode != "compare" or "direction=LT" not in test.line:
            return None
        index = self._find_carry_index(condition, test.operands[0])
        stop = self._read_integer(condition, test.operands[1])
        loop = _OPERATION.search(line)
        if index is None or stop is None or loop is None:
            return None
        initial = self.read(computation, loop["operands"].rpartition("%")[2])
        result = self.read(body, None)
        if not (initial and result and initial.opcode == result.opcode == "tuple"):
            return None
        start = self._read_integer(computation, initial.operands[index])
        step = self.read(body, result.operands[index])
        if start is None or not step or step.opcode != "add":
            return None
        is_counter = self._find_carry_index(body, step.operands[0]) == index
        if not is_counter or self._read_integer(body, step.operands[1]) != 1:
            return None
        return max(stop - start, 0)

    def _find_carry_index(self, computation: str, name: str) -> int | None:
        """Returns which element of the computation's argument an instruction reads."""
        element = self.read(computation, name)
        if element is None or element.opcode != "get-tuple-element":
            return None
        source = self.read(computation, element.operands[0])
        index = re.search(r"\), index=([0-9]+)", element.line)
        return (
            int(index[1]) if index and source and source.opcode == "parameter" else None
        )

    def _read_integer(self, computation: str, name: str) -> int | None:
        constant = self.read(computation, name)
        if constant is None or constant.opcode != "constant":
            return None
        return int(constant.operands[0]) if constant.operands[0].isdecimal() else None
