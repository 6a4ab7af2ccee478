"""The number and size of an array's chunks depend on its bytes, not its divisors."""

import math

import jax
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from orbax.checkpoint.experimental import v1 as ocp

from diamond.runtime.core.checkpoints import orbax_writer
from diamond.runtime.core.checkpoints.chunks import choose_chunk_shape

MIB = 2**20


@pytest.mark.parametrize(
    ("shape", "shard"),
    [
        ((32_001, 4096), (32_001, 4096)),
        ((1_000_003, 16), (1_000_003, 16)),
        ((100_000_007,), (100_000_007,)),
        ((2053, 2053), (2053, 2053)),
        ((7, 4099, 2053), (7, 4099, 2053)),
        ((32_003, 4096), (32_003, 512)),
        ((8 * 1_000_003, 64), (1_000_003, 64)),
        ((2 * 32_003, 4096), (32_003, 1024)),
        ((2 * 4_200_013, 3), (4_200_013, 3)),  # One column alone is above 16 MiB.
    ],
)
def test_chunks_are_near_their_size_and_lie_in_one_shard(shape, shard):
    chunk = choose_chunk_shape(shape, shard, np.dtype("float32"), 16 * MIB)
    for whole, part, side in zip(shape, shard, chunk, strict=True):
        assert part == whole or part % side == 0
    count = math.prod(math.ceil(a / b) for a, b in zip(shard, chunk, strict=True))
    assert count <= 2 * math.ceil(4 * math.prod(shard) / (16 * MIB))
    assert 4 * math.prod(chunk) <= (17 if shard[0] == 4_200_013 else 16) * MIB


@pytest.mark.parametrize("num_shards", [1, 2])
def test_an_array_with_a_prime_side_has_few_files(tmp_path, monkeypatch, num_shards):
    monkeypatch.setattr(orbax_writer, "PIECE_BYTES", 2**14)
    values = np.random.default_rng(0).random((num_shards * 211, 67), np.float32)
    mesh = Mesh(jax.devices()[:num_shards], "rows")
    array = jax.device_put(values, NamedSharding(mesh, PartitionSpec("rows")))
    orbax_writer.start_write(tmp_path / "state", {"x": array}, None, is_shared=False)()
    chunks = list(tmp_path.glob("state/**/x/c/*/*"))
    assert len(chunks) == 4 * num_shards
    loaded = ocp.load(tmp_path / "state", {"x": values})
    np.testing.assert_array_equal(loaded["x"], values)
