"""A program follows the processor's features, except where hosts must agree."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler import compat, processor
from diamond.dsl.load import load_text


@pytest.mark.parametrize(
    ("feature", "flags", "has_peers", "expected"),
    [
        ("avx512f", "", False, True),
        ("avx2", "", False, False),
        ("avx512f", "", True, False),
        ("avx512f", "--xla_cpu_max_isa=AVX2", False, False),
        ("avx512f", "--xla_cpu_max_isa=AVX --xla_cpu_max_isa=avx512", False, True),
        ("avx2", "--xla_cpu_max_isa=AVX512", False, False),
    ],
)
def test_features_flags_and_peers_decide(
    feature, flags, has_peers, expected, monkeypatch
):
    monkeypatch.setattr(processor, "_read_features", lambda: ["avx", feature])
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: has_peers)
    monkeypatch.setenv("XLA_FLAGS", flags)
    assert processor.is_tuned_for_avx512() == expected


def test_only_a_step_with_all_replicas_gets_wide_vectors(monkeypatch):
    widths, compile_lowered = [], jax.stages.Lowered.compile

    def record(lowered, compiler_options):
        widths.append(compiler_options.get("xla_cpu_prefer_vector_width"))
        return compile_lowered(lowered, compiler_options)

    class Model(nnx.Module):
        def __init__(self):
            self.weight = nnx.Param(jnp.ones(()))

    def compute_loss(model, batch):
        return (model.weight[...] * batch["x"]).mean()

    monkeypatch.setattr(compat.compilation, "is_tuned_for_avx512", lambda: True)
    scheme, _ = load_text("train { optimizer = sgd(lr = 0.1) }")
    batch = {"x": np.ones(1, "float32")}
    program = diamond.compile(scheme, Model(), compute_loss, batch=batch)
    monkeypatch.setattr(jax.stages.Lowered, "compile", record)
    program.executables.compile_step(frozenset())
    # Sites and actors compile their parts of a step like this.
    compat.compile_on_call(jax.jit(jax.lax.rsqrt), program.mesh)(batch["x"])
    assert widths == [512, None]


def test_an_update_does_not_copy_the_weights():
    def step(weights, x):
        gradients = jax.grad(lambda w: jnp.sin(jnp.sin(x @ w[0]) @ w[1]).sum())(weights)
        return jax.tree.map(jnp.subtract, weights, gradients)

    x, *weights = [np.ones(shape, "f") for shape in ((9, 33), (33, 35), (35, 37))]
    traced = jax.jit(step, donate_argnums=0).trace(weights, x)
    mesh = compat.make_mesh((1,), ("chip",), jax.devices()[:1])
    entry = compat.compile_traced(traced, mesh).as_text().rpartition("\nENTRY ")[2]
    assert not re.search(r"f32\[35,37\]\S* copy\(", entry)
