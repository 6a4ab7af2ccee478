"""Fused attention: its values, where it is chosen, and the trial on the device."""

from functools import partial
from types import SimpleNamespace
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax._src.cudnn import fused_attention_stablehlo as primitives
from jax.experimental.pallas.ops.tpu import splash_attention as splash
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.backend.compat import get_manual_device_kind, make_splash_kernel
from diamond.compiler.kernels import choice
from diamond.compiler.kernels.attention.blockwise import blockwise_attention
from diamond.compiler.kernels.attention.case import AttentionCase, make_case
from diamond.compiler.kernels.attention.cudnn import cudnn_attention
from diamond.compiler.kernels.attention.splash import splash_attention
from diamond.compiler.kernels.attention.table import ATTENTION
from diamond.compiler.kernels.trial import KernelCallError, try_kernel
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.runtime.core.models.attention import causal_attention
from tests.helpers.kernels import stand_in_for_cudnn
from tests.helpers.lengths import blocks_of, iter_equations

TPU, GPU = "TPU v6 lite", "NVIDIA H100 80GB HBM3"
SMALL_CASE = AttentionCase(1, 8, 4, 2, 8, False, 3)


def _compare(kernel, num_tokens, kv_heads, window, *batches_of_ids) -> None:
    """Asserts that a kernel has the output and the gradients of plain attention."""
    rng = np.random.default_rng(0)
    heads = (4, kv_heads, kv_heads, 4)
    arrays = [rng.normal(size=(2, num_tokens, n, 64)).astype("f4") for n in heads]

    def run(attend, ids, q, k, v, d_out):
        out, pull = jax.vjp(lambda *x: attend(*x, ids, window), q, k, v)
        return out, *pull(d_out)

    plain, fast = (jax.jit(partial(run, f)) for f in (causal_attention, kernel))
    for ids in batches_of_ids:
        expected = plain(ids, *arrays)
        with blocks_of(128):
            actual = fast(ids, *arrays)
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
    kernel = partial(splash_attention, interpret=True)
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


