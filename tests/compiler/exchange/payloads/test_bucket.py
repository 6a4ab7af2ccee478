"""Trees as vectors and back."""

import jax
import jax.numpy as jnp
import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from diamond.compiler.exchange.payloads.bucket import (
    get_leaf_shapes,
    make_bucket,
    pack,
    round_up,
    unpack,
)

SHAPES = st.lists(
    st.lists(st.integers(1, 4), max_size=3).map(tuple), min_size=1, max_size=4
)


@settings(max_examples=30, deadline=None)
@given(SHAPES, st.integers(1, 9), st.integers(1, 8))
def test_unpacking_undoes_packing(shapes, block, chunks) -> None:
    tree = {
        str(i): np.random.default_rng(i).normal(size=shape).astype(np.float32)
        for i, shape in enumerate(shapes)
    }
    bucket = make_bucket(get_leaf_shapes(tree), block=block, num_chunks=chunks)

    @jax.jit
    def both_ways(tree):
        vector = pack(tree, bucket)
        return vector, unpack(vector, bucket, tree)

    vector, back = both_ways(tree)
    assert vector.shape == (bucket.size,)
    assert bucket.size % (block * chunks) == 0
    assert jax.tree.structure(back) == jax.tree.structure(tree)
    assert all(
        map(np.array_equal, jax.tree.leaves(back), jax.tree.leaves(tree), strict=True)
    )


def test_leaves_start_at_blocks_and_padding_is_zero() -> None:
    tree = [jnp.ones(3), jnp.full((2, 3), 2.0)]
    vector = pack(tree, make_bucket(get_leaf_shapes(tree), block=4, num_chunks=3))
    assert vector.tolist() == [1, 1, 1, 0, 2, 2, 2, 2, 2, 2, 0, 0]


def test_padded_rounds_up() -> None:
    assert [round_up(n, 4) for n in (0, 1, 4, 5)] == [0, 4, 4, 8]
