"""Implements `expert_linear`, the operator for the experts of a mixture.

PyTorch has no such operator, so `graphs/torch_experts.py` declares it. One node applies
a linear layer of all experts, however many there are, and drops no token.
`histc` is here too, since the loss that balances experts counts their tokens with it.
"""

import jax.numpy as jnp
from jax import Array

from diamond.compiler.kernels.grouped_matmul.table import sort_by_expert
from diamond.compiler.kernels.quantized_matmul.linear import Kernel
from diamond.runtime.extensions.external_models.graphs.operators.table import row


@row("expert_linear")
def _apply_experts(
    x: Array, experts: Array, weight: Kernel, bias: Array | None, inputs_first: bool
) -> Array:
    """Applies to each row of `x` the linear layer of its expert, and keeps their order.

    Args:
        x: The inputs, `[rows, in]`.
        experts: The index of each row's expert, `[rows]`.
        weight: `[experts, out, in]`, or `[experts, in, out]` if `inputs_first`.
        bias: `[experts, out]`, if the layer has one.
        inputs_first: Whether each matrix is the transpose of PyTorch's usual layout.
    """
    tiles = sort_by_expert(experts[:, None], weight, transposed=not inputs_first)
    y = tiles.multiply(tiles.dispatch(x), weight, transposed=not inputs_first)
    if bias is not None:
        y += tiles.select(bias)
    return tiles.combine(y)


@row("histc.default")
def _count_in_bins(x: Array, bins: int, min: float, max: float) -> Array:
    """Returns a histogram. Equal bounds stand for the range of the values."""
    # `linspace` might round an edge to just above a whole number, and so move all of an
    # expert's tokens into the bin below.
    edges = min + jnp.arange(bins + 1) * ((max - min) / bins)
    return jnp.histogram(x, bins if min == max else edges)[0]
