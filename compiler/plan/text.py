"""Serializes plans, the compiler's intermediate representation, to text and JSON.

The text is printed by `diamondc compile` and compared in golden tests, so it must be
deterministic. Each node is one line of the form `keyword field=value ...` with JSON
values, and child nodes are indented by two spaces:

    plan name="tiny" steps=10 batch=8
      axis name="host" size=2 is_loose=false
      exchange name="host.gradients" subject="gradients" every=1 agreement=0
        message kind="all-reduce" dtype="f32" elements=10

The text is made from the plain dicts and lists of `plan_to_data`.
"""

import dataclasses
import json
from typing import Any

from diamond.compiler.plan import Plan
from diamond.dsl.syntax.printer import format_term

# Maps each field that holds child nodes to the keyword that starts a child's line.
_KEYWORD_BY_FIELD = {
    "axes": "axis",
    "tensors": "tensor",
    "tables": "table",
    "optimizer_tensors": "optimizer_tensor",
    "variables": "variable",
    "traffic": "traffic",
    "agreements": "agreement",
    "exchanges": "exchange",
    "messages": "message",
    "copies": "copy",
    "memory": "memory",
    "equations": "equation",
}
# Fields that are serialized in Diamond source syntax, e.g. "local(every = 8)".
_TERM_FIELDS = (
    *("centralization", "consistency", "compression"),
    *("strategy", "shared_zero", "optimizer"),
)
# Written only if set, as for an adaptive period, a private run or a pipeline.
_RARE_FIELDS = (
    *("course", "example_clip", "person_rows", "skip_spikes"),
    *("idle_shares", "stage_blocks", "balance", "values_per_byte", "relay"),
    *("sent_shapes", "has_own_correction", "shared_zero", "is_unpadded"),
    *("clients", "epochs", "products", "eight_bit_flops", "update_axes"),
    "role",
)


def format_plan(plan: Plan) -> str:
    """Formats a plan as text. Equal plans give identical text.

    Example:
        >>> print(format_plan(Plan("tiny", 10, 8, "fp32")))
        plan name="tiny" steps=10 batch=8 precision="fp32" ...
    """
    return "\n".join(_format_node("plan", plan_to_data(plan), 0)) + "\n"


def _format_node(keyword: str, data: dict[str, Any], depth: int) -> list[str]:
    """Returns the line of a node followed by the lines of its descendants."""
    line = "  " * depth + keyword
    child_lines = []
    for name, value in data.items():
        if name not in _KEYWORD_BY_FIELD:
            line += f" {name}={json.dumps(value)}"
            continue
        for child in value:
            # Equations are bare strings and need a field name to fit the line format.
            node = child if isinstance(child, dict) else {"text": child}
            child_lines += _format_node(_KEYWORD_BY_FIELD[name], node, depth + 1)
    return [line, *child_lines]


def plan_to_data(plan: Plan) -> dict[str, Any]:
    """Converts a plan to dicts, lists and scalars that `json.dumps` accepts.

    To avoid repetition, an exchange refers to its agreement (its synchronization
    settings) by index into `plan.agreements`.
    """
    data: dict[str, Any] = _to_data(plan)
    for exchange, record in zip(plan.exchanges, data["exchanges"], strict=True):
        record["agreement"] = plan.agreements.index(exchange.agreement)
    return data


def _to_data(value: Any) -> Any:
    """Recursively converts dataclasses to dicts and tuples to lists."""
    if isinstance(value, tuple):
        return [_to_data(child) for child in value]
    # Nearly all values are ranks, for which the first test is much faster.
    if isinstance(value, int) or not dataclasses.is_dataclass(value):
        return value
    fields = {
        field.name: getattr(value, field.name) for field in dataclasses.fields(value)
    }
    return {
        name: format_term(child) if name in _TERM_FIELDS and child else _to_data(child)
        for name, child in fields.items()
        if child or name not in _RARE_FIELDS
    }
