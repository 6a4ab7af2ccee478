"""A function is compiled again only if its arguments lie differently on the devices."""

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from diamond.compiler.kernels import compiling


def test_two_names_for_one_sharding_share_a_program(monkeypatch):
    compiled, real = [], compiling.compile_traced
    monkeypatch.setattr(
        compiling, "compile_traced", lambda *x: compiled.append(1) or real(*x)
    )
    mesh = Mesh(np.array(jax.devices()[:2]).reshape(1, 2), ("site", "chip"))
    double = compiling.compile_on_call(jax.jit(lambda x: 2 * x), mesh)
    counts = []
    for spec in P("site"), P(), P("site"), P(None, "chip"), P("site", "chip"):
        x = jax.device_put(np.ones((1, 2), np.float32), NamedSharding(mesh, spec))
        assert np.asarray(double(x)).tolist() == [[2, 2]]
        counts.append(len(compiled))
    assert counts == [1, 1, 1, 2, 2]
