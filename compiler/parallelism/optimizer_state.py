"""Matches the arrays of an optimizer state to the parameters they belong to.

Sharding an optimizer state requires telling per-parameter arrays, such as Adam's
moments, from others, such as step counts. `optax.tree_map_params` does so by calling
`init` on a placeholder, which breaks user functions that inspect parameter names. This
module instead looks for subtrees with the same structure as the parameters.
"""

from collections.abc import Callable
from typing import Any

import jax
import optax

Tree = Any


def map_param_trees(
    fn: Callable[[Tree], Tree],
    state: Tree,
    params: Tree,
    non_param_fn: Callable[[Any], Any] = lambda array: array,
) -> Tree:
    """Applies `fn` to each subtree of `state` that is structured like `params`.

    Args:
        fn: Maps a matching subtree to its replacement. The subtree may contain an
            `optax.MaskedNode` in place of masked parameters.
        state: An optax optimizer state.
        params: Pytree with the parameters' structure. Must not be a single array.
        non_param_fn: Applied to each leaf outside the matching subtrees.

    Example:
        >>> params = {"w": 1.0, "b": 2.0}
        >>> state = optax.adam(0.1).init(params)
        >>> map_param_trees(sorted, state, params)[0].mu
        ['b', 'w']
    """

    def is_param_tree(node: Tree) -> bool:
        return _matches_structure(node, params)

    return jax.tree.map(
        lambda node: fn(node) if is_param_tree(node) else non_param_fn(node),
        state,
        is_leaf=is_param_tree,
    )


def label_param_arrays(state: Tree, labels: Tree, default: Any) -> Tree:
    """Replaces each array in an optimizer state with its parameter's label.

    Args:
        state: An optax optimizer state. Masked nodes are preserved.
        labels: Pytree with the parameters' structure and one label per leaf.
        default: Label for arrays that belong to no parameter, such as step counts.

    Example:
        >>> state = optax.adam(0.1).init({"w": 1.0, "b": 2.0})
        >>> label_param_arrays(state, {"w": 0, "b": 1}, -1)[0]
        ScaleByAdamState(count=-1, mu={'b': 1, 'w': 0}, nu={'b': 1, 'w': 0})
    """

    def label_subtree(subtree: Tree) -> Tree:
        return jax.tree.map(
            lambda array, label: array if _is_masked(array) else label,
            subtree,
            labels,
            is_leaf=_is_masked,
        )

    return map_param_trees(label_subtree, state, labels, lambda _: default)


def label_param_shaped(state: Tree, params: Tree, labels: Tree, defaults: Tree) -> Tree:
    """Like `label_param_arrays`, for the arrays that have their parameter's shape.

    Each other array, such as a mean over rows, gets its own leaf of `defaults`.

    Example:
        >>> params = {"w": jax.numpy.ones((2, 3))}
        >>> state = params, {"w": jax.numpy.ones(3)}
        >>> label_param_shaped(state, params, {"w": 1}, ({"w": 0}, {"w": 0}))
        ({'w': 1}, {'w': 0})
    """
    leaves, treedef = jax.tree.flatten(params)
    indices = jax.tree.unflatten(treedef, range(len(leaves)))
    by_index = jax.tree.leaves(labels)

    def label(array: Any, index: int, default: Any) -> Any:
        is_alike = index >= 0 and array.shape == leaves[index].shape
        return by_index[index] if is_alike else default

    return jax.tree.map(label, state, label_param_arrays(state, indices, -1), defaults)


def _matches_structure(node: Tree, params: Tree) -> bool:
    """Whether a node has the parameters' structure, except for masked nodes."""
    if _is_masked(node):
        return False

    def matches_leaf(array: Any, param: Tree) -> bool:
        # `tree.map` also accepts a prefix of `params`. Only a masked node may cover an
        # entire subtree, otherwise any lone array would match.
        return _is_masked(array) or jax.tree_util.all_leaves([param])

    try:
        matches = jax.tree.map(matches_leaf, node, params, is_leaf=_is_masked)
    except ValueError:  # The container types or keys differ.
        return False
    return all(jax.tree.leaves(matches))


def _is_masked(node: Any) -> bool:
    """Whether `node` is the placeholder that `optax.masked` puts in a state."""
    return isinstance(node, optax.MaskedNode)
