"""Fused attention: its values, where it is chosen, and the trial on the device."""

from functools import partial
from types import SimpleNamespace
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.experimental.pallas.ops.tpu import splash_attention as splash
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.compat import get_manual_device_kind, make_splash_kernel
from diamond.compiler.parallelism.layers import fused_attention as fused
from diamond.compiler.parallelism.layers.blockwise_attention import blockwise_attention
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.runtime.models.attention import causal_attention
from tests.helpers.lengths import blocks_of, iter_equations

TPU, GPU = "TPU v6 lite", "NVIDIA H100 80GB HBM3"
SMALL_CASE = fused._Case((1, 8, 4, 8), (1, 8, 2, 8), False, 3)


def _compare(kernel, num_tokens, kv_heads, window, ids=None) -> None:
    """Asserts that a kernel has the output and the gradients of plain attention."""
    rng = np.random.default_rng(0)
    heads = (4, kv_heads, kv_heads, 4)
    arrays = [rng.normal(size=(2, num_tokens, n, 64)).astype("f4") for n in heads]

    def run(attend, q, k, v, d_out):
        out, pull = jax.vjp(lambda *x: attend(*x, ids, window), q, k, v)
        return out, *pull(d_out)

    expected = jax.jit(partial(run, causal_attention))(*arrays)
    with blocks_of(128):
        actual = jax.jit(partial(run, kernel))(*arrays)
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, rtol=0, atol=3e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_tokens", "kv_heads", "window", "has_documents"),
    # With these windows, a pair of blocks has one visible entry, or one hidden entry.
    [(371, 2, 130, False), (256, 4, 255, False), (300, 1, None, True)],
)
def test_splash_gives_the_same_attention(num_tokens, kv_heads, window, has_documents):
    lengths = np.array([[128], [171]])
    ids = np.arange(num_tokens) // lengths if has_documents else None
    kernel = partial(fused.splash_attention, interpret=True)
    _compare(kernel, num_tokens, kv_heads, window, ids)


def test_splash_computes_its_mask_only_at_the_edges(monkeypatch) -> None:
    computed = []
    compute = splash.LocalMask.__getitem__

    def note(mask, index):
        computed.append(index[0].start - index[1].start)
        return compute(mask, index)

    monkeypatch.setattr(splash.LocalMask, "__getitem__", note)
    make_splash_kernel(1, 1024, block_size=128, window=385, interpret=False)
    assert set(computed) == {0, 384}


def test_cudnn_is_asked_for_the_same_attention(monkeypatch) -> None:
    attend = jax.nn.dot_product_attention

    def attend_without_cudnn(q, *arguments, implementation, **options):
        assert (implementation, q.shape[1]) == ("cudnn", 128)
        return attend(q, *arguments, implementation="xla", **options)

    monkeypatch.setattr(jax.nn, "dot_product_attention", attend_without_cudnn)
    _compare(fused.cudnn_attention, num_tokens=11, kv_heads=2, window=3)


@pytest.fixture
def choose(monkeypatch):
    """Returns a function that names the attention which a kind of device gets."""
    chosen = []
    for name in ("blockwise", "splash", "cudnn"):
        note = partial(lambda name, q, *_: chosen.append(name) or q, name)
        monkeypatch.setattr(fused, f"{name}_attention", note)

    def choose(
        kind, tokens=2048, dim=128, dtype="bfloat16", ids=None, local=True, works=True
    ):
        devices = [SimpleNamespace(device_kind=kind if local else "cpu")]
        x = jax.ShapeDtypeStruct((1, tokens, 2, dim), dtype)
        with (
            mock.patch.object(jax, "local_devices", lambda: devices),
            mock.patch.object(fused, "get_manual_device_kind", lambda: kind),
            mock.patch.object(fused, "_passes_trial", lambda *_: works),
        ):
            jax.eval_shape(lambda x: causal_attention(x, x, x, ids), x)
        return chosen.pop() if chosen else "whole"

    return choose


