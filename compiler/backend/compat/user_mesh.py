"""Lets Diamond be called under a user's `jax.set_mesh`, although it has its own mesh.

JAX refuses to compute under one mesh with the arrays of another. So a public function
suspends the user's mesh, and moves the arrays that cross between the two.
"""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

# With these words, JAX refuses an array of another mesh.
_MISMATCHES = ("size of the mesh", "aval mesh", "incompatible devices")
_suspended: ContextVar[Mesh | None] = ContextVar("suspended_mesh", default=None)


@contextlib.contextmanager
def suspend_user_mesh() -> Iterator[None]:
    """Runs a block without the mesh of any enclosing `jax.set_mesh`."""
    mesh = None
    if not jax.sharding.get_abstract_mesh().empty:
        with contextlib.suppress(ValueError):  # A trace cannot leave its mesh.
            mesh = jax.sharding.get_mesh()
    token = _suspended.set(mesh if mesh and not mesh.empty else None)
    try:
        with jax.set_mesh(None) if _suspended.get() else contextlib.nullcontext():
            yield
    except ValueError as error:
        if _suspended.get() and any(words in str(error) for words in _MISMATCHES):
            raise ValueError(
                "your model, loss or optimizer closes over an array of the mesh of "
                "`jax.set_mesh`, but a program has a mesh of its own: convert that "
                "array with `np.asarray`, or make it outside of `jax.set_mesh`"
            ) from error
        raise
    finally:
        _suspended.reset(token)


def take_from_user_mesh(tree: Any) -> Any:
    """Returns a tree with copies that belong to no mesh, if a mesh is suspended."""

    def take(leaf: Any) -> Any:
        if not isinstance(leaf, jax.Array):
            return leaf
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            bits = take(jax.random.key_data(leaf))
            return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(leaf))
        return jnp.asarray(np.asarray(leaf))

    return jax.tree.map(take, tree) if _suspended.get() else tree


def put_on_user_mesh(tree: Any, own_mesh: Mesh) -> Any:
    """Replicates results over the suspended mesh, so that the caller can use them."""
    mesh = _suspended.get()
    if mesh is None or mesh == own_mesh:
        return tree
    return jax.device_put(tree, NamedSharding(mesh, PartitionSpec()))
