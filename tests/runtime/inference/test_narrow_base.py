"""Whatever uses a run with a base in few bits gets the model that was trained."""

from dataclasses import replace

import jax
import numpy as np
import pytest

import diamond
from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.dsl.load import load_text
from diamond.runtime.base.weights.safetensors import read_metadata, read_tensors
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.models import layers
from diamond.runtime.core.models.frozen_base import pack_base
from diamond.runtime.devices import keep_precision
from diamond.runtime.failures import RunError
from diamond.runtime.inference import decoders, placement
from diamond.runtime.inference.export import export_weights
from diamond.runtime.inference.trained_run import build_model, read_run
from tests.helpers.deep_graphs import make_model, write_deep_model

LM = """model transformer {
      layers = 3; width = 24; heads = 2; context = 4; vocabulary = 256; %s
    }
    data text { files = "corpus.txt"; batch = 4; held_out = 0.1 }"""
DENSE = LM % "kv_heads = 1; expansion = 1.125"
MIXTURE = LM % "experts = 3; top_k = 2; expansion = 1.5"
IMPORTED = 'model imported { folder = "deep" }\ndata digits { batch = 4 }'
STAGES = "\nmesh { a = 2 }\nparallelism { pipeline(microbatches = 2) over a }"
REPLICAS = "\nmesh { a = 2 }\nreplicas over a { consistency = local(every = 3) }"
# Each case has a model with its layout, the format of the base, and the precision.
CASES = {
    "dense": (DENSE, "nf4", "bf16"),
    "only rounded": (DENSE, None, "bf16"),
    "stages": (DENSE + STAGES, "nf4", "fp32"),
    "replicas": (DENSE + REPLICAS, "bf16", "fp32"),
    "mixture": (MIXTURE, "int8", "fp32"),
    "imported": (IMPORTED, "nf4", "bf16"),
    "imported in fp64": (IMPORTED + STAGES, "nf4", "fp64"),
}
pytestmark = pytest.mark.filterwarnings("ignore:D1")


def train(root, case):
    text, base, precision = CASES[case]
    settings = f"optimizer = adamw(lr = 0.03); steps = 4; precision = {precision}"
    lora = f"lora(rank = 3, base = {base})" if base else "lora(rank = 3)"
    scheme, _ = load_text(f"{text}\ntrain {{ {settings}; adapt = {lora} }}")
    write_deep_model(root / "deep", make_model())
    # How much a model magnifies bf16's rounding depends on what it has learned, and the
    # default corpus changes with the version of Python.
    (root / "corpus.txt").write_text(" ".join(map(str, range(500))))
    return scheme, diamond.run(scheme, root / "run", root=root)


@pytest.fixture(scope="module")
def dense(tmp_path_factory):
    root = tmp_path_factory.mktemp("dense")
    train(root, "dense")
    return root / "run"


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_all_uses_agree_with_the_reported_loss(case, tmp_path, monkeypatch):
    scheme, result = train(tmp_path, case)
    is_text, precision = "imported" not in case, scheme.train.precision
    name = "merged" if is_text else "merged.safetensors"
    diamond.export(tmp_path / "run", tmp_path / name, merge_into="rounded")
    dtype = "float64" if precision == "fp64" else "float32"
    assert {x.dtype.name for x in read_tensors(tmp_path / name).values()} == {dtype}

    # So small a step leaves the exported weights as they are.
    idle = load_text("train { optimizer = sgd(lr = 1e-30) }")[0].train.optimizer
    settings = replace(scheme.train, pretrained=name, adapt=None, optimizer=idle)
    again = diamond.run(
        replace(scheme, train=settings), tmp_path / "plain", root=tmp_path
    )
    bound = 2e-3 if precision == "bf16" else 1e-6
    assert again.metrics["loss"] == pytest.approx(result.metrics["loss"], rel=bound)

    rng = np.random.default_rng(0)
    x = rng.integers(256, size=(3, 4)) if is_text else rng.random((3, 8, 8, 1), "f")
    runs = tmp_path / "run", tmp_path / "plain"
    found, expected = (diamond.predict(run, x)["probabilities"] for run in runs)
    np.testing.assert_allclose(found, expected, 1e-4, strict=True)
    if is_text:
        # Only a run with `pretrained` attends beyond the context of four tokens.
        for prompt in "dLa":
            texts = {diamond.sample(run, prompt, 4, temperature=0) for run in runs}
            assert len(texts) == 1
    # In mixed precision, the module computes in bf16, as training does.
    bound = 2e-2 if precision == "bf16" else 1e-4
    for matches in (True, False):
        monkeypatch.setattr(CheckpointReader, "matches", lambda *_, x=matches: x)
        with keep_precision():
            found = jax.nn.softmax(result.load_model()(x))
        np.testing.assert_allclose(found, expected, bound, strict=True)


def test_the_device_holds_the_base_as_the_run_did(dense):
    run = read_run(dense, defers=True)
    params = placement.place_weights(build_model(run)[1])
    layer = params["blocks"]["2"]["mlp"]["up"]
    assert (params["embed"].dtype, layer["kernel"].dtype) == ("bfloat16", "uint8")
    held = sum(x.nbytes for x in jax.tree.leaves(params))
    assert held == sum(x.nbytes for x in run.tensors.values())


def test_adapters_say_how_their_base_was_rounded(dense, tmp_path):
    # The second export replaces the first.
    for name in ("a.safetensors", "a.safetensors", "peft"):
        export_weights(dense, tmp_path / name, adapter=True)
    files = tmp_path.rglob("*.safetensors")
    assert [read_metadata(file)["base"] for file in files] == ["nf4", "nf4"]


def test_a_merge_says_if_it_has_no_original_weights(dense, tmp_path):
    notes = []
    export_weights(dense, tmp_path / "a.safetensors", note=notes.append)
    assert "as the run has rounded them, since it has started neither" in notes[0]


@pytest.mark.parametrize("use", [diamond.sample, diamond.predict])
def test_a_model_that_exceeds_the_device_is_not_loaded(use, dense, monkeypatch):
    monkeypatch.setattr(placement, "count_device_bytes", lambda _: 1024)
    monkeypatch.delattr(jax, "device_put")
    with pytest.raises(RunError, match=r"KiB, but the cpu has 1 KiB: .*`export`"):
        use(dense, "a" if use is diamond.sample else np.zeros((1, 4), int))


def test_running_out_of_memory_later_gets_the_same_advice(dense, monkeypatch):
    monkeypatch.setattr(decoders.CachedDecoder, "__call__", lambda *_: bytes(2**60))
    with pytest.raises(RunError, match=r"out of memory: .*`export`"):
        diamond.sample(dense)


def test_a_single_token_meets_a_packed_kernel_in_a_sum_as_on_a_gpu(monkeypatch):
    layer = layers.Dense((64,), (3, 5), ("embed", "heads", "head_dim"), std=1.0)
    layer.kernel[...] = np.random.default_rng(0).normal(size=(64, 3, 5))
    pack_base(layer, {"kernel": Packing("nf4", dim=-3, block=64)}, "fp32")
    x = np.linspace(-1, 2, 64, dtype=np.float32)[None]
    expected = layer(x)
    monkeypatch.setattr(layers, "is_traced_for_cpu", lambda: False)
    assert "dot_general" not in str(jax.make_jaxpr(layer)(x))
    np.testing.assert_allclose(layer(x), expected, rtol=0, atol=1e-4)