def test_a_kernel_is_chosen_only_where_it_applies(choose) -> None:
    assert (choose(TPU), choose(GPU)) == ("splash", "cudnn")
    ids = np.zeros((1, 2048), int)
    assert (choose(TPU, ids=ids), choose(GPU, ids=ids)) == ("splash", "blockwise")
    assert choose(TPU, local=False, works=False) == "splash"
    assert choose(GPU, local=False) == choose(TPU, tokens=2**17) == "blockwise"
    for kind in ("cpu", "Tesla V100", "AMD Instinct MI300X", None):
        assert choose(kind) == "blockwise"
    for kind in (TPU, GPU):
        assert choose(kind, tokens=1024) == "whole"
        assert choose(kind, dtype="float32") == "blockwise"
        assert choose(kind, dim=20) == choose(kind, dim=512) == "blockwise"
        assert choose(kind, works=False) == "blockwise"
        with jax.enable_x64(True):
            assert choose(kind) == "blockwise"
        with jax.default_matmul_precision("highest"):
            assert choose(kind) == "blockwise"


def test_fusion_can_be_turned_off(choose, monkeypatch) -> None:
    monkeypatch.setenv("DIAMOND_ATTENTION", "blockwise")
    assert choose(TPU) == choose(GPU) == "blockwise"
    monkeypatch.setenv("DIAMOND_ATTENTION", "off")
    with pytest.raises(ValueError, match="is 'off': set it to `fused` or `blockwise`"):
        choose(TPU)


def test_kernels_need_a_mesh_that_is_manual_throughout() -> None:
    kinds = [get_manual_device_kind()]
    mesh = Mesh([jax.devices()[:1]], ("a", "b"))
    for axes in ({"a"}, {"a", "b"}):
        mapped = jax.shard_map(
            lambda: kinds.append(get_manual_device_kind()),
            mesh=mesh,
            in_specs=(),
            out_specs=PartitionSpec(),
            axis_names=axes,
        )
        jax.eval_shape(mapped)
    assert kinds == [None, None, "cpu"]


def test_a_kernel_that_does_not_run_fails_its_trial() -> None:
    with pytest.warns(RuntimeWarning, match="fails on cpu: .*DIAMOND_ATTENTION"):
        cpu = jax.devices()[0]
        assert not fused._passes_trial(fused.cudnn_attention, SMALL_CASE, cpu)


@pytest.mark.slow
def test_the_trial_judges_values_and_gradients_during_a_trace() -> None:
    verdicts = []

    def try_kernel(kernel) -> bool:
        def trace():
            verdicts.append(fused._passes_trial(kernel, SMALL_CASE, jax.devices()[0]))

        mesh = Mesh(jax.devices(), ("all",))
        jax.eval_shape(jax.shard_map(trace, mesh=mesh, in_specs=(), out_specs=None))
        return verdicts.pop()

    assert try_kernel(causal_attention)
    for wrong in (
        lambda q, k, v, ids, window: causal_attention(q, k, v, ids, window + 1),
        lambda q, k, *rest: causal_attention(q, jax.lax.stop_gradient(k), *rest),
        lambda *arguments: jnp.nan * blockwise_attention(*arguments),
    ):
        with pytest.warns(RuntimeWarning, match="its results are off by"):
            assert not try_kernel(wrong)


def test_the_memory_estimate_takes_a_kernel_for_one_operation() -> None:
    x = jax.ShapeDtypeStruct((1, 2048, 2, 128), jnp.bfloat16)
    traced = jax.make_jaxpr(lambda x: fused.splash_attention(x, x, x, None, None))(x)
    assert "pallas_call" in {e.primitive.name for e in iter_equations(traced.jaxpr)}
    num_bytes = 2 * x.size
    assert 2 * num_bytes <= estimate_peak_bytes(traced.jaxpr, []) < 8 * num_bytes
