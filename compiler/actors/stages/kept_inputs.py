"""Holds the inputs of a stage's blocks in host memory, between the two passes.

Pinned memory is the fastest for that, since the device copies to it directly. But a
large stage needs gigabytes, and some systems, such as WSL2, pin far less.
"""

import warnings
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.step.offload.turns import DEVICE, HOST, Tree, move, move_tree


@dataclass(frozen=True)
class _UnpinnedArray:
    """An array in ordinary memory, with the sharding that it has on the devices."""

    values: NDArray[Any]
    sharding: jax.sharding.Sharding

    @property
    def shape(self) -> tuple[int, ...]:
        return self.values.shape

    @property
    def dtype(self) -> np.dtype[Any]:
        return self.values.dtype


class HostMemory:
    """Moves arrays to pinned memory, and to ordinary memory once pinning has failed.

    Attributes:
        pins: Whether the next arrays go to pinned memory.
    """

    def __init__(self) -> None:
        self.pins = True

    def store(self, arrays: Tree) -> Tree:
        """Returns copies on the host, once they are complete."""
        if self.pins:
            try:
                return jax.block_until_ready(move_tree(arrays, HOST))
            # JAX raises either type for a status of XLA, whose text varies too.
            except jax.errors.JaxRuntimeError, ValueError:
                # If the pass that computes the arrays has failed, this raises again.
                jax.block_until_ready(arrays)
            self.pins = False
            warnings.warn(
                "this machine cannot pin enough memory for the waiting microbatches, "
                "so they use ordinary memory, to which the device copies more slowly",
                RuntimeWarning,
                stacklevel=1,
            )
        return jax.tree.map(lambda x: _UnpinnedArray(np.asarray(x), x.sharding), arrays)

    def fetch(self, stored: Tree) -> Tree:
        """Starts to copy a result of `store` back to the devices."""

        def fetch_array(array: jax.Array | _UnpinnedArray) -> Any:
            if isinstance(array, _UnpinnedArray):
                return jax.device_put(array.values, array.sharding)
            return move(array, DEVICE)

        return jax.tree.map(fetch_array, stored)
