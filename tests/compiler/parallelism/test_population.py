"""Members share their start and their examples, and one can take another's state."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, PartitionSpec

import diamond
from diamond.compiler.parallelism.population import copy_member
from diamond.compiler.plan import MeshAxis
from diamond.compiler.plan.step_bytes import make_byte_counter
from diamond.compiler.plan.text import format_plan
from diamond.compiler.program.build import build_program
from diamond.compiler.program.certificate.certify import CertificateError
from diamond.compiler.step.varied_state import replace_numbers
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Call,
    Ema,
    Gossip,
    Int8,
    Local,
    Lora,
    Nesterov,
    ParameterServer,
    Pipeline,
    Pipelined,
    Population,
    Range,
    Tensor,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from tests.helpers.columns import MODEL, Images, images_at
from tests.helpers.plans import parse_plan
from tests.helpers.shards import MODEL as TRANSFORMER
from tests.helpers.shards import Tokens, cut_scheme, tokens_at

RATE, RATES = "train.optimizer.lr", [0.001, 0.02]
MEMBERS = ("member", 2, Population(every=3))
FEEDBACK = Int8(block=8, feedback=True)
DILOCO = {"consistency": Local(every=2, outer=Nesterov()), "compression": FEEDBACK}
QUEUED = Local(every=1, outer=Nesterov(), delay=2, progress="keep")
DEEP = dataclasses.replace(TRANSFORMER, layers=2)
NORMED = dataclasses.replace(MODEL, norm="batchnorm", dropout=0.2)
NARROW = Call("adam", (("lr", 0.01), ("mu_dtype", "bfloat16")))
CASES: dict[str, tuple[tuple[tuple[str, int, Any], ...], dict[str, Any]]] = {
    "alone": ((), {"accumulate": 2, "clip": 0.5}),
    "diloco": ((("site", 2, DILOCO),), {"average": Ema()}),
    "gossip": ((("site", 2, {"centralization": Gossip()}),), {}),
    "server": ((("site", 2, {"centralization": ParameterServer()}),), {}),
    "overlap": (
        (("site", 2, {"consistency": Pipelined(), "compression": FEEDBACK}),),
        {},
    ),
    "queued": ((("site", 2, {"consistency": QUEUED}),), {}),
    "statistics": ((("site", 2, {}),), {"model": NORMED}),
    "zero": ((("site", 2, DILOCO), ("host", 2, Zero(2, FEEDBACK))), {"average": Ema()}),
    "offloaded": ((("site", 2, DILOCO),), {"offload": "optimizer", "average": Ema()}),
    "streamed": (
        (("site", 2, DILOCO),),
        {"model": DEEP, "offload": "parameters", "average": Ema()},
    ),
    "streamed lora": (
        (("host", 2, Zero(3)),),
        {"model": DEEP, "offload": "parameters", "adapt": Lora(2)},
    ),
    "tensor": ((("chip", 2, Tensor()),), {}),
    "pipeline": ((("host", 2, Pipeline(microbatches=2)),), {"model": DEEP}),
    "lora": (
        (("host", 2, Zero(3)),),
        {"model": DEEP, "adapt": Lora(2), "average": Ema()},
    ),
}


def _build(*inner: Any, overlap: bool = False, **train: Any) -> Any:
    train = {"model": MODEL} | train
    is_text = train["model"] is DEEP
    data, batch_at = (Tokens(), tokens_at) if is_text else (Images(), images_at)
    scheme = cut_scheme(MEMBERS, *inner, **train)
    scheme = dataclasses.replace(scheme, vary=(Range(RATE, 1e-4, 0.1),))
    task = make_task(scheme, data)
    program = build_program(scheme, task, data.example_shapes(), overlap=overlap)
    return program, ReferenceEngine(scheme, task), batch_at


@pytest.mark.fast_cases("diloco")
@pytest.mark.parametrize("case", CASES)
def test_training_copying_and_judging_follow_the_reference(case: str) -> None:
    inner, train = CASES[case]
    with jax.enable_x64(True):
        overlap = case in ("overlap", "queued")
        program, engine, batch_at = _build(*inner, overlap=overlap, **train)
        rows = program.certify().rows
        assert [row.exchange for row in rows if row.axis == "member"] == [
            "member.population, each copy"
        ]
        state, truth = program.init(jax.random.key(0)), engine.init(jax.random.key(0))
        state = state._replace(
            optimizer=replace_numbers(state.optimizer, {RATE: RATES})
        )
        rates = np.repeat(RATES, engine.num_members // 2)
        pairs = zip(truth.optimizer, rates, strict=True)
        truth = truth._replace(
            optimizer=tuple(replace_numbers(x, {RATE: rate}) for x, rate in pairs)
        )
        for step in range(6):
            if step == 3:  # Between two exchanges, so that all state is in use.
                state = program.copy_member(state, 1, [0])
                truth = engine.copy_member(truth, 1, [0])
            state, metrics = program.step(state, batch_at(step))
            truth, expected = engine.step(truth, batch_at(step))
            losses = np.asarray(metrics["loss"]).reshape(2, -1).mean(1)
            np.testing.assert_allclose(
                losses, expected["loss"].reshape(2, -1).mean(1), rtol=1e-9
            )
            if step != 1:  # A delayed mean has not yet moved the members apart.
                assert (losses[0] == losses[1]) == (step != 2)
            if step in (2, 5):
                judged = program.evaluate_members(state, batch_at(9))
                expected = engine.evaluate_members(truth, batch_at(9))
                assert judged == [pytest.approx(each, rel=1e-8) for each in expected]
                assert (judged[0] == judged[1]) == (step == 5)


def test_a_copy_keeps_every_bit_and_no_nan_spreads() -> None:
    values = [[np.nan, np.inf], [-0.0, 1e-40], [3.0, 4.0]]
    arrays = [np.array(values, dtype) for dtype in (np.float32, jnp.bfloat16)]
    arrays.append(np.array([[0, 0], [1, 0], [1, 1]], bool))
    copy = jax.shard_map(
        lambda x: copy_member(MeshAxis("m", 3, strategy=Population()), x, 1, targets),
        mesh=Mesh(jax.devices()[:3], ("m",)),
        in_specs=PartitionSpec("m"),
        out_specs=PartitionSpec("m"),
        check_vma=False,
    )
    targets = jnp.array([True, False, False])
    for before, after in zip(arrays, jax.jit(copy)(arrays), strict=True):
        assert np.asarray(after).tobytes() == before[[1, 1, 2]].tobytes()


def test_the_plan_counts_the_copies_and_the_certificate_holds_it_to_that() -> None:
    program, _, _ = _build(precision="fp32", optimizer=NARROW)
    plan = program.plan
    assert parse_plan(format_plan(plan)) == plan
    # Weights and two moments, a count and a rate. Each of two members sends them once.
    [message] = plan.copies
    assert message.elements == 3 * plan.num_parameters + 2
    sent = [make_byte_counter(plan)(step)["member"] for step in range(plan.steps)]
    assert sent == [4 * message.elements * (step in (3, 6, 9)) for step in range(10)]
    assert plan.wire_bytes()["member"] == pytest.approx(np.mean(sent))
    program.certify()
    fewer = dataclasses.replace(message, elements=message.elements - 1)
    program.plan = dataclasses.replace(plan, copies=(fewer,))
    with pytest.raises(CertificateError, match=r"member\.population"):
        program.certify()


def test_offloaded_state_is_copied_one_layer_at_a_time() -> None:
    program, _, _ = _build(precision="fp32", offload="optimizer")
    state = program.init(jax.random.key(0))
    kinds = [x.sharding.memory_kind for x in jax.tree.leaves(state.arrays)]
    copied = program.copy_member(state, 1, [0])
    assert "pinned_host" in kinds
    assert [x.sharding.memory_kind for x in jax.tree.leaves(copied.arrays)] == kinds
    assert len(program.executables.compile_copy_parts()) > len(copied.params)


def test_replicas_are_no_members_to_copy() -> None:
    text = "model mlp { }\ndata digits { }\nmesh { site = 2 }\nreplicas over site { }"
    program = diamond.compile(load_text(text)[0])
    with pytest.raises(ValueError, match="add a `population`"):
        program.copy_member(program.abstract_state, 0, [1])
