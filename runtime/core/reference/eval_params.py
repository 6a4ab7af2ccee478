"""NumPy reference for the weights to evaluate under a schedule-free optimizer.

A schedule-free optimizer holds the parameters at y = b1 x + (1 - b1) z, where z is in
its state and x is its model. Any other optimizer may keep x in a field `eval_params`.
"""

from typing import Any

import jax
import numpy as np


def read_eval_params(params: Any, optimizer_state: Any) -> Any:
    """Returns one member's parameters, with x wherever its optimizer has one."""
    weights = dict(jax.tree.leaves_with_path(params))
    # Each group of parameters has a state of its own, with only that group's arrays.
    for state in jax.tree.leaves(optimizer_state, is_leaf=_has_model):
        fields = _list_fields(state)
        if "eval_params" in fields:
            weights.update(jax.tree.leaves_with_path(fields["eval_params"]))
        elif _has_model(state):
            b1 = float(fields["b1"])
            for path, z in jax.tree.leaves_with_path(fields["z"]):
                y = weights[path]
                weights[path] = (y - (1 - b1) * np.asarray(z, y.dtype)) / b1
    return jax.tree.map_with_path(
        lambda path, param: np.asarray(weights[path], param.dtype), params
    )


def _has_model(state: Any) -> bool:
    names = _list_fields(state).keys()
    return "eval_params" in names or names >= {"z", "b1", "weight_sum"}


def _list_fields(state: Any) -> dict[str, Any]:
    """Returns the children of a named tuple, a dict or a dataclass by their names."""
    children = jax.tree.leaves_with_path(state, is_leaf=lambda node: node is not state)
    return {jax.tree_util.keystr(path, simple=True): child for path, child in children}
