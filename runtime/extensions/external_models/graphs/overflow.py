"""Finds hashing in a graph, whose products PyTorch computes in 64 bits and JAX in 32.

No value is known while a graph is traced, so this goes by its form. Sizes and indices
fit in 32 bits, whereas a hash multiplies integers and then takes a remainder.
"""

from typing import Any

import numpy as np

from diamond.runtime.base.console.hazards import note_hazard
from diamond.runtime.extensions.external_models.graphs.graph import Node, Ref, iter_refs

# Times this, an id of a million is beyond 32 bits. Smaller factors are mostly strides.
MIN_FACTOR = 2**12


class OverflowCheck:
    """Follows products of integers through the nodes of one graph."""

    def __init__(self) -> None:
        # Each value that comes from such a product says whether a factor is known to be
        # large. One that is a tensor may be a mask as well as a prime.
        self._products: dict[Ref, bool] = {}

    def follow(self, ref: Ref, node: Node, result: Any) -> None:
        """Takes the next node, and notes a hazard if it ends a hash."""
        if getattr(result, "dtype", None) != np.int32:
            return
        name, other = node.op.partition(".")[0], node.args.get("other")
        found = [self._products[x] for x in iter_refs(node.args) if x in self._products]
        if name == "__lshift__" and isinstance(other, int):
            name, other = "mul", 2 ** min(other, 64)
        if name == "mul" and isinstance(other, Ref):
            found.append(False)
        elif name == "mul" and isinstance(other, int) and abs(other) >= MIN_FACTOR:
            found.append(True)
        if not found:
            return
        if name not in ("remainder", "fmod"):
            self._products[ref] = any(found)
        # The low bits of a product are right even if it overflows.
        elif not (
            name == "remainder" and isinstance(other, int) and other.bit_count() == 1
        ):
            message = (
                f"the remainder {node.place or 'in the model'} is of a product of "
                "integers, which may overflow, since `int64` is computed in 32 bits: "
                "hash in the data, divide by a power of two, or set `precision = fp64`"
            )
            note_hazard("integer_overflow", message, is_sure=any(found))
