"""Lets a CPU update the kernels of convolutions with vector instructions.

XLA vectorizes an elementwise loop along the last dim of its array. PyTorch stores a
kernel with its taps last, so that dim often has three elements, and a step of Adam then
takes three times as long as for a matrix of the same size. An elementwise optimizer
gives the same result for any shape, up to rounding, so it gets such kernels with their
last dims merged. The order of their elements in memory stays the same.
"""

import math
from collections.abc import Callable
from typing import Any

import jax

from diamond.compiler.kernels.cpu.convolutions.chunks import store

# A vector register of AVX2 holds this many values in fp32.
_VECTOR_LENGTH = 8
# The update of a smaller array takes less than a tenth of a millisecond anyway.
MIN_SIZE = 2**14

Optimize = Callable[[Any, Any, Any], Any]


def vectorize_update(optimize: Optimize) -> Optimize:
    """Wraps `(gradients, state, params) -> (params, state)`, which is elementwise."""

    def optimize_merged(gradients: Any, state: Any, params: Any) -> Any:
        results = optimize(*jax.tree.map(_merge_last_dims, (gradients, state, params)))
        leaves, treedef = jax.tree.flatten(results)
        originals = jax.tree.leaves((params, state))
        pairs = zip(leaves, originals, strict=True)
        return jax.tree.unflatten(treedef, [_restore_shape(*pair) for pair in pairs])

    return optimize_merged


def _merge_last_dims(x: Any) -> Any:
    """Reshapes `[a, b, c, d]` to `[a, 1, 1, b * c * d]` if it is large and `d` short.

    The number of dims stays, because weight decay may select parameters by it. So does
    the first dim, along which a pipeline stacks its blocks.
    """
    shape = jax.numpy.shape(x)
    if len(shape) < 3 or shape[-1] >= _VECTOR_LENGTH or math.prod(shape) < MIN_SIZE:
        return x
    # Without the barriers, XLA would move the reshapes together and cancel them.
    return store(x.reshape(len(x), *[1] * (len(shape) - 2), -1))


def _restore_shape(new: Any, old: Any) -> Any:
    """Returns `new` in the shape of `old`."""
    shape = jax.numpy.shape(old)
    return new if jax.numpy.shape(new) == shape else store(new).reshape(shape)
