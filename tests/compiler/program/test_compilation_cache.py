"""JAX's persistent cache returns no program whose collectives could race."""

import jax
import jax.numpy as jnp
import pytest
from jax._src import compiler

from diamond.compiler.backend.compat import make_mesh


def in_a_loop(x):
    return jax.lax.fori_loop(0, 9, lambda _, x: jnp.sin(jax.lax.psum(x, "i")), x)


def in_a_branch(x):
    return jax.lax.cond(x[0] > 0, lambda: jax.lax.all_gather(x, "i")[0], lambda: x)


def beside_a_loop(x):
    return jax.lax.psum(jax.lax.fori_loop(0, 9, lambda _, x: jnp.sin(x), x), "i")


@pytest.mark.parametrize("function", [in_a_loop, in_a_branch, beside_a_loop])
def test_nested_collectives_are_compiled_anew(function, monkeypatch):
    mesh, spec = make_mesh((2,), ("i",), jax.devices()[:2]), jax.P("i")

    def compile_it():
        mapped = jax.shard_map(
            lambda x: function(x) + jax.lax.pmax(x, "i"),
            mesh=mesh,
            in_specs=spec,
            out_specs=spec,
            check_vma=False,
        )
        jax.jit(mapped).lower(jax.ShapeDtypeStruct((4,), "float32")).compile()

    compile_it()
    hits = []
    monkeypatch.setattr(compiler, "log_persistent_cache_hit", lambda *a: hits.append(a))
    compile_it()
    assert len(hits) == (function is beside_a_loop)
