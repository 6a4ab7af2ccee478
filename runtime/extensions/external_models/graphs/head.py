"""Splits a language model's graph before the product that computes its logits.

A loss can then compute the logits for a block of tokens at a time, as
`kernels/cross_entropy/` describes. Some families multiply their logits by a number,
as Granite does, or limit them with `tanh`, as Gemma does. A head with anything else,
such as a bias, is not split.
"""

import weakref
from dataclasses import replace
from typing import NamedTuple

from diamond.runtime.extensions.external_models.graphs.graph import (
    Graph,
    GraphModel,
    Ref,
)


class Head(NamedTuple):
    """A graph whose result is `apply_cap(scale * body(tokens) @ weight.T, cap)`."""

    body: Graph
    weight: str
    scale: float
    cap: float | None


# JAX caches traces by the identity of a graph, so each graph must be split only once.
_heads = weakref.WeakKeyDictionary[Graph, Head | None]()


def split_head(model: GraphModel, graph: Graph) -> Head | None:
    """Returns the parts of one of a model's graphs, or None if it has no such head."""
    if graph not in _heads:
        _heads[graph] = _find_head(model, graph)
    return _heads[graph]


def _find_head(model: GraphModel, graph: Graph) -> Head | None:
    """Follows the graph's result backwards, through its factors, to a linear layer."""
    if len(graph.outputs) != 1 or graph.updates:
        return None
    value: object = graph.outputs[0]
    scale = 1.0
    cap = None
    while isinstance(value, Ref) and value.kind == "node":
        index = value.key
        node = graph.nodes[index]
        value = node.args.get("x")
        match node.op, node.args:
            case "mul.Tensor", {"other": int() | float() as factor} if factor:
                scale *= factor
            case "div.Tensor", {"other": int() | float() as divisor} if divisor:
                scale /= divisor
            case "tanh.default", _ if cap is None:
                cap = scale
            case "linear.default", {
                "x": Ref() as features,
                "weight": Ref("tensor", name),
                "bias": None,
            } if model.tensors[name].role and not node.block:
                body = replace(graph, nodes=graph.nodes[:index], outputs=[features])
                return Head(body, weight=name, scale=scale, cap=cap)
            case _:
                return None
    return None
