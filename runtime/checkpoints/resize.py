"""Restores a state for another number of copies along the mesh's outermost axis.

Arrays without a dim for that axis are the same for all copies, and stay bit for bit. Of
each other array, `[copies, ...]`, all new copies start with one merged value:

saved values               merged value
equal                      that value, bit for bit: anchors, outer momentum, counts
floats that differ         their mean: parameters, optimizer state, residuals of codecs
integers that differ       the least, so that nobody waits for steps of a copy that left

A codec's residuals are what its messages have lost so far, and are added to the next
ones. The mean over the copies is all that matters of them, so it must stay. Where a
mean is formed in two phases, there are residuals of two kinds (`FeedbackState`):

    worker    `[copies, n]`           lost by what a copy sent
    server    `[copies, n / copies]`  lost by the chunk of the mean that a copy formed

With other copies the chunks are others, too. So the chunks of `server` are joined to
`[n]` and added to the mean of `worker`, and `server` starts with zeros. n is padded to
a multiple of the copies; the padding holds zeros, and is cut or added as needed.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import jax
import numpy as np

from diamond.compiler.exchange.payloads.compressed_mean import FeedbackState
from diamond.compiler.program.batches import put_global_array
from diamond.runtime.checkpoints.leaves import name_leaves
from diamond.runtime.checkpoints.manifest import LeafRecord

Array = np.ndarray[Any, Any]


class ResizeError(Exception):
    """An array differs in more than the number of its copies; the message names it."""


def find_per_replica_names(state: Any, axis: str) -> set[str]:
    """Returns the names of the arrays with a leading dim for the outermost axis.

    Args:
        state: A state, or its shapes, with shardings.
        axis: The outermost axis.
    """
    names = set()
    for name, leaf in name_leaves(state).items():
        spec = getattr(getattr(leaf, "sharding", None), "spec", ())
        if tuple(spec[:1]) == (axis,):
            names.add(name)
    return names


def find_residuals(state: Any, axis: str) -> dict[str, str]:
    """Returns the names of codecs' residuals over an axis: `worker` -> `server`.

    Residuals over other axes are not among them: their chunks stay what they are.

    Args:
        state: A state, or its shapes.
        axis: The outermost axis.

    Example:
        >>> feedback = FeedbackState(np.zeros((2, 8)), np.zeros((2, 4)))
        >>> find_residuals({"mixers": {"site.gradients.0": feedback}}, "site")
        {'mixers/site.gradients.0/worker': 'mixers/site.gradients.0/server'}
    """
    nodes, _ = jax.tree_util.tree_flatten_with_path(
        state, is_leaf=lambda node: isinstance(node, FeedbackState)
    )
    residuals = {}
    for path, node in nodes:
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        # The state of a codec is keyed by its axis; see `BoundExchange.mixer_key`.
        if isinstance(node, FeedbackState) and name.startswith(f"mixers/{axis}."):
            residuals[f"{name}/worker"] = f"{name}/server"
    return residuals


def make_host_targets(
    saved: Iterable[LeafRecord], shared: set[str], targets: Mapping[str, Any]
) -> dict[str, Array]:
    """Returns empty arrays to restore the per-copy arrays of a checkpoint into.

    Args:
        saved: The arrays of the checkpoint.
        shared: The names of those without a dim for copies.
        targets: Shapes and types with which the new state is restored, by name.
    """
    host_targets = {}
    for record in saved:
        if record.name in shared or 0 in record.shape:
            continue
        shape, dtype = record.shape, record.dtype
        if record.name in targets:
            # A random key was saved as plain numbers, with one more dim.
            target = targets[record.name]
            shape, dtype = (*shape, *target.shape[len(shape) :]), target.dtype
        host_targets[record.name] = np.empty(shape, jax.numpy.dtype(dtype))
    return host_targets


def resize_arrays(
    saved: Mapping[str, Array],
    targets: Mapping[str, Any],
    residuals: Mapping[str, str],
) -> dict[str, jax.Array]:
    """Returns the per-copy arrays of a state for the new number of copies.

    Args:
        saved: The saved arrays by name, each `[copies, ...]`.
        targets: Shapes and shardings of the new arrays, by name.
        residuals: As from `find_residuals`.

    Raises:
        ResizeError: If an array is missing, or differs in another dim.
    """
    arrays = {}
    for name, target in targets.items():
        if name in residuals.values():
            merged = np.zeros(target.shape[1:], target.dtype)
        elif name not in saved:
            raise ResizeError(name)
        else:
            merged = merge_replicas(saved[name])
        if name in residuals:
            size = target.shape[-1]
            merged = _pad_or_cut(merged, size)
            server = saved.get(residuals[name])
            if server is not None:
                # `[copies, ..., n / copies]` -> `[..., n]`
                chunks = np.moveaxis(server, 0, -2)
                joined = chunks.reshape(*chunks.shape[:-2], -1)
                merged = merged + _pad_or_cut(joined, size)
        elif merged.shape != target.shape[1:]:
            raise ResizeError(name)
        copies = np.ascontiguousarray(np.broadcast_to(merged, target.shape))
        arrays[name] = put_global_array(copies, target.shape, target.sharding)
    return arrays


def merge_replicas(copies: Array) -> Array:
    """Returns the value that new copies start with, `[copies, ...]` -> `[...]`.

    Example:
        >>> merge_replicas(np.array([[0.1, 1.0], [0.1, 2.0], [0.1, 3.0]])).tolist()
        [0.1, 2.0]
        >>> merge_replicas(np.array([3, 0, 2])).tolist()
        0
    """
    first = copies[0]
    if copies.dtype.kind in "biu":
        merged = copies.min(axis=0)
    else:
        merged = copies.astype(np.float64).mean(axis=0).astype(copies.dtype)
    # The mean of equal numbers need not be that number to the last bit.
    exact: Array = np.where((copies == first).all(axis=0), first, merged)
    return exact


def _pad_or_cut(vector: Array, size: int) -> Array:
    """Changes the padding at the end of `[..., n]`, so that it is `[..., size]`."""
    missing = max(size - vector.shape[-1], 0)
    return np.pad(vector, [(0, 0)] * (vector.ndim - 1) + [(0, missing)])[..., :size]
