"""Helpers for compressors that treat each tensor separately, such as PowerSGD.

Blockwise codecs flatten the model into one vector. Sparse and low-rank compressors keep
a list of leaves instead, with None for the leaves that they skip. This module provides
error feedback and fused averaging for such lists.
"""

import jax.numpy as jnp

from diamond.compiler.exchange.contract import Leaves, map_leaves
from diamond.compiler.exchange.payloads.bucket import ravel
from diamond.compiler.exchange.payloads.uncompressed import average_uncompressed
from diamond.compiler.exchange.wire import Wire


def zeros_like(values: Leaves) -> Leaves:
    """Returns zeros shaped like each leaf, preserving None entries."""
    return map_leaves(jnp.zeros_like, values)


def add_residual(values: Leaves, residual: Leaves | None) -> Leaves:
    """Adds the error-feedback residual to `values`; None means no feedback.

    Example:
        >>> add_residual([1.0, None], [0.5, None]), add_residual([1.0], None)
        ([1.5, None], [1.0])
    """
    if residual is None:
        return values
    return map_leaves(lambda v, e: v + e, values, residual)


def average_in_one_message(values: Leaves, wire: Wire) -> Leaves:
    """Averages all leaves over the wire's mesh axis with a single all-reduce."""
    vector, unravel = ravel(values)
    [mean] = average_uncompressed([vector], wire)
    return unravel(mean)
