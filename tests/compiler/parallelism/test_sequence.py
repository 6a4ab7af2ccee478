"""Attention over a row of tokens that devices hold between them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec

from diamond.compiler.backend.compat import make_abstract_mesh, make_mesh
from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.parallelism.layers.ring_attention import ring_attention
from diamond.compiler.parallelism.sequence import SequenceGroup, make_zigzag_order
from diamond.compiler.plan.text import format_plan
from diamond.compiler.program.build import build_program
from diamond.dsl.vocabulary import Sequence, Zero
from diamond.dsl.vocabulary.models import Transformer
from diamond.runtime.core.models.attention import (
    apply_rope,
    causal_attention,
    compute_rope_freqs,
)
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.plans import parse_plan
from tests.helpers.shards import Tokens, cut_program, cut_scheme, task_of, tokens_at

TOKENS, HEADS, SIZE = 16, 8, 4
SHAPE = (2, TOKENS, HEADS, SIZE)
RATES = compute_rope_freqs(Transformer(), SIZE)


@pytest.fixture(autouse=True)
def _in_fp64():
    with jax.enable_x64(True):
        yield


def _over(devices: int, method: str):
    """Returns rotated attention over devices, as a function of whole arrays."""
    mesh = make_mesh((devices,), ("host",), jax.devices()[:devices])
    group = SequenceGroup("host", devices, "diamond:host.sequence", method)
    spec = PartitionSpec(None, "host")
    order = (
        make_zigzag_order(TOKENS, devices) if method == "ring" else np.arange(TOKENS)
    )

    def inside(q, k, v):
        q, k = (apply_rope(x, group, RATES) for x in (q, k))
        return group.attend(q, k, v, causal_attention)

    mapped = jax.shard_map(
        inside, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False
    )

    def over(q, k, v):
        return mapped(q[:, order], k[:, order], v[:, order])[:, np.argsort(order)]

    return over


def _alone(q, k, v):
    return causal_attention(*(apply_rope(x, None, RATES) for x in (q, k)), v)


def _drawn(scale: float = 1.0):
    return [scale * jax.random.normal(jax.random.key(seed), SHAPE) for seed in range(4)]


@pytest.mark.fast_cases("4-ring")
@pytest.mark.parametrize("method", ["ring", "all_to_all"])
@pytest.mark.parametrize("devices", [2, 4, 8])
def test_it_is_the_attention_of_one_device(devices: int, method: str) -> None:
    *qkv, back = _drawn(3.0)
    found, pull = jax.vjp(jax.jit(_over(devices, method)), *qkv)
    expected, truth = jax.vjp(_alone, *qkv)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-13)
    for mine, theirs in zip(pull(back), truth(back), strict=True):
        np.testing.assert_allclose(mine, theirs, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ring", "all_to_all"])
def test_it_bears_large_scores(method: str) -> None:
    q, k, v, back = _drawn()
    over = functools.partial(_over(4, method), 1e4 * q)
    found, pull = jax.vjp(jax.jit(over), 1e4 * k, v)
    np.testing.assert_allclose(found, _alone(1e4 * q, 1e4 * k, v), atol=1e-9)
    assert all(jnp.isfinite(each).all() for each in pull(back))


def test_half_precision_is_summed_in_single() -> None:
    ring = DeviceGroup("host", 2, "diamond:host.sequence")
    whole = PartitionSpec()
    q, k, v, back = (x.astype(jnp.bfloat16) for x in _drawn())

    def pulled(q, k, v, back):
        out, pull = jax.vjp(lambda *qkv: ring_attention(*qkv, ring), q, k, v)
        return out, *pull(back)

    mapped = jax.shard_map(
        pulled,
        mesh=make_abstract_mesh({"host": 2}),
        in_specs=whole,
        out_specs=whole,
        check_vma=False,
    )
    traced = jax.make_jaxpr(mapped)(q, k, v, back)
    assert {each.dtype for each in traced.out_avals} == {jnp.dtype(jnp.bfloat16)}
    text = str(traced)
    assert text.count("dot_general[") > 0
    assert text.count("=float32") >= text.count("dot_general[")
    assert "preferred_element_type=None" not in text
    assert "preferred_element_type=bfloat16" not in text


def test_evaluation_sees_tokens_in_their_order() -> None:
    scheme = cut_scheme(("lane", 4, Sequence("ring")))
    program, engine = cut_program(scheme), ReferenceEngine(scheme, task_of(scheme))
    key = jax.random.key(0)
    found = program.evaluate(program.init(key), tokens_at(0))
    expected = engine.evaluate(engine.init(key), tokens_at(0))
    assert found == pytest.approx(expected, rel=1e-12)


def test_a_batch_is_dealt_out_once() -> None:
    program = cut_program(cut_scheme(("lane", 4, Sequence("ring"))))
    states = [program.init(jax.random.key(0)) for _ in range(2)]
    _, found = program.step(states[0], tokens_at(0))
    _, again = program.step(states[1], program.shard(tokens_at(0)))
    np.testing.assert_array_equal(found["loss"], again["loss"])
    assert found["loss"].shape == (4,)


def test_rows_that_do_not_divide_are_refused() -> None:
    scheme = cut_scheme(("lane", 8, Sequence("ring")))
    with pytest.raises(ValueError, match="8 tokens into 16 equal chunks: use 16"):
        cut_program(scheme)


def test_examples_without_tokens_are_refused() -> None:
    scheme = cut_scheme(("lane", 2, Sequence("ring")))
    shapes = {**Tokens().example_shapes(), "z": jax.ShapeDtypeStruct((16,), "f4")}
    with pytest.raises(ValueError, match="`z` has a single value"):
        build_program(scheme, task_of(scheme), shapes)


def test_a_plan_says_so_and_reads_back() -> None:
    axes = (("host", 2, Zero(3)), ("lane", 4, Sequence("ring")))
    plan = cut_program(cut_scheme(*axes)).plan
    assert parse_plan(format_plan(plan)) == plan
    assert "8 of 16 examples, 1/4 of the tokens of each" in plan.equations[0]


@jax.jit
def _ring_gradients(q, k, v):
    """Returns the gradients of the summed output, on a vmapped ring of two."""
    ring = DeviceGroup("host", 2, "diamond:host.sequence")
    grad = jax.grad(lambda *qkv: ring_attention(*qkv, ring).sum(), argnums=(0, 1, 2))
    return jax.vmap(grad, axis_name="host")(q, k, v)


def test_ring_gradients_have_the_dtypes_of_their_inputs() -> None:
    dtypes = [jnp.bfloat16, jnp.float32, jnp.float32]
    inputs = [jax.ShapeDtypeStruct((2, *SHAPE), dtype) for dtype in dtypes]
    with jax.numpy_dtype_promotion("standard"):
        gradients = jax.eval_shape(_ring_gradients, *inputs)
    assert [gradient.dtype for gradient in gradients] == dtypes


def test_ring_backward_pass_recomputes_normalized_weights() -> None:
    # In bf16, dividing by sqrt(24) and multiplying by its reciprocal round differently.
    qkv = 8 * np.random.default_rng(0).normal(size=(3, 2, 1, 4, HEADS, 24))
    _, _, dv = _ring_gradients(*qkv.astype(jnp.bfloat16))
    # The weights of each of the 2 x 4 queries sum to 1.
    np.testing.assert_allclose(np.float32(dv).sum(axis=(0, 2)), 8, rtol=0.01)
