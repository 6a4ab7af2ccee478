"""A function of whole matrices gives the same on shards, and the work is divided."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.parallelism.whole_matrices import ParamLayout
from diamond.compiler.plan import MeshAxis, TensorSpec

AXES = (MeshAxis("a", 2), MeshAxis("b", 3))
SHAPE = (6, 7, 6, 6)  # Seven matrices of 6 x 36, in each of two parameters.
MATRICES = dict.fromkeys("vw", ((0,), (2, 3)))


@pytest.mark.parametrize(
    ("cuts", "count"),
    [
        ("- - - -", 14),
        ("a - - -", 7),
        ("- - - b", 5),
        ("a - b -", 3),
        ("- - b a", 3),
        ("ab - - -", 3),
        ("- - - ba", 3),
    ],
)
def test_each_device_gets_its_share_of_whole_matrices(cuts, count):
    cuts = tuple(tuple(axes.strip("-")) for axes in cuts.split())
    layout = ParamLayout(AXES, [TensorSpec(n, SHAPE, "int32", (), cuts) for n in "vw"])
    rng = np.random.default_rng(0)
    arrays = {name: rng.integers(99, size=SHAPE, dtype=np.int32) for name in "vw"}

    def accumulate(stack):  # Each result depends on the order of all before it.
        assert stack.shape == (count, 6, 36)
        return jnp.cumsum(jnp.cumsum(stack, 1), 2)

    spec = PartitionSpec(*(axes or None for axes in cuts))
    results = jax.jit(
        jax.shard_map(
            lambda shards: layout.map_matrices(accumulate, shards, MATRICES),
            mesh=Mesh(np.reshape(jax.devices()[:6], (2, 3)), ("a", "b")),
            in_specs=spec,
            out_specs=spec,
            check_vma=False,
        )
    )(arrays)
    for name, x in arrays.items():
        expected = x.reshape(6, 7, 36).cumsum(0).cumsum(2).reshape(SHAPE)
        np.testing.assert_array_equal(results[name], expected)
