"""Orders the parts of a step, without reviving what XLA would drop as dead code."""

from collections.abc import Sequence
from typing import Any

import jax

from diamond.compiler.step.accumulation import replace_leaves

Tree = Any


def add_barrier(
    tree: Tree, are_live: Sequence[bool], others: Tree
) -> tuple[Tree, Tree]:
    """Passes the live leaves of a tree, and all of `others`, through one barrier.

    A barrier reads all its operands. With every gradient in it, those of frozen
    parameters would be computed and summed.
    """
    live = {i: x for i, x in enumerate(jax.tree.leaves(tree)) if are_live[i]}
    live, others = jax.lax.optimization_barrier((live, others))
    return replace_leaves(tree, live), others
