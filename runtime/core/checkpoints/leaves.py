"""Converts between a training state and the flat dict of arrays that Orbax stores.

Saving uses `to_arrays`. Restoring passes `to_targets` to Orbax and rebuilds the pytree
with `from_arrays`. Orbax thus only sees named plain arrays: typed PRNG keys become key
data, Python scalars become NumPy arrays, and empty arrays, which it rejects, are
omitted.
"""

from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.step.stacker import StackedLeaf
from diamond.runtime.core.checkpoints.manifest import LeafRecord
from diamond.runtime.core.checkpoints.saved_names import SAVED_FIELD_NAMES

Arrays = dict[str, Any]
_KeyPath = tuple[Any, ...]


def name_leaves(
    state: Any, is_leaf: Callable[[Any], bool] = lambda node: False
) -> dict[str, Any]:
    """Returns the leaves of a pytree in flattening order, keyed by `/`-joined path.

    Fields listed in `SAVED_FIELD_NAMES` appear under their name on disk.

    Args:
        state: Any pytree.
        is_leaf: Optional predicate for subtrees to keep intact, as in `jax.tree.map`.

    Example:
        >>> list(name_leaves({"b": 1, "a": (2, 3)}))
        ['a/0', 'a/1', 'b']
    """

    def has_renamed_fields(node: Any) -> bool:
        return type(node) in SAVED_FIELD_NAMES

    def walk(tree: Any, prefix: _KeyPath) -> Iterator[tuple[_KeyPath, Any]]:
        # A key path does not record the class of a field, so stop at the classes with
        # renamed fields and descend into them by hand.
        nodes = jax.tree.leaves_with_path(
            tree, is_leaf=lambda node: is_leaf(node) or has_renamed_fields(node)
        )
        for path, node in nodes:
            if is_leaf(node) or not has_renamed_fields(node):
                yield (*prefix, *path), node
                continue
            saved_names = SAVED_FIELD_NAMES[type(node)]
            for field, child in node._asdict().items():
                key = jax.tree_util.GetAttrKey(saved_names.get(field, field))
                yield from walk(child, (*prefix, *path, key))

    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): leaf
        for path, leaf in walk(state, ())
    }


def abstract_state(state: Any) -> Any:
    """Replaces device arrays with `ShapeDtypeStruct`s that keep their shardings.

    The result is a restore template that does not keep the arrays alive. PRNG keys and
    host values are left unchanged.
    """

    def to_shape(leaf: Any) -> Any:
        if isinstance(leaf, jax.Array | StackedLeaf) and not _is_key(leaf):
            return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding)
        return leaf

    return jax.tree.map(to_shape, state)


def to_arrays(state: Any) -> Arrays:
    """Flattens a state into the non-empty plain arrays to save, keyed by path.

    Example:
        >>> to_arrays({"step": 3, "unused": np.zeros(0)})
        {'step': array(3)}
    """
    arrays = {}
    for name, leaf in name_leaves(state).items():
        if _is_key(leaf):
            leaf = jax.random.key_data(leaf)
        array = leaf if isinstance(leaf, jax.Array) else np.asarray(leaf)
        if array.size:
            arrays[name] = array
    return arrays


def to_targets(abstract: Any) -> Arrays:
    """Returns Orbax restore targets with the same keys as `to_arrays`.

    Args:
        abstract: A state, concrete or from `abstract_state`.

    Returns:
        A sharded `ShapeDtypeStruct` for each device leaf, and a NumPy array for each
        host leaf. Leaves without a sharding are placed on the first device.
    """
    first_device = jax.sharding.make_single_device_sharding(jax.devices()[0])
    targets: Arrays = {}
    for name, leaf in name_leaves(abstract).items():
        target: Any
        if _is_key(leaf):
            # Key data has an extra trailing dim. `from_arrays` applies the key's
            # sharding once the data is wrapped again.
            data = jax.eval_shape(jax.random.key_data, leaf)
            target = jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=first_device)
        elif _is_jax_array(leaf):
            sharding = leaf.sharding or first_device
            target = jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding)
        else:
            target = np.asarray(leaf)
        if np.prod(target.shape):
            targets[name] = target
    return targets


def from_arrays(abstract: Any, arrays: Arrays) -> Any:
    """Rebuilds a state from named arrays. The inverse of `to_arrays`.

    Args:
        abstract: Template that provides the tree structure and the type of each leaf.
        arrays: An array for every non-empty leaf, keyed by path.
    """

    def to_leaf(name: str, leaf: Any) -> Any:
        array = arrays.get(name)
        if array is None:  # Empty arrays are not saved.
            empty = np.zeros(leaf.shape, leaf.dtype)
            return (
                jax.device_put(empty, leaf.sharding) if _is_jax_array(leaf) else empty
            )
        if _is_key(leaf):
            # `key_impl` needs an array, but `leaf` may be abstract.
            impl = jax.random.key_impl(jnp.zeros((), leaf.dtype))
            key = jax.random.wrap_key_data(array, impl=impl)
            return key if leaf.sharding is None else jax.device_put(key, leaf.sharding)
        return type(leaf)(array) if isinstance(leaf, (bool, int, float)) else array

    leaves = [to_leaf(name, leaf) for name, leaf in name_leaves(abstract).items()]
    return jax.tree.unflatten(jax.tree.structure(abstract), leaves)


def record_leaves(state: Any) -> tuple[LeafRecord, ...]:
    """Returns the path, dtype and shape of every leaf, for a checkpoint's manifest."""
    records = []
    for name, leaf in name_leaves(state).items():
        array = leaf if _is_jax_array(leaf) else np.asarray(leaf)
        records.append(LeafRecord(name, str(array.dtype), tuple(array.shape)))
    return tuple(records)


def _is_jax_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | jax.ShapeDtypeStruct | StackedLeaf)


def _is_key(leaf: Any) -> bool:
    return _is_jax_array(leaf) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
