"""A plan as stable text, or as JSON, and back.

A node is one line, `word field=value ...` with values in JSON, and the nodes that it
holds stand indented below it:

    plan name="tiny" steps=10 batch=8
      axis name="host" size=2 is_loose=false
      exchange name="host.gradients" subject="gradients" every=1 agreement=0
        message kind="all-reduce" dtype="f32" elements=10
"""

import dataclasses
import json
import typing
from typing import Any

from diamond.compiler.plan import Agreement, Exchange, Plan
from diamond.dsl.emit import parse_term
from diamond.dsl.syntax.printer import format_term

# A field that holds several nodes -> the word that begins the line of each.
_WORDS = {
    "axes": "axis",
    "tensors": "tensor",
    "optimizer_tensors": "optimizer_tensor",
    "variables": "variable",
    "traffic": "traffic",
    "agreements": "agreement",
    "exchanges": "exchange",
    "messages": "message",
    "memory": "memory",
    "equations": "equation",
}
_FIELDS = {word: field for field, word in _WORDS.items()}
# A word -> the fields of its node that hold others; they are empty if none follow.
_NODE_FIELDS = {
    "plan": [field for field in _WORDS if field != "messages"],
    "traffic": ["messages"],
    "exchange": ["messages"],
}
_TERMS = ("centralization", "consistency", "compression", "strategy", "optimizer")


def format_plan(plan: Plan) -> str:
    """Returns a plan's text; equal plans have equal texts.

    Example:
        >>> print(format_plan(Plan("tiny", 10, 8, "fp32")))
        plan name="tiny" steps=10 batch=8 precision="fp32" ...
    """
    return "\n".join(_lines("plan", plan_to_data(plan), 0)) + "\n"


def parse_plan(text: str) -> Plan:
    """Reads a plan back from its text.

    Raises:
        ValueError: If the text is not a plan's, with the number of the line.
    """
    root: dict[str, Any] = {}
    stack: list[tuple[int, dict[str, Any]]] = []
    for number, line in enumerate(text.splitlines(), start=1):
        if not line.strip():
            continue
        depth = (len(line) - len(line.lstrip())) // 2
        word, data = _read_line(line.strip(), number)
        del stack[depth:]
        if not stack and word == "plan":
            root = data
        elif len(stack) == depth > 0 and word in _FIELDS:
            item = data["text"] if word == "equation" else data
            stack[-1][1][_FIELDS[word]].append(item)
        else:
            raise ValueError(f"line {number}: `{word}` cannot stand here")
        stack.append((depth, data))
    return plan_from_data(root)


def _lines(word: str, data: dict[str, Any], depth: int) -> list[str]:
    scalars = {name: item for name, item in data.items() if name not in _WORDS}
    fields = [f"{name}={json.dumps(item)}" for name, item in scalars.items()]
    lines = ["  " * depth + " ".join([word, *fields])]
    for name in (name for name in data if name in _WORDS):
        for item in data[name]:
            node = item if isinstance(item, dict) else {"text": item}
            lines += _lines(_WORDS[name], node, depth + 1)
    return lines


def _read_line(line: str, number: int) -> tuple[str, dict[str, Any]]:
    word, _, fields = line.partition(" ")
    data: dict[str, Any] = {field: [] for field in _NODE_FIELDS.get(word, ())}
    decoder = json.JSONDecoder()
    while fields:
        name, _, fields = fields.partition("=")
        try:
            data[name], end = decoder.raw_decode(fields)
        except json.JSONDecodeError as error:
            raise ValueError(f"line {number}: `{name}` has no value") from error
        fields = fields[end:].lstrip()
    return word, data


def plan_to_data(plan: Plan) -> dict[str, Any]:
    """Returns a plan as dicts, lists and scalars, ready for `json.dumps`.

    Terms of the language are record as the language writes them; an exchange names
    its agreement by its index.
    """
    data = _to_data(plan)
    for exchange, record in zip(plan.exchanges, data["exchanges"], strict=True):
        record["agreement"] = plan.agreements.index(exchange.agreement)
    return typing.cast(dict[str, Any], data)


def plan_from_data(data: dict[str, Any]) -> Plan:
    """Reads a plan back from `plan_to_data`'s data.

    Raises:
        ValueError: If a field is missing, unknown or of the wrong kind.
    """
    try:
        agreements = tuple(_make_node(Agreement, each) for each in data["agreements"])
        exchanges = tuple(
            _make_node(Exchange, {**each, "agreement": agreements[each["agreement"]]})
            for each in data["exchanges"]
        )
        nodes = {"agreements": agreements, "exchanges": exchanges}
        return typing.cast(Plan, _make_node(Plan, {**data, **nodes}))
    except (KeyError, TypeError, IndexError, AttributeError) as error:
        raise ValueError(f"not a plan: {error}") from error


def _to_data(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_to_data(item) for item in value]
    if not dataclasses.is_dataclass(value):
        return value
    fields = {f.name: getattr(value, f.name) for f in dataclasses.fields(value)}
    return {
        name: format_term(item) if name in _TERMS and item else _to_data(item)
        for name, item in fields.items()
    }


def _make_node(kind: type, data: dict[str, Any]) -> Any:
    hints = typing.get_type_hints(kind)
    unknown = set(data) - set(hints)
    if unknown:
        raise ValueError(f"{kind.__name__} has no field {sorted(unknown)[0]}")
    return kind(**{name: _read_value(name, hints[name], v) for name, v in data.items()})


def _read_value(name: str, hint: Any, value: Any) -> Any:
    if name in _TERMS:
        return value and parse_term(name, value)
    if typing.get_origin(hint) is not tuple:
        return value
    kind: Any = typing.get_args(hint)[0]
    items = (tuple(item) if isinstance(item, list) else item for item in value)
    # Items of nodes are dicts, but agreements and exchanges are nodes already.
    return tuple(
        _make_node(kind, item) if isinstance(item, dict) else item for item in items
    )
