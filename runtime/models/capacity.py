"""Prepares a trained mixture of experts for inference."""

from dataclasses import replace
from typing import Any

from flax import nnx

from diamond.runtime.models.mixture import Mixture


def lift_capacity(model: Any) -> Any:
    """Gives any experts of `model` a slot for every token, so that none is dropped."""
    for _, node in nnx.iter_graph(model):
        if isinstance(node, Mixture):
            node.routing = replace(node.routing, capacity=float(node.routing.experts))
    return model
