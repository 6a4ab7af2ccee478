"""Recovers the original collectives from those that XLA has combined or rewritten.

Every backend joins collectives over the same devices, whichever exchange they belong
to: into a tuple, or on GPUs into a concatenation. The instructions that pick the parts
out of the result keep the names of the original operations.

A TPU also turns all-gathers and reduce-scatters that do not fill its tiles into
all-reduces without a name, and packs narrow types into padded words of 32 bits. It pads
large reduce-scatters too, and writes them as a fusion around an all-reduce.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from diamond.compiler.plan import ITEM_BYTES, Message
from diamond.compiler.plan.scopes import parse_innermost_scope
from diamond.compiler.program.certificate.hlo_module import (
    Instruction,
    Module,
    parse_arrays,
)

_PRIMITIVE = re.compile(r'op_name="(?:[^"]*/)?(\w+)"')
_REDUCTIONS = ("psum", "pmax", "pmin")
_COLLECTIVES = (*_REDUCTIONS, "all_gather", "reduce_scatter", "all_to_all", "ppermute")
_REDUCER = re.compile(r"to_apply=%([\w.\-]+)")
_INDEX = re.compile(r"\), index=([0-9]+)")
_SLICE = re.compile(r"slice=\{\[([0-9]+):([0-9]+)\]\}")
_ARITHMETIC = re.compile(r"= (\w+)\[\]\S* (?:add|maximum|minimum)\(")


class Part(NamedTuple):
    """What one of the original collectives contributes to a compiled one.

    Attributes:
        scope: Its own Diamond scope. If XLA dropped that, the whole instruction's.
        message: Its operand, before any packing and padding.
        is_anonymous: Whether it is sent by an all-reduce, but is not named as one.
        num_words: The `u32` values that are sent for it if it is packed, else 0.
        padding: The elements added to it if it is a fused reduce-scatter, else 0.
    """

    scope: str | None
    message: Message
    is_anonymous: bool
    num_words: int = 0
    padding: int = 0


def split_collective(
    module: Module, computation: str, whole: Instruction, messages: Sequence[Message]
) -> list[Part]:
    """Returns parts that cover all `messages`, which are the operands of `whole`."""
    reducer = match[1] if (match := _REDUCER.search(whole.line)) else ""
    scope = parse_innermost_scope(whole.line)
    if "op_name=" not in whole.line and (root := module.read(reducer, None)):
        scope = parse_innermost_scope(root.line)
    is_tuple = len(messages) > 1
    is_joined = is_tuple or not _is_named_as(whole.line, _COLLECTIVES)
    readers = list(module.iter_readers(computation, whole.name)) if is_joined else []
    parts = []
    for index, message in enumerate(messages):
        # A tuple may have the name of its first part, which says nothing of the others.
        lines = _find_element(readers, index) if is_tuple else [whole.line]
        name = next((x for x in lines if _is_named_as(x, _COLLECTIVES)), None)
        is_all_reduce = message.kind == "all-reduce"
        is_anonymous = is_all_reduce and not _is_named_as(name or "", _REDUCTIONS)
        part = Part(
            parse_innermost_scope(name) if name else scope, message, is_anonymous
        )
        if message.dtype == "u32" and (dtype := _find_packed_type(module, reducer)):
            operand = module.read(computation, whole.operands[index])
            parts.append(_unpack(module, computation, operand, part, dtype))
        elif is_anonymous and computation.startswith("all-reduce-scatter"):
            operand = module.read(computation, whole.operands[index])
            parts.append(_unpad(module, computation, operand, part))
        elif is_all_reduce and not is_tuple:
            parts += _split_concatenation(readers, part)
        else:
            parts.append(part)
    return parts


def _is_named_as(line: str, primitives: tuple[str, ...]) -> bool:
    """Whether an instruction comes from a JAX primitive whose name begins so."""
    match = _PRIMITIVE.search(line)
    return match is not None and match[1].startswith(primitives)


def _find_element(readers: list[Instruction], index: int) -> Iterator[str]:
    """Yields the lines that pick one element out of a tuple."""
    for reader in readers:
        match = _INDEX.search(reader.line)
        if reader.opcode == "get-tuple-element" and match and int(match[1]) == index:
            yield reader.line


def _split_concatenation(readers: list[Instruction], whole: Part) -> list[Part]:
    """Returns the ranges that named slices pick, and the remainder under `whole`."""
    scopes: dict[tuple[int, int], str | None] = {}
    for reader in readers:
        bounds = _SLICE.search(reader.line)
        if bounds and _is_named_as(reader.line, _REDUCTIONS):
            scopes[int(bounds[1]), int(bounds[2])] = parse_innermost_scope(reader.line)
    parts, end = [], 0
    for (start, stop), scope in sorted(scopes.items()):
        if start >= end:
            message = replace(whole.message, elements=stop - start)
            parts.append(Part(scope, message, is_anonymous=False))
            end = stop
    remainder = whole.message.elements - sum(part.message.elements for part in parts)
    if remainder or not parts:
        parts.append(whole._replace(message=replace(whole.message, elements=remainder)))
    return parts


def _find_packed_type(module: Module, reducer: str) -> str | None:
    """Returns the narrower type in which a reducer of `u32` words computes, if any."""
    types = set(_ARITHMETIC.findall("\n".join(module.list_lines(reducer))))
    narrow = [name for name in types if ITEM_BYTES.get(name, 4) < 4]
    return narrow[0] if len(types) == len(narrow) == 1 else None


def _unpad(
    module: Module, computation: str, operand: Instruction | None, part: Part
) -> Part:
    """Returns a fused reduce-scatter with the size that it has before its padding."""
    if operand is None or operand.opcode != "pad":
        return part
    unpadded = module.read(computation, operand.operands[0])
    if unpadded is None:
        return part
    [(_, elements)] = parse_arrays(unpadded.type)
    padding = part.message.elements - elements
    message = replace(part.message, elements=elements)
    return part._replace(message=message, padding=padding)


def _unpack(
    module: Module,
    computation: str,
    operand: Instruction | None,
    part: Part,
    dtype: str,
) -> Part:
    """Returns a part of packed words with its own type, and without its padding."""
    num_words = part.message.elements
    elements = num_words * 4 // ITEM_BYTES[dtype]
    if operand and 'custom_call_target="ZeroCrop"' in operand.line:
        unpadded = module.read(computation, operand.operands[0])
        if unpadded and len(arrays := parse_arrays(unpadded.type)) == 1:
            elements = min(elements, arrays[0][1])
    message = replace(part.message, dtype=dtype, elements=elements)
    return part._replace(message=message, num_words=num_words)
