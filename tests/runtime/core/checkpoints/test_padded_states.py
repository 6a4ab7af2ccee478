"""Checkpoints have the true shapes, whatever a state pads."""

import jax
import numpy as np
import optax
import pytest

import diamond
from diamond.compiler.parallelism.padding import Padding, ParamShapes
from diamond.dsl.load import load_text
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.checkpoints.manifest import read_manifest
from diamond.runtime.inference.trained_run import read_run

LOCAL = "replicas over site { consistency = local(every = 2, outer = nesterov) }"
# Each run begins on the first mesh, and goes on for three steps on each of the others.
RUNS = {
    "zero": ("", "", ["gpu = 4", "gpu = 3", "gpu = 3", "gpu = 5"]),
    "average": (
        "stage = 1",
        "average = ema(decay = 0.5)",
        ["gpu = 3", "gpu = 4", "gpu = 5"],
    ),
    "frozen": ("", "adapt = lora(rank = 2)", ["gpu = 3", "gpu = 3", "gpu = 4"]),
    "offload": ("", "offload = optimizer", ["gpu = 3", "gpu = 3", "gpu = 4"]),
    "two axes": ("", "", ["gpu = 4", "node = 2; gpu = 3", "gpu = 5"]),
    "rule": ("", "", [f"site = 2; gpu = {size}" for size in (4, 3, 3, 2)]),
}


def _load(settings, train, mesh, steps):
    axes = "node, gpu" if "node" in mesh else "gpu"
    return load_text(
        "model mlp { width = 28; layers = 1 }; data digits { batch = 120 }\n"
        f"train {{ optimizer = adam(lr = 0.01); precision = fp64; steps = {steps}\n"
        f"{train} }}; mesh {{ {mesh} }}\n"
        f"parallelism {{ zero({settings}) over {axes} }}\n" + LOCAL * ("site" in mesh)
    )[0]


def _shard(x, num_devices):
    mesh = jax.sharding.Mesh(jax.devices()[:num_devices], ("gpu",))
    return jax.device_put(x, jax.NamedSharding(mesh, jax.P("gpu")))


def test_a_store_writes_no_padding(tmp_path):
    def open_store(length):
        shapes = ParamShapes((5,), (length,), (length,))
        return CheckpointStore(tmp_path, padding=Padding({"w": shapes}))

    values = np.arange(1, 6, dtype=np.float32)
    path = open_store(6).save(
        1, {"params": {"w": _shard(np.pad(values, (0, 1)), 3)}}, {}
    )
    assert [leaf.shape for leaf in read_manifest(path).leaves] == [(5,)]
    assert CheckpointStore(tmp_path).load_arrays(1, ("params/",))[
        "params/w"
    ].tolist() == [*values]
    # The last of these four shards has nothing but padding.
    restored = open_store(8).restore(1, {"params": {"w": _shard(np.ones(8, "f4"), 4)}})
    assert restored["params"]["w"].tolist() == [*values, 0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("offload", ["none", "optimizer"])
def test_an_optimizer_may_divide_zero_by_zero_in_the_padding(offload, tmp_path):
    scheme = load_text(
        f"train {{ steps = 3; offload = {offload} }}\n"
        "mesh { gpu = 3 }; parallelism { zero over gpu }"
    )[0]
    rows = np.random.default_rng(0).normal(size=(12, 20)).astype(np.float32)
    result = diamond.run(
        scheme,
        tmp_path,
        model=lambda rngs: {"w": jax.numpy.ones((20, 20))},
        loss=lambda model, batch: ((batch["x"] @ model["w"]) ** 2).mean(),
        optimizer=optax.rmsprop(0.01, eps=0.0, momentum=0.9),
        data=diamond.dataset({"x": rows}, batch=6),
    )
    state = diamond.restore(result.program, tmp_path)
    assert result.steps == 3 and state.params["w"].shape == (21, 20)


@pytest.mark.filterwarnings("ignore:D153", "ignore:D063")
@pytest.mark.fast_cases("zero")
@pytest.mark.parametrize("name", RUNS)
def test_a_run_goes_on_with_other_padding(name, tmp_path):
    settings, train, meshes = RUNS[name]
    for number, mesh in enumerate(meshes, 1):
        result = diamond.run(
            _load(settings, train, mesh, 3 * number), tmp_path / "moved"
        )
    calm = diamond.run(
        _load(
            settings,
            train,
            "site = 2; gpu = 1" if name == "rule" else "gpu = 1",
            result.steps,
        ),
        tmp_path / "calm",
    )
    assert result.metrics == pytest.approx(calm.metrics, abs=1e-10)
    moved, expected = (read_run(tmp_path / run).tensors for run in ("moved", "calm"))
    for path, tensor in expected.items():
        np.testing.assert_allclose(moved[path], tensor, 0, 1e-10, strict=True)
    x = np.ones((1, 8, 8, 1))
    with jax.enable_x64(True):
        np.testing.assert_allclose(
            result.load_model()(x), calm.load_model()(x), 0, 1e-9
        )
