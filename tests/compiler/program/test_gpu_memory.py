"""What a GPU stores: the estimate's rules, and the buffers of loops."""

import jax
import jax.numpy as jnp
import pytest

from diamond.compiler.backend.compat import count_scan_operands, make_abstract_mesh
from diamond.compiler.kernels.grouped_matmul.table import sort_by_expert
from diamond.compiler.program.estimation.dataflow import build_graph
from diamond.compiler.program.estimation.estimates import describe_device
from diamond.compiler.program.estimation.liveness import (
    count_device_bytes,
    estimate_peak_bytes,
)
from diamond.runtime.extensions.external_models.graphs.operators.table import OPERATORS

MATRIX = jax.ShapeDtypeStruct((256, 256), jnp.bfloat16)


def trace(function, *arguments, device="rtx4090"):
    mesh = make_abstract_mesh({"card": 1}, describe_device(device))
    mapped = jax.shard_map(
        function, mesh=mesh, in_specs=jax.P(), out_specs=jax.P(), check_vma=False
    )
    return jax.make_jaxpr(mapped)(*arguments).jaxpr


def count_matrices(function, *arguments, **options):
    """Returns the peak in multiples of `MATRIX`. On a GPU, gaps add a quarter."""
    return estimate_peak_bytes(trace(function, *arguments, **options), []) / (
        2 * MATRIX.size
    )


def test_wide_arrays_are_computed_from_the_narrow_one_unless_a_barrier_intervenes():
    def reduce_twice(x, between=lambda x: x):
        wide = between(jnp.exp((x @ x).astype(jnp.float32)))
        return wide.sum(0), wide.max(1)

    def separate(x):
        return reduce_twice(x, jax.lax.optimization_barrier)

    assert count_matrices(reduce_twice, MATRIX) == 1.25
    assert count_matrices(separate, MATRIX) == 3 * 1.25
    assert count_matrices(reduce_twice, MATRIX, device="v5e") == 3


def test_a_gradient_is_freed_once_its_sum_can_take_it():
    def accumulate(sums, inputs):
        return jax.tree.map(jnp.add, sums, [x @ x for x in inputs])

    assert count_matrices(accumulate, [MATRIX] * 5, [MATRIX] * 5) == 1.25


def test_a_large_array_leaves_a_gap_of_two_thirds_of_its_size():
    large = jax.ShapeDtypeStruct((3 * 2**13, 3 * 2**13), jnp.bfloat16)
    jaxpr = trace(lambda x: (x @ x).max(), large)
    assert estimate_peak_bytes(jaxpr, []) == (1152 + 768) * 2**20


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float32])
def test_a_sum_that_is_split_keeps_both_of_its_products(dtype):
    def apply_gate(x, adapter):
        gate, value = jnp.split((x @ x + x @ adapter).astype(dtype), 2)
        return (gate * value).astype(x.dtype) @ x

    assert count_matrices(apply_gate, MATRIX, MATRIX) == 3.5 * 1.25


def test_a_concatenation_reads_both_products_in_place_of_their_sum():
    def join_gradients(x, adapter):
        total = x @ x + x @ adapter
        return jnp.concatenate([total * x, -total]) @ x

    assert count_matrices(join_gradients, MATRIX, MATRIX) == 4 * 1.25


def test_a_scatter_writes_into_its_operand():
    def add_row(x):
        return (x @ x).at[3].add(1).max()

    assert count_matrices(add_row, MATRIX) == pytest.approx(1.25, abs=0.01)


def apply_delta_rule(x):
    x = x.reshape(1, 256, 16, 16).astype(jnp.float32)
    gate, state = x[..., 0], jnp.zeros((1, 16, 16, 16))
    return OPERATORS["gated_delta_rule"](x, x, x, gate, gate, state, None)[0].sum()


def apply_experts(x):
    kernels = x.reshape(8, 256, 32)
    tiles = sort_by_expert(x[:, :8].argmax(1)[:, None], kernels)
    return tiles.multiply(tiles.dispatch(x), kernels).sum()


@pytest.mark.parametrize("layer", [apply_delta_rule, apply_experts])
def test_the_zeros_of_loops_wait_for_their_layer(layer):
    ops = build_graph(trace(jax.grad(layer), MATRIX), count_device_bytes).ops
    loops = [op for op in ops if op.name == "scan"]
    assert len(loops) >= 2
    for loop in loops:
        start, count = count_scan_operands(loop.params)
        assert len(loop.outputs) == count  # A scan fills its own stacks with constants.
        for array in filter(None, loop.operands[start : start + count]):
            if array.num_bytes > 8 and not array.is_behind_barrier:
                source = array
                while not source.is_argument and ops[source.defined_at].inputs:
                    source = ops[source.defined_at].inputs[0]
                assert source.is_behind_barrier
