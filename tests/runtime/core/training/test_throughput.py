"""Tokens a second, and the share of the peak that the model's own FLOPs take."""

import io
import json
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import pytest

from diamond.compiler.program.estimation.model_flops import count_model_flops
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.hardware import PEAK_TFLOPS, find_peak_flops
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import ExampleWork, ProgressLines
from diamond.runtime.core.training import throughput
from diamond.runtime.core.training.throughput import measure_example

A100 = SimpleNamespace(platform="gpu", device_kind="NVIDIA A100-SXM4-40GB")
V5E = SimpleNamespace(platform="tpu", device_kind="TPU v5 lite")
MLP = "model mlp { width = 8; layers = 1 }\ndata digits { batch = 4 }\n"
# Inputs need no gradient, so the first layer has two products and the second three.
MLP_FLOPS = 2 * (2 * 64 * 8 + 3 * 8 * 10)


def open_text(folder, train="", length=8, rest="", engine=None, layers=2):
    (folder / "a.txt").write_text("abcdefgh" * 8000)
    text = f"""
        model transformer {{
            width = 16; layers = {layers}; heads = 2; context = {length}
        }}
        data text {{ files = "a.txt"; batch = 2 }}
        train {{ steps = 2; {train} }}
        {rest}"""
    return open_session(load_text(text)[0], folder, engine=engine)


def count_flops(session):
    """Returns the FLOPs of an example."""
    with jax.default_matmul_precision("highest"):
        return measure_example(session, [A100]).peak_seconds * 19.5e12


@pytest.mark.parametrize(
    ("kind", "teraflops"),
    [
        ("NVIDIA A100 80GB PCIe", 312),
        ("NVIDIA H100 80GB HBM3", 989),
        ("NVIDIA H100 PCIe", 756),
        ("TPU v5", 459),
        ("TPU v5 lite", 197),
        ("TPU v6 lite", 918),
        ("NVIDIA A100-SXM4-40GB MIG 3g.20gb", None),
        ("NVIDIA RTX A1000", None),
        ("NVIDIA H200 NVL", 835),
        ("NVIDIA GH200 480GB", 989),
        ("NVIDIA A10G", 70),
        ("NVIDIA A10", None),
        ("NVIDIA GeForce RTX 4090", 165),
        ("NVIDIA GeForce RTX 4090 Laptop GPU", None),
        ("NVIDIA L4", 121),
        ("NVIDIA L40", None),
    ],
)
def test_a_peak_is_found_by_the_whole_name(kind, teraflops):
    assert find_peak_flops(kind, "bf16") == (teraflops and teraflops * 1e12)


@pytest.mark.parametrize(
    ("devices", "precision", "products", "teraflops"),
    [
        ([A100, A100], "bf16", None, 2 * 312),
        ([A100], "fp32", "highest", 19.5),
        ([A100], "fp32", "tensorfloat32", 156),
        ([V5E], "fp32", "bfloat16", 197),
        ([V5E], "fp32", "highest", None),
    ],
)
def test_the_peak_is_that_of_all_devices_in_the_type_of_products(
    tmp_path, devices, precision, products, teraflops
):
    scheme, _ = load_text(f"{MLP}train {{ precision = {precision} }}")
    with jax.default_matmul_precision(products):
        work = measure_example(open_session(scheme, tmp_path), devices)
    assert work == (
        None,
        teraflops and pytest.approx(MLP_FLOPS / teraflops / 1e12, rel=1e-9, abs=0),
    )


def test_nothing_is_traced_for_an_unknown_device(tmp_path, monkeypatch):
    monkeypatch.delattr(throughput, "count_model_flops")
    assert measure_example(open_text(tmp_path), [A100, jax.devices()[0]]) == (8, None)


def count_dense_flops(session, length):
    """Returns 6 FLOPs per token and entry of a matrix, other than the embedding."""
    matrices = [t for t in session.plan.tensors if "kernel" in t.path]
    return 6 * length * sum(tensor.elements for tensor in matrices)


