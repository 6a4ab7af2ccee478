"""Lets all blocks of one kind share their trace and their derivative.

Blocks are of one *kind* if they compute the same function of their weights and inputs.
A deep model has only a few kinds, such as one for linear attention and one for full
attention. Where its blocks cannot run in a loop, each kind becomes one jitted function,
which includes the block's checkpoint. JAX then traces, differentiates and prunes that
function once, and each further block costs only a call.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax

from diamond.compiler.parallelism.layers.remat import checkpoint_block

Tree = Any
KindFunction = Callable[[Any, Tree, Tree], Tree]


def share_traces(
    block: KindFunction, remat: str, *, keeps_calls: bool = False
) -> KindFunction:
    """Returns `block` under `remat`, traced once for each kind and each set of types.

    Args:
        block: Maps `(kind, operands, x)` to a block's results, and closes over no
            traced array. `kind` is hashable, `x` has the activations that `remat`
            saves, and `operands` has all other arrays, such as weights and masks.
        remat: How the block is recomputed.
        keeps_calls: Whether each block stays one call in the trace, which suits a trace
            that is only analyzed. Otherwise XLA gets the program of unrolled blocks.

    Example:
        >>> def scale(kind, weight, x):
        ...     print("traced", kind)
        ...     return weight * x
        >>> apply = share_traces(scale, "block")
        >>> float(apply("a", 2.0, apply("a", 3.0, 1.0)))
        traced a
        6.0
    """

    @functools.partial(jax.jit, static_argnums=0, inline=not keeps_calls)
    def shared_block(kind: Any, operands: Tree, x: Tree) -> Tree:
        return checkpoint_block(functools.partial(block, kind, operands), remat)(x)

    return shared_block


def is_block_call(equation: Any) -> bool:
    """Returns whether an equation of a jaxpr is a call that `share_traces` has kept."""
    is_call = equation.primitive.name == "jit"
    return bool(is_call and equation.params["name"] == "shared_block")
