"""Under `check_vma`, the gradient of shared parameters is that of all devices."""

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import diamond
from diamond.compiler.backend.compat import make_mesh


def test_gradients_that_are_summed_already_are_refused() -> None:
    exchange = diamond.exchange.synchronous("site")
    mesh = make_mesh((2,), ("site",), jax.devices()[:2])

    def body(w, x):
        gradient = jax.grad(lambda w: (w * x).mean())(w)
        return exchange.update(gradient, exchange.init(w))[0]

    def run(w, spec, check_vma):
        specs = {"in_specs": (spec, P("site")), "out_specs": P()}
        mapped = jax.shard_map(body, mesh=mesh, check_vma=check_vma, **specs)
        return jax.jit(mapped)(w, np.array([1.0, 3.0])).tolist()

    assert run(np.ones(1), P(), False) == run(np.ones(2), P("site"), True) == [2.0]
    with pytest.raises(ValueError, match="check_vma=False"):
        run(np.ones(1), P(), True)
