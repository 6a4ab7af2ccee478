"""Rewrites the source positions in a syntax tree or a diagnostic.

A `--set` override or a preset is parsed separately, and its nodes are then spliced into
the tree of a file. Their spans must be adjusted for errors to point at the right text.
"""

import dataclasses
from collections.abc import Callable
from types import UnionType
from typing import cast

from diamond.dsl.diagnostics.source import Span


def replace_spans[T](node: T, span: Span) -> T:
    """Returns a copy of `node` with every nested span replaced by `span`."""
    return map_nodes(node, Span, lambda _: span)


def shift_spans[T](node: T, offset: int) -> T:
    """Adds `offset` to every span in a node or diagnostic, clamping at zero."""

    def shift(span: Span) -> Span:
        return Span(max(0, span.start + offset), max(0, span.stop + offset))

    return map_nodes(node, Span, shift)


def map_nodes[T, Part](
    node: T, cls: type[Part] | UnionType, function: Callable[[Part], object]
) -> T:
    """Applies `function` to each instance of `cls` in nested tuples and records."""
    if isinstance(node, cls):
        return cast(T, function(node))
    if isinstance(node, tuple):
        return cast(T, tuple(map_nodes(child, cls, function) for child in node))
    if not dataclasses.is_dataclass(node) or isinstance(node, type):
        return node
    children = {
        field.name: map_nodes(getattr(node, field.name), cls, function)
        for field in dataclasses.fields(node)
    }
    return dataclasses.replace(node, **children)
