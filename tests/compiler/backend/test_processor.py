"""A program follows the processor's features, except where hosts must agree."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.actors.island import Island
from diamond.compiler.backend import compat, processor
from diamond.compiler.kernels import compiling
from diamond.compiler.kernels.cpu import fused_update
from diamond.compiler.kernels.cpu.convolutions import choice, folding, winograd
from diamond.dsl.load import load_text
from diamond.runtime.core.reference import ReferenceEngine
from tests.compiler.actors.test_island import Relay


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

    monkeypatch.setattr(compiling, "is_tuned_for_avx512", lambda: True)
    scheme, _ = load_text("train { optimizer = sgd(lr = 0.1) }")
    batch = {"x": np.ones(1, "float32")}
    program = diamond.compile(scheme, Model(), compute_loss, batch=batch)
    monkeypatch.setattr(jax.stages.Lowered, "compile", record)
    program.executables.compile_step(frozenset())
    # Sites and actors compile their parts of a step like this.
    compiling.compile_on_call(jax.jit(jax.lax.rsqrt), program.mesh)(batch["x"])
    assert widths == [512, None]


def test_an_update_does_not_copy_the_weights():
    def step(weights, x):
        gradients = jax.grad(lambda w: jnp.sin(jnp.sin(x @ w[0]) @ w[1]).sum())(weights)
        return jax.tree.map(jnp.subtract, weights, gradients)

    x, *weights = [np.ones(shape, "f") for shape in ((9, 33), (33, 35), (35, 37))]
    traced = jax.jit(step, donate_argnums=0).trace(weights, x)
    mesh = compat.make_mesh((1,), ("chip",), jax.devices()[:1])
    entry = compiling.compile_traced(traced, mesh).as_text().rpartition("\nENTRY ")[2]
    assert not re.search(r"f32\[35,37\]\S* copy\(", entry)


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["fp32", "fp64"])
def test_hosts_with_different_choices_keep_equal_replicas(monkeypatch, precision):
    host, relay, folding_hosts = threading.local(), Relay(2), set()
    widen = folding.widen_window
    for module in (choice, winograd, compiling, fused_update):
        monkeypatch.setattr(module, "is_tuned_for_avx512", lambda: host.rank == 1)
    monkeypatch.setattr(choice, "MIN_FOLDED_PIXELS", 0)
    monkeypatch.setattr(choice, "MIN_WINOGRAD_WORK", 0)
    monkeypatch.setattr(fused_update, "MIN_SIZE", 16)
    monkeypatch.setattr(
        folding, "widen_window", lambda *x: folding_hosts.add(host.rank) or widen(*x)
    )
    scheme, _ = load_text(f"""
        model convnet {{ channels = 16; stages = 2; width = 8 }}
        data digits {{ batch = 48 }}
        train {{ optimizer = adamw(lr = 0.01); clip = 0.1; precision = {precision} }}
        mesh {{ site = 2 }}
        replicas over site {{}}
    """)
    set_precision = partial(jax.enable_x64, precision == "fp64")
    host.rank = 0
    with set_precision():
        program, data = diamond.compile(scheme), diamond.open_data(scheme)
    batches = [data.batch_at(step) for step in range(3)]
    parts = scheme, program.task, program.plan, program.executables.batch_shapes

    def train(rank):
        host.rank = rank
        with set_precision():
            island = Island(*parts, [jax.devices()[rank]])
            state, link = island.program.init(jax.random.key(0)), relay.connect(rank)
            for batch in batches:
                share = {name: np.split(x, 2)[rank] for name, x in batch.items()}
                pending = island.begin_step(state, share, rank)
                state, _ = island.finish_step(pending, island.full_group, link)
            return jax.device_get(jax.tree.leaves(island.program.params(state)))

    with ThreadPoolExecutor(2) as pool:
        replicas = list(pool.map(train, range(2)))
    jax.tree.map(np.testing.assert_array_equal, *replicas)
    assert folding_hosts == ({1} if precision == "fp32" else set())
    if precision == "fp64":
        with set_precision():
            reference = ReferenceEngine(scheme, program.task)
            state = reference.init(jax.random.key(0))
            for batch in batches:
                state, _ = reference.step(state, batch)
            assert_close = partial(np.testing.assert_allclose, rtol=0, atol=1e-10)
            expected = jax.tree.leaves(reference.params(state))
            jax.tree.map(assert_close, replicas[1], expected)
