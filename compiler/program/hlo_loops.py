"""Finds how often a loop of an optimized HLO module runs.

XLA's compilers for CPUs and GPUs write the trip count beside the loop, and the one for
TPUs does not. A `scan` is then recognized by its form: a counter that starts at one
constant, grows by 1 in the body, and is compared with another.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

_TRIP_COUNT = re.compile(r'"known_trip_count":\{"n":"([0-9]+)"')
_DEFINITION = re.compile(r"\s*(?P<root>ROOT )?%(?P<name>[\w.\-]+) = ")
# A type ends in a bracket and a space, and no other word is followed by a parenthesis.
_OPERATION = re.compile(r"[\]})] (?P<opcode>[a-z][a-z\-]*)\((?P<operands>[^)]*)\)")
_COPIES = ("copy", "bitcast")


class Instruction(NamedTuple):
    """An instruction. `operands` are names, or for a constant its text."""

    opcode: str
    operands: tuple[str, ...]
    line: str


class Module:
    """The instructions of a module by name, which are parsed when they are needed.

    Args:
        computations: The lines of each computation, by its name.
    """

    def __init__(self, computations: Mapping[str, list[str]]) -> None:
        self._computations = computations

    def read(self, computation: str, name: str | None) -> Instruction | None:
        """Returns an instruction, or the root for None, looking through copies."""
        for line in self._computations.get(computation, ()):
            match = _DEFINITION.match(line)
            if match and (match["root"] if name is None else match["name"] == name):
                operation = _OPERATION.search(line, match.end())
                if operation is None:
                    return None
                text = operation["operands"]
                operands = tuple(re.findall(r"%([\w.\-]+)", text)) or (text,)
                if operation["opcode"] in _COPIES:
                    return self.read(computation, operands[0])
                return Instruction(operation["opcode"], operands, line)
        return None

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
