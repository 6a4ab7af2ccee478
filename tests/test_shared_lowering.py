"""Sharing lowered equations between programs changes none of them."""

import jax
import pytest
from jax._src.interpreters import mlir

import diamond
from diamond.compiler.compat import make_mesh
from diamond.compiler.plan.plan import list_step_variants
from diamond.dsl.load import load_text
from tests.helpers import compiled

pytestmark = pytest.mark.skipif(
    not compiled.SHARES_EQUATIONS, reason=f"nothing is shared on jax {jax.__version__}"
)

SCHEME = """\
model transformer { layers = 1; width = 8; heads = 2; context = 4 }
data text { batch = 4 }
mesh { site = 2; chip = 2 }
replicas over site { compression = qsgd(bits = 4) }
parallelism { tensor over chip }
"""


def test_a_step_lowers_to_the_same_text_as_without_sharing(monkeypatch):
    program = diamond.compile(load_text(SCHEME)[0])
    [due] = list_step_variants(program.plan)

    def lower_step():
        return program.executables.trace_step(due).lower().as_text()

    lower_step()
    assert len(compiled.lowered_equations) > 100
    shared = lower_step()
    monkeypatch.setattr(mlir, "_cached_lowering_miss", compiled._lower_equation)
    assert lower_step() == shared


def test_a_partly_manual_mesh_keeps_its_sharding_constraints(monkeypatch):
    mesh = make_mesh((2, 2), ("site", "chip"), jax.devices()[:4])
    specs = {"in_specs": jax.P(), "out_specs": jax.P()}
    x = jax.ShapeDtypeStruct((3, 11), "float32")

    def lower(*manual_axes):
        square = jax.shard_map(
            lambda x: x * x, mesh=mesh, axis_names=set(manual_axes), **specs
        )
        return jax.jit(square).lower(x).as_text()

    shared = lower("site"), lower("site", "chip")
    monkeypatch.setattr(mlir, "_cached_lowering_miss", compiled._lower_equation)
    assert (lower("site"), lower("site", "chip")) == shared
