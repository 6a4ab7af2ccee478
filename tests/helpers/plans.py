"""Reads a printed plan back, which shows that its text and its JSON lose nothing."""

import dataclasses
import json
import typing
from types import UnionType
from typing import Any

from diamond.compiler.plan import Plan
from diamond.compiler.plan.text import _KEYWORD_BY_FIELD, _TERM_FIELDS
from diamond.dsl.emit import parse_term

_FIELD_BY_KEYWORD = {keyword: field for field, keyword in _KEYWORD_BY_FIELD.items()}


def parse_plan(text: str) -> Plan:
    """Parses the output of `format_plan`.

    Raises:
        ValueError: If the text is malformed. Syntax errors include the line number.
    """
    ancestors: list[dict[str, Any]] = []
    for line_number, line in enumerate(text.splitlines(), start=1):
        if not line.strip():
            continue
        depth = (len(line) - len(line.lstrip())) // 2
        keyword, data = _parse_line(line.strip(), line_number)
        if keyword in _FIELD_BY_KEYWORD and 0 < depth <= len(ancestors):
            ancestors[depth - 1].setdefault(_FIELD_BY_KEYWORD[keyword], []).append(data)
        elif keyword != "plan" or ancestors:
            raise ValueError(f"line {line_number}: `{keyword}` is not allowed here")
        ancestors[depth:] = [data]
    return plan_from_data(ancestors[0] if ancestors else {})


def _parse_line(line: str, line_number: int) -> tuple[str, dict[str, Any]]:
    """Splits an unindented line into its keyword and its decoded fields."""
    keyword, _, unparsed = line.partition(" ")
    data: dict[str, Any] = {}
    decoder = json.JSONDecoder()
    while unparsed:
        name, _, unparsed = unparsed.partition("=")
        try:
            # Values may contain spaces, so the JSON decoder has to find their end.
            data[name], end = decoder.raw_decode(unparsed)
        except json.JSONDecodeError as error:
            raise ValueError(f"line {line_number}: `{name}` has no value") from error
        unparsed = unparsed[end:].lstrip()
    return keyword, data


def plan_from_data(data: dict[str, Any]) -> Plan:
    """Reconstructs a plan from the output of `plan_to_data`.

    Raises:
        ValueError: If a field is missing, unknown or has the wrong structure.
    """
    try:
        exchanges = [
            {**exchange, "agreement": data["agreements"][exchange["agreement"]]}
            for exchange in data.get("exchanges", ())
        ]
        return typing.cast(Plan, _from_data(Plan, {**data, "exchanges": exchanges}))
    except (KeyError, TypeError, IndexError, AttributeError) as error:
        raise ValueError(f"not a plan: {error}") from error


def _from_data(cls: Any, data: Any) -> Any:
    """Inverts `_to_data` for a value that is annotated as `cls`."""
    if typing.get_origin(cls) is tuple:
        return tuple(_from_data(typing.get_args(cls)[0], child) for child in data)
    if not isinstance(data, dict):
        return data
    if cls is str and data.keys() == {"text"}:  # An equation, see `_format_node`.
        return data["text"]
    if isinstance(cls, UnionType):  # An optional node.
        cls = typing.get_args(cls)[0]
    types = {field.name: field.type for field in dataclasses.fields(cls)}
    fields = {}
    for name, value in data.items():
        if name not in types:
            raise ValueError(f"{cls.__name__} has no field {name}")
        if name in _TERM_FIELDS and value is not None:
            fields[name] = parse_term(name, value)
        else:
            fields[name] = _from_data(types[name], value)
    return cls(**fields)