# Each row has 128 tokens once it is padded, and two rows have four slots in a pass.
POSITIONS = np.arange(100)
DOCUMENTS = {
    "one pass": [0 * POSITIONS, np.searchsorted([1, 40], POSITIONS, "right")],
    "padding": [np.maximum(POSITIONS, 30), np.minimum(POSITIONS, 9)],
    "one token each": [POSITIONS, POSITIONS[::-1]],
    "one more than the slots": [POSITIONS // 25, 0 * POSITIONS],
    "many passes": [POSITIONS // 2, POSITIONS * 2 // 3],
    "interleaved": [POSITIONS % 3, np.maximum(POSITIONS, 90)],
}


@pytest.fixture
def cudnn():
    with stand_in_for_cudnn():
        yield


@pytest.mark.fast_cases("plain")
@pytest.mark.parametrize("form", ["plain", "packed", "packed with a window", "vmap"])
def test_cudnn_is_asked_for_the_same_attention(form, cudnn) -> None:
    def map_examples(q, k, v, ids, window):
        attend = partial(cudnn_attention, window=window)
        return jax.vmap(attend)(*(x[:, None] for x in (q, k, v, ids)))[:, 0]

    kernel = map_examples if form == "vmap" else cudnn_attention
    window = None if form == "packed" else 7
    batches = [None] if form == "plain" else [np.int32(x) for x in DOCUMENTS.values()]
    _compare(kernel, 100, 2, window, *batches)


def test_the_passes_follow_the_documents_and_not_the_padding() -> None:
    x = jnp.ones((2, 100, 1, 8))
    attend, counts = jax.jit(lambda ids: cudnn_attention(x, x, x, ids, None)), []
    with stand_in_for_cudnn(counts_calls=True) as calls:
        for ids in DOCUMENTS.values():
            calls.clear()
            attend(np.int32(ids)).block_until_ready()
            jax.effects_barrier()
            counts.append(len(calls))
    # The batch with padding has 78 documents of one token, but only five segments.
    assert counts == [1, 2, 1, 2, 30, 0]


@pytest.mark.parametrize(("kv_heads", "num_slots"), [(32, 16), (8, 8)])
def test_the_slots_workspace_has_at_most_two_gib(kv_heads, num_slots, cudnn) -> None:
    q, k = (jax.ShapeDtypeStruct((1, 8192, n, 128), "bfloat16") for n in (32, kv_heads))
    ids = jax.ShapeDtypeStruct((1, 8192), "int32")
    with mock.patch.object(primitives._dot_product_attention_fwd_p, "bind") as bind:
        bind.side_effect = InterruptedError
        with pytest.raises(InterruptedError):
            jax.eval_shape(partial(cudnn_attention, window=None), q, k, k, ids)
    lengths = bind.call_args.args[4]
    assert lengths.shape == (1, num_slots)


@pytest.fixture
def choose():
    """Returns a function that names the attention which a kind of device gets."""

    def choose(kind, tokens=2048, dim=128, dtype="bfloat16", ids=None, **device):
        own = {"device_kind": kind, "compute_capability": "9.0", "fault": ""} | device
        x = jax.ShapeDtypeStruct((1, tokens, 2, dim), dtype)
        with (
            mock.patch.object(jax, "local_devices", lambda: [SimpleNamespace(**own)]),
            mock.patch.object(choice, "get_manual_device_kind", lambda: kind),
            mock.patch.object(choice, "is_traced_for_cpu", lambda: kind == "cpu"),
            mock.patch.object(choice, "try_kernel", lambda *_: own["fault"]),
        ):
            chosen = choice.choose(ATTENTION, make_case(x, x, x, ids, None))
        assert bool(chosen.reason) != bool(chosen.implementation.kind)
        return chosen.implementation.name

    return choose


def test_a_kernel_is_chosen_only_where_it_applies(choose) -> None:
    ids = np.zeros((1, 2048), int)
    for kind, kernel in ((TPU, "splash"), (GPU, "cudnn")):
        assert choose(kind) == choose(kind, ids=ids) == kernel
        assert choose(kind, tokens=128) == choose(kind, dim=256) == kernel
        assert choose(kind, device_kind="cpu", fault="is not tried") == kernel
        assert choose(kind, tokens=64) == choose(kind, 256, fault="fails") == "whole"
        assert choose(kind, dtype="float32") == "blockwise"
        assert choose(kind, dim=20) == choose(kind, dim=512) == "blockwise"
        assert choose(kind, fault="fails") == "blockwise"
    assert choose(TPU, tokens=2**17) == "blockwise"
    for kind in ("cpu", "Tesla V100", "AMD Instinct MI300X", None):
        assert choose(kind) == "blockwise"
    assert choose("NVIDIA TITAN V", compute_capability="7.0") == "blockwise"
    for ampere in ({"compute_capability": "8.0"}, {"device_kind": "cpu"}):
        assert choose("NVIDIA A100", **ampere) == "cudnn"
        assert choose("NVIDIA A100", dim=256, **ampere) == "blockwise"
    for setting, value in (
        (jax.enable_x64, True),
        (jax.default_matmul_precision, "high"),
    ):
        with setting(value):
            assert (choose(TPU), choose(GPU)) == ("blockwise", "cudnn")


@pytest.mark.parametrize("capability", ["8.0", "8.6", "8.9", "9.0", "10.0", "12.0"])
def test_cudnns_limits_follow_the_gpu_and_the_version(choose, monkeypatch, capability):
    def install(version):
        versions = SimpleNamespace(cudnn_get_version=lambda: version)
        monkeypatch.setattr("jax._src.lib.cuda_versions", versions)

    ids = np.zeros((1, 2048), int)
    on_gpu = partial(choose, "NVIDIA GPU", compute_capability=capability)
    expected = "cudnn" if capability in ("9.0", "10.0") else "blockwise"
    install(91801)
    assert (on_gpu(ids=ids), on_gpu(dim=256)) == ("cudnn", expected)
    with monkeypatch.context() as patch:
        patch.setenv("XLA_FLAGS", "--xla_gpu_exclude_nondeterministic_ops=true")
        assert (on_gpu(), on_gpu(ids=ids)) == ("cudnn", expected)
        patch.setenv("XLA_FLAGS", "--xla_gpu_deterministic_ops=false")
        assert on_gpu(ids=ids) == "cudnn"
    install(91800)
    assert (on_gpu(), on_gpu(ids=ids)) == ("cudnn", expected)
    # This machine's cuDNN says nothing about a GPU that is only described.
    assert choose("NVIDIA A100", ids=ids, device_kind="cpu") == "cudnn"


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


def test_a_kernel_that_the_device_refuses_fails_its_trial() -> None:
    def refused(q, *_):
        # No CPU has this function, which XLA finds out only as it compiles.
        return q * jax.ffi.ffi_call("absent", jax.ShapeDtypeStruct((), q.dtype))()

    with pytest.warns(RuntimeWarning, match="its trial on cpu: .*DIAMOND_ATTENTION"):
        assert "absent" in try_kernel(ATTENTION, refused, SMALL_CASE, jax.devices()[0])


def test_a_wrong_call_of_a_kernel_is_an_error(monkeypatch) -> None:
    primitive = SimpleNamespace(bind=lambda *operands, scale: None)
    monkeypatch.setattr(primitives, "_dot_product_attention_fwd_p", primitive)
    case = SMALL_CASE._replace(window=5)  # No other test has left a trace of it.
    with pytest.raises(KernelCallError, match="unexpected keyword argument 'seed'"):
        try_kernel(ATTENTION, cudnn_attention, case, jax.devices()[0])


@pytest.mark.slow
def test_the_trial_judges_values_and_gradients_during_a_trace() -> None:
    verdicts = []

    def passes(kernel) -> bool:
        def trace():
            verdicts.append(
                not try_kernel(ATTENTION, kernel, SMALL_CASE, jax.devices()[0])
            )

        mesh = Mesh(jax.devices(), ("all",))
        jax.eval_shape(jax.shard_map(trace, mesh=mesh, in_specs=(), out_specs=None))
        return verdicts.pop()

    assert passes(causal_attention)
    for wrong in (
        lambda q, k, v, ids, window: causal_attention(q, k, v, ids, window + 1),
        lambda q, k, *rest: causal_attention(q, jax.lax.stop_gradient(k), *rest),
        lambda *arguments: jnp.nan * blockwise_attention(*arguments),
    ):
        with pytest.warns(RuntimeWarning, match="its results are off by"):
            assert not passes(wrong)


@pytest.mark.slow
def test_the_trial_covers_passes_and_windows_of_packed_rows(cudnn) -> None:
    case, cpu = AttentionCase(2, 128, 4, 2, 8, True, 20), jax.devices()[0]
    assert try_kernel(ATTENTION, cudnn_attention, case, cpu) == ""
    for wrong in (
        lambda q, k, v, ids, window: causal_attention(q, k, v, ids, None),
        lambda q, k, v, ids, window: causal_attention(q, k, v, ids.clip(0, 4), window),
    ):
        with pytest.warns(RuntimeWarning, match="its results are off by"):
            assert try_kernel(ATTENTION, wrong, case, cpu)


@pytest.mark.slow
def test_the_trial_has_a_document_that_is_longer_than_half_a_row() -> None:
    def ignore_window(q, k, v, ids, window):
        return causal_attention(q, k, v, ids, None)

    case = AttentionCase(1, 256, 1, 1, 64, True, 128)
    with pytest.warns(RuntimeWarning, match="its results are off by"):
        assert try_kernel(ATTENTION, ignore_window, case, jax.devices()[0])


def test_the_memory_estimate_takes_a_kernel_for_one_operation() -> None:
    x = jax.ShapeDtypeStruct((1, 2048, 2, 128), jnp.bfloat16)
    traced = jax.make_jaxpr(lambda x: splash_attention(x, x, x, None, None))(x)
    assert "pallas_call" in {e.primitive.name for e in iter_equations(traced.jaxpr)}
    num_bytes = 2 * x.size
    assert 2 * num_bytes <= estimate_peak_bytes(traced.jaxpr, []) < 8 * num_bytes
