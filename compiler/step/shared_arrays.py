"""Tracks the arrays whose memory has several users, so that none of them is donated.

Replicas and the parameter average share one copy of a frozen parameter. That is safe in
the program that froze it, but a state may go on to a program that trains it, and users
may donate the parameters that they are given.
"""

import weakref
from typing import Any

import jax
import jax.numpy as jnp

# By `id`, since an array is not hashable.
_SHARED = weakref.WeakValueDictionary[int, jax.Array]()


def mark_shared[T](tree: T) -> T:
    """Returns `tree`, whose arrays `copy_shared` will copy from now on."""
    for leaf in jax.tree.leaves(tree):
        if isinstance(leaf, jax.Array) and id(leaf) not in _SHARED:
            _SHARED[id(leaf)] = leaf
    return tree


def copy_shared(tree: Any) -> Any:
    """Returns a tree that may be donated. All processes must call this together.

    Example:
        >>> own, shared = jnp.ones(2), mark_shared(jnp.ones(2))
        >>> first, second = copy_shared((own, shared))
        >>> first is own, second is shared
        (True, False)
    """
    if not _SHARED or not any(id(x) in _SHARED for x in jax.tree.leaves(tree)):
        return tree
    return jax.tree.map(lambda x: jnp.copy(x) if id(x) in _SHARED else x, tree)