@pytest.mark.parametrize(
    ("train", "rest"),
    [
        ("", ""),
        ("remat = full", ""),
        (
            "",
            "mesh { stage = 2 }\nparallelism { pipeline(microbatches = 2) over stage }",
        ),
    ],
    ids=["plain", "remat", "pipeline"],
)
def test_a_transformer_has_the_flops_of_the_usual_formula(tmp_path, train, rest):
    session = open_text(tmp_path, train, rest=rest)
    attention = 12 * 2 * 16 * 8**2  # 12 x layers x width x tokens squared
    expected = count_dense_flops(open_text(tmp_path), 8) + attention
    assert count_flops(session) == pytest.approx(expected)


def test_blocks_of_a_long_sequence_count_once_and_only_if_visible(tmp_path):
    session = open_text(tmp_path, length=2048)
    attention = 12 * 2 * 16 * 10 * 512**2  # 10 of the 16 pairs of blocks
    expected = count_dense_flops(session, 2048) + attention
    assert count_flops(session) == pytest.approx(expected)


def test_frozen_weights_need_no_gradient_but_pass_one_on():
    def loss(weights, batch):
        def layer(x, _):
            return x @ weights["frozen"] + weights["trained"], None

        return jax.lax.scan(layer, batch["x"] @ weights["frozen"], length=5)[0].sum()

    weights = {"frozen": jnp.ones((4, 4)), "trained": jnp.ones(4)}
    flops = count_model_flops(loss, weights, {"x": jnp.ones((1, 4))}, [False, True])
    assert flops == (1 + 5 * 2) * 2 * 4 * 4


def test_the_loop_over_many_blocks_keeps_frozen_weights_apart(tmp_path):
    session = open_text(tmp_path, "adapt = lora(rank = 2)", layers=8)
    adapters = sum(t.elements for t in session.plan.tensors if "adapter" in t.path)
    attention = 12 * 8 * 16 * 8**2
    expected = count_dense_flops(session, 8) * 4 / 6 + 6 * 8 * adapters + attention
    # The bound allows for the first block, whose input needs no gradient.
    assert count_flops(session) == pytest.approx(expected, rel=0.02)


def test_a_convolution_counts_like_its_products():
    def loss(kernel, batch):
        return jax.lax.conv(batch["x"], kernel, (2, 2), "VALID").sum()

    batch = {"x": jnp.ones((1, 3, 7, 7))}
    flops = count_model_flops(loss, jnp.ones((5, 3, 3, 3)), batch, [True])
    assert flops == 2 * 2 * (5 * 3 * 3) * (3 * 3 * 3)


def test_the_line_has_tokens_and_the_share():
    told = io.StringIO()
    lines = ProgressLines(told)
    lines.start(0, 2)
    lines.advance(2)
    lines.report_metrics(0.5, 10.0, ExampleWork(num_tokens=512, peak_seconds=0.0412))
    assert told.getvalue() == "step 2: loss 0.5  5,120 tokens/s  41.2% of peak\n"


def read_first_record(session, folder):
    run_session(session, folder, ProgressLines(told := io.StringIO()))
    record = json.loads((folder / "metrics.jsonl").read_text().splitlines()[0])
    return record, told.getvalue()


def test_a_run_logs_its_share_of_the_peak(tmp_path, monkeypatch):
    monkeypatch.setitem(PEAK_TFLOPS, "cpu", (MLP_FLOPS / 1e12,))
    scheme, _ = load_text(f"{MLP}train {{ steps = 2; precision = bf16 }}")
    session = open_session(scheme, tmp_path, engine="mesh")
    record, told = read_first_record(session, tmp_path / "run")
    # At that peak, an example takes one second.
    assert record["mfu"] == pytest.approx(record["examples_per_second"], abs=0.06)
    assert "tokens_per_second" not in record
    assert "% of peak" in told


def test_a_run_on_text_logs_its_tokens(tmp_path):
    session = open_text(tmp_path, engine="mesh")
    record, told = read_first_record(session, tmp_path / "run")
    rate = record["tokens_per_second"] / 8
    assert record["examples_per_second"] == pytest.approx(rate, abs=0.06)
    assert "mfu" not in record
    assert "tokens/s" in told
