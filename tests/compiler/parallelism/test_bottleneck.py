"""A model with bottlenecks trains alike on any mesh, and stages send narrow tensors."""

from dataclasses import replace

import jax
import numpy as np
import pytest

from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.parallelism.layers import block_loop
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.program.build import build_program
from diamond.compiler.program.measure import make_mesh_measure
from diamond.dsl.load import verify_scheme
from diamond.dsl.vocabulary import Bottleneck, Call, Lora, Sequence, Tensor, Zero
from diamond.runtime.core.tasks import built_in
from diamond.runtime.core.tasks.task import make_task
from tests.helpers import pipelines
from tests.helpers.experts import EXPERT
from tests.helpers.islands import fp64 as fp64
from tests.helpers.pipelines import TERMS
from tests.helpers.shards import EXAMPLES, TOKENS, Tokens, cut_scheme, tokens_at
from tests.helpers.training_layers import SGD, compare_with_reference

NARROW = 3
MODEL = replace(pipelines.MODEL, boundary=Bottleneck(NARROW))
PAIRS = replace(MODEL, boundary=Bottleneck(NARROW, every=2))
GPT = replace(MODEL, positions="learned", tied=True, dropout=0.1)
# With so many tokens, the tables are hashed, and the last anchors read the head.
GATED = replace(MODEL, vocabulary=302, boundary=Bottleneck(NARROW, 2, gated=True))
MUON = Call("muon", (("learning_rate", 0.01), ("weight_decay", 0.1)))
STAGES = ("stage", 2, TERMS["one_f_one_b"])
# The mesh's axes, and further arguments of `cut_scheme`.
CASES = {
    "one_f_one_b": ([("stage", 4, TERMS["one_f_one_b"])], {}),
    "gpipe": ([("stage", 2, TERMS["gpipe"])], {"model": PAIRS, "remat": "block"}),
    "interleaved": ([("stage", 2, TERMS["interleaved"])], {"optimizer": MUON}),
    "zero_bubble": ([("stage", 2, TERMS["zero_bubble"])], {"model": GPT}),
    "adapters": ([STAGES], {"model": replace(GPT, layers=2), "adapt": Lora(rank=2)}),
    "stages of experts": ([("room", 2, EXPERT), STAGES], {"model": PAIRS}),
    "sharded stages": (
        [("lane", 2, Sequence("all_to_all")), ("chip", 2, Tensor()), STAGES],
        {"model": replace(PAIRS, heads=4, positions="learned")},
    ),
    "shards": (
        [("host", 2, Zero(3)), ("lane", 2, Sequence("ring")), ("chip", 2, Tensor())],
        {"model": replace(GPT, layers=2), "optimizer": MUON},
    ),
    "gated": (
        [("stage", 3, TERMS["one_f_one_b"])],
        {"model": replace(GATED, layers=6), "optimizer": MUON, "remat": "block"},
    ),
    "gated shards": (
        [("lane", 2, Sequence("all_to_all")), ("chip", 2, Tensor()), STAGES],
        {"model": replace(GATED, heads=4, positions="learned", experts=2)},
    ),
    "offload": (
        [("site", 2, {})],
        {"model": replace(MODEL, layers=2), "offload": "optimizer", "remat": "full"},
    ),
}


def make_program(*axes, **settings):
    scheme = cut_scheme(*axes, **{"model": MODEL, "optimizer": SGD, **settings})
    verify_scheme(scheme)
    return build_program(scheme, make_task(scheme, Tokens()), Tokens().example_shapes())


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize("case", CASES)
def test_training_and_evaluation_equal_the_reference(case):
    axes, settings = CASES[case]
    certificate = compare_with_reference(make_program(*axes, **settings), tokens_at, 2)
    assert certificate.rows


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(
    ("strategy", "model"),
    [(Zero(3), PAIRS), (EXPERT, PAIRS), (Zero(3), GATED)],
    ids=["zero", "expert", "gated"],
)
def test_a_loop_over_blocks_equals_the_unrolled_model(strategy, model, monkeypatch):
    def train(min_looped):
        monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", min_looped)
        built_in._build_cached.cache_clear()
        program = make_program(("host", 2, strategy), model=replace(model, layers=5))
        built_in._build_cached.cache_clear()
        assert program.task.block_use.is_deep == (min_looped == 3)
        state, _ = program.step(program.init(jax.random.key(0)), tokens_at(0))
        loss = program.evaluate(state, tokens_at(1))["loss"]
        return jax.tree.leaves((program.executables.consolidate(state), loss))

    for looped, unrolled in zip(train(3), train(99), strict=True):
        np.testing.assert_allclose(looped, unrolled, 0, 1e-10)


def test_the_plan_has_only_narrow_messages_between_ticks():
    scheme = cut_scheme(STAGES, model=replace(MODEL, layers=2), precision="fp32")
    plan = plan_scheme(scheme, make_task(scheme, Tokens()), Tokens().example_shapes())
    [flow] = plan.traffic
    sent = {m.elements for m in flow.messages if m.kind == "collective-permute"}
    assert sent == {EXAMPLES // 4 * TOKENS * NARROW}


def test_stages_with_dropout_do_not_sum_the_gradients_of_frozen_ends():
    model = replace(GPT, layers=2)
    scheme = cut_scheme(STAGES, model=model, precision="fp32", adapt=Lora(rank=2))
    plan = plan_scheme(scheme, make_task(scheme, Tokens()), Tokens().example_shapes())
    [flow] = plan.traffic
    # Only the loss is left.
    assert [m.elements for m in flow.messages if m.kind == "all-reduce"] == [1]


def test_an_evaluation_sends_only_narrow_messages():
    program = make_program(STAGES, model=PAIRS, precision="fp32")
    measure = make_mesh_measure(program.executables._context)
    jaxpr = jax.make_jaxpr(measure)(program.task.abstract_params(), tokens_at(0)).jaxpr
    permutes = [e for e in iter_equations(jaxpr) if e.primitive.name == "ppermute"]
    assert {x.aval.shape[-1] for e in permutes for x in e.invars} == {NARROW}
