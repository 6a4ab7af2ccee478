"""Between the CPUs of several processes, a sum of many leaves is one all-reduce."""

import jax
import numpy as np
import pytest
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.exchange.wire import mesh_wire


@pytest.mark.parametrize(("num_processes", "num_operands"), [(1, 13), (2, 2)])
def test_a_tree_is_summed_in_one_vector_per_dtype(
    monkeypatch, num_processes, num_operands
):
    monkeypatch.setattr(jax, "process_count", lambda: num_processes)
    tree = [np.arange(2.0 * n, dtype="float32").reshape(2, n) for n in range(1, 13)]
    tree[3:3] = None, np.array([[2**30 - 1], [3]], "int32")
    total = jax.shard_map(
        mesh_wire("host", 2).sum,
        mesh=Mesh(np.array(jax.devices()[:2]), ("host",)),
        in_specs=PartitionSpec("host"),
        out_specs=PartitionSpec(),
    )
    [mapped] = jax.make_jaxpr(total)(tree).eqns
    sums = [e for e in mapped.params["jaxpr"].eqns if "psum" in e.primitive.name]
    assert sum(len(equation.invars) for equation in sums) == num_operands
    expected = jax.tree.map(lambda x: x[:1] + x[1:], tree)
    jax.tree.map(np.testing.assert_array_equal, jax.jit(total)(tree), expected)
