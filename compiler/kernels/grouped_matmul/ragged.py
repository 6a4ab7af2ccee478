"""Multiplies rows without padding by their experts' kernels, in one grouped product.

XLA hands `jax.lax.ragged_dot` to cuDNN from version 9.22 on. The kernels' gradient gets
there only on Hopper and Blackwell's GPUs for data centers, with cuDNN 9.24 and CUDA
13.3. Anywhere else, it is a dense product of every row with every expert, which no GPU
can hold for a real mixture.
"""

import jax
import jax.numpy as jnp
from jax.custom_batching import sequential_vmap
from jax.custom_derivatives import custom_vjp

from diamond.compiler.kernels.grouped_matmul.rows import ExpertRows, sort_choices
from diamond.compiler.kernels.grouped_matmul.slots import ExpertSlots
from diamond.compiler.kernels.quantized_matmul.linear import Kernel, widen


def sort_without_padding(
    choices: jax.Array, num_experts: int, max_choices: int | None = None
) -> ExpertRows:
    """Like `sort_into_tiles`. A product leaves any unused rows undefined."""
    experts = jnp.asarray(choices, jnp.int32).ravel()
    count, places = max_choices or len(experts), jnp.arange(len(experts), dtype="int32")
    loads, owners, order = sort_choices(experts, num_experts)
    is_used = owners < num_experts
    rows = jnp.zeros_like(experts).at[order].set(jnp.where(is_used, places, count))
    choice_in_row = jnp.where(is_used, order, len(experts))[:count]
    slots = ExpertSlots(rows.reshape(choices.shape), choice_in_row, capacity=1)

    def multiply(rows: jax.Array, kernels: Kernel, transposed: bool) -> jax.Array:
        values = widen(kernels)
        return _multiply(rows, values.mT if transposed else values, loads)

    return ExpertRows(slots, owners[:count], count, multiply)


# JAX cannot map a grouped product over only some of its operands, so each of the three
# products is mapped by a loop.
_run_product = sequential_vmap(lambda *operands: jax.lax.ragged_dot(*operands))
_OVER_ROWS = jax.lax.RaggedDotDimensionNumbers((([0], [0]), ([], [])), [0], [])
_sum_by_expert = sequential_vmap(
    lambda rows, d_out, loads: jax.lax.ragged_dot_general(
        rows, d_out, loads, _OVER_ROWS
    )
)


@custom_vjp
def _multiply(rows: jax.Array, kernels: jax.Array, loads: jax.Array) -> jax.Array:
    y: jax.Array = _run_product(rows, kernels, loads)
    return y


def _backward(
    saved: tuple[jax.Array, ...], d_out: jax.Array
) -> tuple[jax.Array, jax.Array, None]:
    rows, kernels, loads = saved
    d_rows = _run_product(d_out, kernels.mT, loads)
    return d_rows, _sum_by_expert(rows, d_out, loads), None


_multiply.defvjp(lambda *args: (_run_product(*args), args), _backward)
