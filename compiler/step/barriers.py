"""Orders the parts of a step, without reviving what XLA would drop as dead code."""

from collections.abc import Sequence
from typing import Any

import jax

Tree = Any


def add_barrier(
    tree: Tree, are_live: Sequence[bool], others: Tree
) -> tuple[Tree, Tree]:
    """Passes the live leaves of a tree, and all of `others`, through one barrier.

    A barrier reads all its operands. With every gradient in it, those of frozen
    parameters would be computed and summed.
    """
    leaves, treedef = jax.tree.flatten(tree)
    live = {index: x for index, x in enumerate(leaves) if are_live[index]}
    live, others = jax.lax.optimization_barrier((live, others))
    leaves = [live.get(index, x) for index, x in enumerate(leaves)]
    return jax.tree.unflatten(treedef, leaves), others
