"""Sums the gradients of single examples, each clipped to a norm.

    total = sum_i w_i g_i min(1, C / |g_i|)

Here g_i is the gradient of example i, w_i its weight, and C the bound on its norm, as
in differentially private SGD. The gradient of one example is traced and then mapped
over a chunk of examples, so no example can affect another's. A *leaf* is the gradient
of one parameter array. Where a leaf is only a product A^T B of the layer's inputs A
`[T, m]` and output gradients B `[T, n]` at T positions, as in any dense layer, the
product is not formed:

    |A^T B|^2 = <A A^T, B B^T>          sum_i c_i A_i^T B_i = [c A]^T [B]

The left equation gives the norm, with <,> the sum of elementwise products. The right
one gives the clipped sum: c_i is the factor on g_i above, and the brackets stack all
examples' rows. The method needs one backward pass, and stores T (m + n) values for each
example instead of m n. On a CPU it also serves a convolution with few pixels, whose A
holds the patches of its input.

References: X. Li et al., Large Language Models Can Be Strong Differentially Private
Learners, arXiv 2110.05679, 2021; Z. Bu et al., Differentially Private Optimization on
Large Model at Small Cost, arXiv 2210.00038, 2022.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from diamond.compiler.backend.compat import (
    dce_jaxpr,
    is_traced_for_cpu,
    is_var,
    run_jaxpr,
)
from diamond.compiler.exchange.contract import Leaves
from diamond.compiler.kernels.cpu.convolutions import factor_kernel_gradient
from diamond.compiler.kernels.precision import widen_to_fp32
from diamond.compiler.step.task import Batch

# The gradients of one chunk of examples may take this many bytes. On a CPU, the limit
# is about the size of its cache. On an accelerator, it is enough to keep the device
# busy.
CPU_CHUNK_BYTES, CHUNK_BYTES = 2**19, 2**28
_MOVES = ("transpose", "reshape", "squeeze")
_COPIES = ("convert_element_type", "copy", "optimization_barrier")
# A TPU would otherwise round the operands to bf16, and with them the norms.
_einsum = partial(jnp.einsum, precision="highest")


def _pin_layout(x: jax.Array) -> jax.Array:
    """Makes XLA store `x` in row-major order.

    XLA could otherwise skip a transpose, and have a later matrix product read its
    operand in transposed order, which is slow on a CPU.
    """
    flat: jax.Array = jax.lax.optimization_barrier(x.reshape(-1))
    return flat.reshape(x.shape)


class _Product(NamedTuple):
    """A leaf that is the result of `dot`, with its values rearranged by `moves`.

    `dot` is a matrix product, or a convolution that has passed `_has_small_factors`.
    """

    dot: core.JaxprEqn
    moves: tuple[core.JaxprEqn, ...]

    def factor(self, operands: Leaves) -> Leaves:
        """Returns `[A, B]`, or `[A^T B]` if the product has fewer values than they."""
        if self.dot.primitive is jax.lax.conv_general_dilated_p:
            return factor_kernel_gradient(*operands, **self.dot.params)
        pairs = zip(operands, self.dot.params["dimension_numbers"][0], strict=True)
        a, b = (
            jnp.moveaxis(x, dims, range(len(dims))).reshape(
                math.prod(x.shape[dim] for dim in dims), -1
            )
            for x, dims in pairs
        )
        if len(a) == 1 or a.size + b.size < a.shape[1] * b.shape[1]:
            return [a, b]
        # XLA's CPU backend is slow to multiply a batch of transposed matrices, so the
        # smaller factor is transposed first.
        small, large = sorted((a, b), key=jnp.size)
        product = _pin_layout(_pin_layout(_pin_layout(small).T) @ large)
        return [product if small is a else product.T]

    def to_leaf(self, matrix: jax.Array) -> jax.Array:
        """Rearranges a product of shape `[m, n]` into the shape of the parameter."""
        shape = self.dot.outvars[0].aval.shape  # type: ignore[attr-defined]
        dims = list(range(len(shape)))
        if self.dot.primitive is jax.lax.conv_general_dilated_p:
            inputs, outputs, *taps = self.dot.params["dimension_numbers"].out_spec
            dims = [*taps, inputs, outputs]
        x = matrix.reshape([shape[d] for d in dims]).transpose(
            np.argsort(dims).tolist()
        )
        for move in self.moves:
            x = move.primitive.bind(x, **move.params)
        return x


def _has_small_factors(convolution: core.JaxprEqn) -> bool:
    """Returns whether a kernel's gradient has more values than its `A` and `B`."""
    params = convolution.params
    if params["feature_group_count"] > 1 or params["batch_group_count"] > 1:
        return False
    dy: Any = convolution.invars[1].aval
    gradient: Any = convolution.outvars[0].aval
    n = dy.shape[params["dimension_numbers"].rhs_spec[0]]
    return bool(dy.size and dy.size // n * (gradient.size // n + n) < gradient.size)


def _find_product(atom: Any, producers: Mapping[Any, core.JaxprEqn]) -> _Product | None:
    """Returns the matrix product of which a traced value is a rearrangement, if any."""
    moves: list[core.JaxprEqn] = []
    while is_var(atom) and (equation := producers.get(atom)):
        name = equation.primitive.name
        if name == "dot_general":
            _, (batched, _) = equation.params["dimension_numbers"]
            return None if batched else _Product(equation, tuple(reversed(moves)))
        if name == "conv_general_dilated" and is_traced_for_cpu():
            product = _Product(equation, tuple(reversed(moves)))
            return product if _has_small_factors(equation) else None
        if name not in (*_MOVES, *_COPIES):
            break
        moves += [equation] * (name in _MOVES)
        atom = equation.invars[equation.outvars.index(atom)]
    return None


def _factor_gradient(
    gradient: Callable[[Batch], Leaves], example: Batch
) -> tuple[Callable[[Batch], list[Leaves]], list[_Product | None]]:
    """Returns a function that computes an example's gradient in factored form.

    That function gives each leaf as its factors `[A, B]`, or as a list of one array.
    The second result has each leaf's `_Product`, or None if the leaf is no product.
    """
    traced = jax.make_jaxpr(gradient)(example)

    def run_inlined(example: Batch) -> Sequence[jax.Array]:
        arguments = [*traced.consts, *jax.tree.leaves(example)]
        return run_jaxpr(traced.jaxpr, arguments, lambda x: x.primitive.name == "jit")

    inlined = jax.make_jaxpr(run_inlined)(example)
    jaxpr = inlined.jaxpr
    producers = {var: equation for equation in jaxpr.eqns for var in equation.outvars}
    products = [_find_product(var, producers) for var in jaxpr.outvars]
    pairs = zip(products, jaxpr.outvars, strict=True)
    outputs = [x for p, var in pairs for x in (p.dot.invars if p else [var])]
    debug_info = jaxpr.debug_info._replace(result_paths=None)
    jaxpr = jaxpr.replace(outvars=outputs, debug_info=debug_info)
    jaxpr, _ = dce_jaxpr(jaxpr, [True] * len(outputs), instantiate=True)

    def factor(example: Batch) -> list[Leaves]:
        results = run_jaxpr(jaxpr, [*inlined.consts, *jax.tree.leaves(example)])
        values = (widen_to_fp32(jnp.asarray(x)) for x in results)
        return [
            p.factor([next(values), next(values)]) if p else [next(values)]
            for p in products
        ]

    return factor, products


def _square_norm(factors: Leaves) -> jax.Array:
    """Returns a leaf's squared norm, raised slightly to cover rounding errors."""
    first, *rest = (jnp.sum(x * x) for x in factors)
    if not rest:
        return first
    # The squares of one factor may underflow to zero, although the other factor makes
    # the product large. The norm would then be too small. `lost` bounds what underflow
    # can have removed, and is added back.
    info, squares = jnp.finfo(first.dtype), first * rest[0]
    lost = float(info.tiny) * sum(x.size for x in factors) * (first + rest[0])
    if len(factors[0]) == 1:
        return jnp.asarray(squares + lost)
    a, b = (_einsum("sm,tm->st", x, x) for x in factors)
    # If large terms cancel, rounding errors could make the norm seem too small, and the
    # gradient would be clipped too little. A margin for them is added.
    return jnp.abs(jnp.sum(a * b)) + jnp.asarray(4 * info.eps * squares + lost)


def _sum_examples(factors: Leaves, scales: jax.Array) -> jax.Array:
    """Returns a leaf's sum over a chunk of examples, each times its scale.

    An example whose scale is 0 adds nothing, even if its gradient is NaN.
    """
    first, *rest = (
        jnp.where((scales != 0).reshape(-1, *[1] * (x.ndim - 1)), x, 0) for x in factors
    )
    scales = scales.astype(first.dtype)
    if not rest:
        return _einsum("i,i...->...", scales, first)
    return _einsum("itm,itn->mn", first, scales[:, None, None] * rest[0])


def sum_clipped_gradients(
    gradient: Callable[[Batch], Leaves],
    batch: Batch,
    weights: jax.Array,
    max_norm: float,
    min_chunks: int = 1,
) -> Leaves:
    """Returns the weighted sum of the examples' clipped gradients.

    A gradient that is not finite counts as zero.

    Args:
        gradient: Maps a batch of one example to its gradient.
        batch: The examples. If it has more rows than there are `weights`, each example
            is an equal number of consecutive rows.
        weights: A factor for each example's clipped gradient.
        max_norm: The bound on each example's norm, over all leaves.
        min_chunks: Into how many parts to cut the examples at least, to save memory.

    Example:
        >>> batch = {"x": jnp.array([[6.0, 8.0], [0.0, 1.0], [jnp.nan, 0.0]])}
        >>> sum_clipped_gradients(lambda b: [b["x"][0]], batch, jnp.ones(3), 5.0)
        [Array([3., 5.], dtype=float32)]
    """
    batch = {
        name: x.reshape(len(weights), len(x) // len(weights), *x.shape[1:])
        for name, x in batch.items()
    }
    example = {name: x[0] for name, x in batch.items()}
    factor, products = _factor_gradient(gradient, example)
    shapes = jax.eval_shape(factor, example)
    totals = [
        jnp.zeros(
            [x.shape[1] for x in leaf] if len(leaf) == 2 else leaf[0].shape,
            leaf[0].dtype,
        )
        for leaf in shapes
    ]
    # `room` is the most bytes that a chunk's gradients may take. Every chunk reads and
    # writes all of `totals`, so chunks smaller than that would cost time and save
    # little memory. `room` is therefore at least the size of `totals`.
    room = CPU_CHUNK_BYTES if is_traced_for_cpu() else CHUNK_BYTES
    room = max(room, sum(x.nbytes for x in totals))
    example_bytes = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(shapes))
    count = max(min_chunks, -(-len(weights) // max(1, room // max(1, example_bytes))))
    size = -(-len(weights) // count)
    count = -(-len(weights) // size)

    def to_chunks(x: jax.Array) -> jax.Array:
        padding = [(0, count * size - len(x))] + [(0, 0)] * (x.ndim - 1)
        return jnp.pad(x, padding).reshape(count, size, *x.shape[1:])

    def add_chunk(totals: Leaves, chunk: tuple[Batch, jax.Array]) -> Any:
        examples, weights = chunk
        leaves = jax.vmap(factor)(examples)
        norms = jnp.sqrt(sum(jax.vmap(_square_norm)(leaf) for leaf in leaves))
        scales = weights * max_norm / jnp.maximum(norms, max_norm)
        scales = jnp.where(jnp.isfinite(norms), scales, 0)
        pairs = zip(totals, leaves, strict=True)
        return [total + _sum_examples(leaf, scales) for total, leaf in pairs], None

    chunks = jax.tree.map(to_chunks, (dict(batch), weights))
    totals, _ = jax.lax.scan(add_chunk, totals, chunks)
    return [p.to_leaf(x) if p else x for p, x in zip(products, totals, strict=True)]
