"""Rewrites the source positions in a syntax tree or a diagnostic.

A `--set` override or a preset is parsed separately, and its nodes are then spliced into
the tree of a file. Their spans must be adjusted for errors to point at the right text.
"""

import dataclasses
from collections.abc import Callable
from typing import TypeVar, cast

from diamond.dsl.diagnostics.source import Span

T = TypeVar("T")


def replace_spans(node: T, span: Span) -> T:
    """Returns a copy of `node` with every nested span replaced by `span`."""
    return _map_spans(node, lambda _: span)


def shift_spans(node: T, offset: int) -> T:
    """Adds `offset` to every span in a node or diagnostic, clamping at zero."""
    return _map_spans(
        node, lambda span: Span(max(0, span.start + offset), max(0, span.stop + offset))
    )


def _map_spans(node: T, function: Callable[[Span], Span]) -> T:
    """Applies `function` to each span in nested tuples and dataclasses."""
    if isinstance(node, Span):
        return cast(T, function(node))
    if isinstance(node, tuple):
        return cast(T, tuple(_map_spans(child, function) for child in node))
    if not dataclasses.is_dataclass(node) or isinstance(node, type):
        return node
    children = {
        field.name: _map_spans(getattr(node, field.name), function)
        for field in dataclasses.fields(node)
    }
    return dataclasses.replace(node, **children)
