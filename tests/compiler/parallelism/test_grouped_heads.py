"""Heads of queries that share keys and values: grouped-query attention."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.kernels.attention.blockwise import (
    attend_chunk,
    attend_chunk_vjp,
)
from diamond.compiler.kernels.attention.online_softmax import QueryResiduals
from diamond.dsl.legality.rules import check_legality
from diamond.dsl.vocabulary import Pipeline, Sequence, Tensor, Zero
from diamond.runtime.core.models.attention import causal_attention
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers.comparison import follow_copies
from tests.helpers.conversion import Pair
from tests.helpers.pipelines import piped, piped_program, piped_task
from tests.helpers.shards import MODEL, cut_program, cut_scheme, task_of, tokens_at

KEY = jax.random.key(0)
SHARED = dataclasses.replace(MODEL, kv_heads=2)
AXES = [
    (),
    (("host", 4, Zero(3)),),
    (("chip", 2, Tensor()),),
    (("lane", 4, Sequence("ring")),),
    (("lane", 2, Sequence("all_to_all")),),
    (("lane", 2, Sequence("ring")), ("chip", 2, Tensor())),
    (("host", 2, Zero(2)), ("chip", 2, Tensor())),
]


@pytest.fixture(autouse=True)
def _in_fp64():
    with jax.enable_x64(True):
        yield


@pytest.mark.fast_cases("(('chip', 2, Tensor")
@pytest.mark.parametrize("axes", AXES, ids=str)
def test_every_strategy_stays_with_the_reference(axes: Any) -> None:
    scheme = cut_scheme(*axes, model=SHARED)
    pair = Pair(cut_program(scheme), ReferenceEngine(scheme, task_of(scheme)))
    pair.program.certify()
    follow_copies(pair, tokens_at, steps=10, tolerance=1e-10)


@pytest.mark.slow
def test_stages_of_a_pipeline_take_it() -> None:
    model = dataclasses.replace(SHARED, layers=2)
    scheme = piped(Pipeline("one_f_one_b", microbatches=2), 2, model=model)
    pair = Pair(piped_program(scheme), ReferenceEngine(scheme, piped_task(scheme)))
    pair.program.certify()
    follow_copies(pair, tokens_at, steps=3, tolerance=1e-10)


@pytest.mark.slow
def test_equal_keys_and_values_of_all_heads_are_shared_ones() -> None:
    shared, whole = (task_of(cut_scheme(model=m)) for m in (SHARED, MODEL))
    params = jax.jit(shared.init)(KEY)
    copied = jax.tree.map(jnp.copy, params)
    attention = copied["blocks"]["0"]["attention"]
    q, kv = attention.pop("q")["kernel"], attention.pop("kv")["kernel"]
    repeated = jnp.repeat(kv, MODEL.heads // 2, axis=2)
    kernel = jnp.concatenate([q[:, None], repeated], axis=1)
    attention["qkv"] = {"kernel": kernel}
    run, run_whole = (jax.jit(jax.value_and_grad(t.loss)) for t in (shared, whole))
    found, pull = run(params, tokens_at(0))
    expected, truth = run_whole(copied, tokens_at(0))
    np.testing.assert_allclose(found, expected, rtol=1e-14)
    mine = pull["blocks"]["0"]["attention"]["kv"]["kernel"]
    theirs = truth["blocks"]["0"]["attention"]["qkv"]["kernel"][:, 1:]
    summed = theirs.reshape(*mine.shape[:3], -1, mine.shape[3]).sum(axis=3)
    np.testing.assert_allclose(mine, summed, rtol=0, atol=1e-14)


def test_as_many_heads_are_the_fused_layout_of_before() -> None:
    as_many = dataclasses.replace(MODEL, kv_heads=MODEL.heads)
    tasks = (task_of(cut_scheme(model=m)) for m in (as_many, MODEL))
    one, other = (jax.jit(task.init)(KEY) for task in tasks)
    jax.tree.map(np.testing.assert_array_equal, one, other)


def _drawn(*heads: int) -> list[jax.Array]:
    keys = jax.random.split(KEY, len(heads))
    return [
        jax.random.normal(k, (2, 4, n, 8)) for k, n in zip(keys, heads, strict=True)
    ]


@pytest.mark.fast_cases("2")
@pytest.mark.parametrize("kv_heads", [1, 2, 4])
def test_pieces_are_those_of_repeated_keys(kv_heads: int) -> None:
    q, k, v, back = _drawn(4, kv_heads, kv_heads, 4)
    many = [jnp.repeat(each, 4 // kv_heads, axis=2) for each in (k, v)]
    attend, pull = jax.jit(attend_chunk), jax.jit(attend_chunk_vjp)
    jax.tree.map(np.testing.assert_allclose, attend(q, k, v), attend(q, *many))
    logs, drift = jax.random.normal(KEY, (2, 2, 4, 4))
    asked = QueryResiduals(q, logs, back, drift)
    by_q, by_kv = pull(asked, k, v)
    by_q_many, by_many = pull(asked, *many)
    np.testing.assert_allclose(by_q, by_q_many, atol=1e-12)
    for mine, theirs in zip(by_kv, by_many, strict=True):
        summed = theirs.reshape(2, 4, kv_heads, -1, 8).sum(axis=3)
        np.testing.assert_allclose(mine, summed, atol=1e-12)


@pytest.mark.slow
def test_nothing_is_repeated_in_memory() -> None:
    q, k, v, back = _drawn(4, 1, 1, 4)
    traced = jax.make_jaxpr(
        lambda *qkv, back: jax.vjp(causal_attention, *qkv)[1](back)
    )(q, k, v, back=back)
    sizes = [
        out.aval.shape
        for equation in traced.jaxpr.eqns
        for out in equation.outvars
        if equation.primitive.name in ("broadcast_in_dim", "gather", "concatenate")
    ]
    assert (2, 4, 4, 8) not in sizes


def _bytes(axes: Any, model: Any, kind: str) -> int:
    plan = cut_program(cut_scheme(*axes, model=model)).plan
    return sum(
        message.operand_bytes
        for flow in plan.traffic
        for message in flow.messages
        if message.kind == kind
    )


@pytest.mark.slow
def test_a_ring_passes_round_the_keys_that_there_are() -> None:
    axes = (("lane", 2, Sequence("ring")),)
    few, all_of_them = (_bytes(axes, m, "collective-permute") for m in (SHARED, MODEL))
    assert 2 * few == all_of_them


@pytest.mark.slow
def test_an_all_to_all_turns_the_keys_that_there_are() -> None:
    axes = (("lane", 2, Sequence("all_to_all")),)
    few, all_of_them = (_bytes(axes, m, "all-to-all") for m in (SHARED, MODEL))
    assert few / all_of_them == (1 + 1 + 2 * 0.5) / 4


def test_tensor_cuts_both_kinds_of_heads() -> None:
    plan = cut_program(cut_scheme(("chip", 2, Tensor()), model=SHARED)).plan
    cuts = {tensor.path: tensor.cuts for tensor in plan.tensors}
    assert cuts["blocks/0/attention/q/kernel"] == ((), ("chip",), ())
    assert cuts["blocks/0/attention/kv/kernel"] == ((), (), ("chip",), ())


def test_key_heads_that_do_not_divide_the_queries_are_refused() -> None:
    scheme = cut_scheme(model=dataclasses.replace(MODEL, kv_heads=3))
    assert [finding.code for finding in check_legality(scheme)] == ["D121"]
    with pytest.raises(ValueError, match="4 query heads evenly among 3 key"):
        task_of(scheme)
