"""An evaluation that computes as the step does reports what one device would."""

from dataclasses import replace

import jax
import numpy as np
import pytest

from diamond.compiler.backend.compat import iter_equations
from diamond.compiler.parallelism.layers import block_loop
from diamond.compiler.parallelism.stages.stacked_blocks import drop_blocks
from diamond.compiler.program.build import build_program
from diamond.compiler.step.ensembles import make_measure
from diamond.dsl.vocabulary import (
    Accuracy,
    CrossEntropy,
    Ensemble,
    Local,
    Lora,
    Perplexity,
    Pipeline,
    Population,
    Range,
    Sequence,
    Tensor,
    Transformer,
    Zero,
)
from diamond.runtime.core.tasks import built_in
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from tests.helpers import modules, own_blocks
from tests.helpers.experts import EXPERT
from tests.helpers.lengths import blocks_of
from tests.helpers.shards import EXAMPLES, TOKENS, VOCAB, cut_scheme

pytestmark = pytest.mark.filterwarnings(
    "ignore:a population with", "ignore:D067", "ignore:Explicitly requested dtype"
)

MODEL = Transformer(layers=4, width=16, heads=2, context=TOKENS, expansion=1.0)
SCORES = (Perplexity(),)
WEIGHTED = CrossEntropy(ignore=3, smoothing=0.1, weights=tuple(range(1, VOCAB + 1)))
STAGES = Pipeline("gpipe", microbatches=2)
CHUNKS = Pipeline("interleaved", microbatches=2, chunks=2)
OWN = {"model": own_blocks.Deep, "loss": own_blocks.shifted}
STACKED = {"model": modules.Stacked, "loss": modules.next_tokens}
SPREAD = {"metrics": {"spread": lambda outputs, batch: outputs.std()}}


def read_head(model, batch):
    return model.head(model.blocks[1](model.embed(batch["x"])))


def case(*strategies, parts=None, by_device=True, **train):
    """Describes a scheme with two devices for each strategy, or for replicas."""
    return strategies, parts or {}, by_device, train


CASES = {
    "replicas": case({}, accumulate=2, model=replace(MODEL, layers=1)),
    "loose replicas": case({"consistency": Local(every=2)}, Zero(1), accumulate=2),
    "zero": case(Zero(3), accumulate=2, loss=WEIGHTED, metrics=SCORES),
    "zero unrolled": case(Zero(3), Tensor(), model=replace(MODEL, layers=2, tied=True)),
    "dropout": case(Zero(3), model=replace(MODEL, dropout=0.5)),
    "ring": case(Sequence("ring"), Tensor(), loss=WEIGHTED, metrics=SCORES),
    "all to all": case(Zero(2), Sequence("all_to_all"), accumulate=4),
    "outputs": case(Sequence("ring"), Tensor(), parts=SPREAD, metrics=SCORES),
    "lora": case(Zero(3), Tensor(), adapt=Lora(rank=2, targets=("*",))),
    "experts": case(Zero(3), EXPERT, Tensor(), accumulate=2),
    "experts by tokens": case(EXPERT, Sequence("ring"), accumulate=2, by_device=False),
    "stages": case(Zero(3), STAGES, Tensor(), accumulate=2, loss=WEIGHTED),
    "chunks": case(CHUNKS, Sequence("ring"), accumulate=2, metrics=SCORES),
    "stages of experts": case(CHUNKS, EXPERT, model=replace(MODEL, dropout=0.5)),
    "ensemble": case(Ensemble(), Zero(3), Tensor(), metrics=SCORES),
    "ensemble in stages": case(Ensemble(), STAGES),
    "population": case(Population(), Zero(3), accumulate=2),
    "offload": case(Zero(3), Tensor(), offload="parameters", accumulate=2),
    "offload by tokens": case({}, Sequence("ring"), offload="parameters"),
    "own loss": case(Sequence("ring"), Tensor(), parts={"loss": own_blocks.shifted}),
    "own loss of experts": case(EXPERT, parts={"loss": own_blocks.twice} | SPREAD),
    "own model": case(Zero(3), parts=OWN | SPREAD, accumulate=2, metrics=(Accuracy(),)),
    "own model in bf16": case(Zero(3), parts=OWN | SPREAD, precision="bf16"),
    "own forward": case(
        Zero(3), parts=OWN | SPREAD | {"forward": read_head}, by_device=False
    ),
    "own stages": case(Zero(3), CHUNKS, parts=STACKED | SPREAD, remat="block"),
    "own partitioned": case(Sequence("ring"), parts=OWN, accumulate=2, by_device=False),
}


class Documents:
    """Tokens in which one value ends a document, perhaps with weights of examples."""

    num_classes, separator = VOCAB, 5

    def __init__(self, has_weights):
        self.has_weights = has_weights

    def example_shapes(self):
        tokens = jax.ShapeDtypeStruct((EXAMPLES, TOKENS), np.int32)
        weights = {"w": jax.ShapeDtypeStruct((EXAMPLES,), np.float32)}
        return {"x": tokens, "y": tokens} | (weights if self.has_weights else {})


def draw_examples(program, count=EXAMPLES):
    rng = np.random.default_rng(0)
    rows = rng.integers(0, VOCAB, (count, TOKENS + 1), dtype=np.int32)
    data = {"x": rows[:, :-1], "y": rows[:, 1:], "w": rng.random(count, np.float32)}
    return {name: data[name] for name in program.executables.batch_shapes}


@pytest.fixture(autouse=True)
def loop_few_blocks(monkeypatch):
    """Makes three blocks a loop, whose parameters ZeRO gathers one block at a time."""
    monkeypatch.setattr(block_loop, "MIN_LOOPED_BLOCKS", 3)
    monkeypatch.setattr(built_in, "_build_cached", built_in._build_model_task)


def build(strategies, parts, train):
    axes = [(f"axis{i}", 2, strategy) for i, strategy in enumerate(strategies)]
    scheme = cut_scheme(*axes, **{"model": MODEL, "precision": "fp32", **train})
    if "model" in parts:
        scheme = replace(scheme, model=None)
    if Population() in strategies:
        scheme = replace(scheme, vary=(Range("train.optimizer.lr", 0.01, 0.1),))
    # `sequence` splits every array of a batch, so it takes no weights of examples.
    data = Documents(has_weights=not any(isinstance(s, Sequence) for s in strategies))
    shapes = data.example_shapes()
    task = UserParts(**parts).make_task(scheme, data, shapes, None)
    return build_program(scheme, task, shapes)


def draw_state(program):
    """Returns a state of random parameters, in which no two replicas are equal."""
    rng = np.random.default_rng(1)
    draw = lambda x: rng.normal(0, 0.4, x.shape).astype(x.dtype)  # noqa: E731
    state = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), program.abstract_state)
    return state._replace(params=jax.tree.map(draw, state.params))


def list_operations(program):
    executables, batch = program.executables, draw_examples(program)
    model = jax.device_get(executables.consolidate(program._place(draw_state(program))))
    if hasattr(executables, "sections"):
        traced = executables.sections[0].trace(drop_blocks(model), None, batch)
    else:
        traced = executables.measure.trace(model, batch)
    return list(iter_equations(traced.jaxpr.jaxpr))


@pytest.mark.fast_cases("replicas")
@pytest.mark.parametrize("name", CASES)
def test_the_metrics_are_those_of_one_device(name) -> None:
    strategies, parts, by_device, train = CASES[name]
    program = build(strategies, parts, train)
    state, data = draw_state(program), draw_examples(program, EXAMPLES + 3)
    actual = program.evaluate_members(state, data)
    names = {equation.primitive.name for equation in list_operations(program)}
    assert ("shard_map" in names) == by_device
    assert "scan" in names or "accumulate" not in train

    whole = jax.jit(make_measure(program.plan.axes, program.task))
    program.executables.measure = lambda *args: whole(*jax.device_get(args))
    expected = program.evaluate_members(state, data)
    assert np.isfinite(jax.tree.leaves(expected)).all()
    for ours, theirs in zip(actual, expected, strict=True):
        # The outputs that a user's metric gets are not rounded, even under bf16.
        assert ours.pop("spread", 0) == pytest.approx(theirs.pop("spread", 0), rel=1e-5)
        tolerance = 1e-2 if train.get("precision") == "bf16" else 1e-5
        assert ours == pytest.approx(theirs, rel=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategies", [(Zero(3), Tensor()), (Ensemble(),), (STAGES,)], ids=str
)
def test_long_sequences_are_evaluated_without_their_logits(strategies) -> None:
    model = replace(MODEL, layers=2, width=12, heads=2)
    train = {"model": model, "loss": CrossEntropy(ignore=3), "metrics": SCORES}
    short = build(strategies, {}, train)
    state, data = draw_state(short), draw_examples(short)
    expected = short.evaluate(state, data)
    with blocks_of(TOKENS // 4):
        program = build(strategies, {}, train)
        assert program.evaluate(state, data) == pytest.approx(expected, rel=1e-5)
        results = [x for each in list_operations(program) for x in each.outvars]
    num_classes = VOCAB // 2 if Tensor() in strategies else VOCAB
    shapes = {x.aval.shape[-2:] for x in results if x.aval.ndim > 2}
    assert (TOKENS // 4, num_classes) in shapes
    assert (TOKENS, VOCAB) not in shapes
