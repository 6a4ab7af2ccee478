"""Stages and chunks with different numbers of blocks train as the whole model does."""

import dataclasses
import functools
import itertools

import jax
import numpy as np
import optax
import pytest

import diamond
from diamond.compiler.parallelism.stages.idle_time import find_idle_shares
from diamond.compiler.parallelism.stages.schedules import gpipe, interleaved
from diamond.compiler.parallelism.stages.stacked_blocks import (
    list_first_rows,
    order_saved_blocks,
    order_stacked_blocks,
)
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.plan.scopes import (
    name_branch_scope,
    name_stages_scope,
    parse_branch_fractions,
)
from diamond.compiler.plan.text import format_plan
from diamond.compiler.program.estimation.estimates import add_flops, add_work
from diamond.compiler.program.explanation.explain_stages import describe_pipelines
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Bottleneck,
    Call,
    Group,
    Int8,
    Local,
    Pipeline,
    Rotated,
    Tensor,
    Zero,
)
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.tasks.task import make_task
from tests.compiler.parallelism.test_pipeline_codecs import hold
from tests.helpers.experts import EXPERT
from tests.helpers.modules import Ladder, numbers_at, squares, staged_scheme
from tests.helpers.pipelines import (
    MODEL,
    count_examples,
    piped,
    piped_program,
    piped_task,
)
from tests.helpers.plans import parse_plan
from tests.helpers.shards import Tokens, tokens_at

slow = pytest.mark.slow
SHAPES = Tokens().example_shapes()
TWO = Pipeline(microbatches=2)
SHORT_FIRST = dataclasses.replace(TWO, blocks=(1, 2))
THREE = dataclasses.replace(MODEL, layers=3)
# Its last segment has one block instead of two.
NARROW = dataclasses.replace(MODEL, layers=5, boundary=Bottleneck(width=4, every=2))
CHUNKS = Pipeline("interleaved", microbatches=2, chunks=2)


def deepen(layers, model=MODEL, **settings):
    return dataclasses.replace(model, layers=layers, **settings)


def without_stages(scheme):
    """Returns the scheme that accumulates the same microbatches on one stage."""
    count = scheme.parallelism[-1].strategy.microbatches
    train = dataclasses.replace(scheme.train, accumulate=count)
    mesh, parallelism = scheme.mesh[:-1], scheme.parallelism[:-1]
    return dataclasses.replace(scheme, train=train, mesh=mesh, parallelism=parallelism)


def make_plan(scheme):
    return plan_scheme(scheme, piped_task(scheme), SHAPES)


def test_padding_is_not_counted_among_the_parameters():
    scheme = piped(TWO, 2, model=THREE, precision="fp32")
    plan = make_plan(scheme)
    assert plan.stage_blocks == (2, 1)
    assert plan.num_parameters == make_plan(without_stages(scheme)).num_parameters
    assert parse_plan(format_plan(plan)) == plan


def test_the_scheme_tells_which_block_each_saved_row_holds():
    assert order_saved_blocks(piped(TWO, 2, model=THREE), 4) == (0, 1, 2, None)
    assert order_saved_blocks(staged_scheme(SHORT_FIRST, 2), 4) == (0, None, 1, 2)
    assert order_saved_blocks(staged_scheme(TWO, 2), 4) == (0, 1, 2, 3)
    # An own model of six blocks has replaced the scheme's four.
    assert order_saved_blocks(piped(TWO, 2), 6) == tuple(range(6))


def test_a_shallow_stage_waits_for_a_deep_one():
    # The three ticks take 1, 3 and 3, in which the stages work for 6 and for 2.
    assert find_idle_shares(gpipe(2, 2), {"B": 8.0}, chunk_blocks=(0, 4)) == (1, 0)
    shares = find_idle_shares(gpipe(2, 2), {"B": 8.0}, chunk_blocks=(3, 1))
    assert shares == pytest.approx((1 / 7, 5 / 7))


def test_a_shallow_chunk_takes_less_time():
    # The five ticks with a B take 1, 1, 1, 3 and 3, of which the stages work 8 and 4.
    shares = find_idle_shares(interleaved(2, 2, 2), {"B": 12.0}, (3, 1, 1, 1))
    assert shares == pytest.approx((1 / 9, 5 / 9))


def test_a_branch_counts_only_the_chunks_that_have_the_block():
    scopes = name_branch_scope([4, 3, 2, 1], 8, 2), name_stages_scope([1, 1, 1, 0])
    assert parse_branch_fractions(scopes[0]) == (6 / 8, 4 / 8)
    assert parse_branch_fractions("/".join(scopes)) == (6 / 8, 3 / 8)


def test_each_chunk_finds_its_blocks_within_the_shard_of_its_stage():
    for counts in itertools.product(range(4), repeat=4):
        shards = np.reshape(order_stacked_blocks(counts, 2), (2, -1))
        blocks = itertools.count()
        for position, first in enumerate(list_first_rows(counts, 2)):
            rows = shards[position % 2, first : first + max(counts)]
            assert len(rows) == max(counts)
            assert all(block == next(blocks) for block in rows[: counts[position]])


@pytest.mark.parametrize(
    ("layers", "stages", "chunks"), [(126, 8, 2), (36, 4, 2), (36, 4, 4), (7, 3, 2)]
)
def test_chunks_add_no_padding(layers, stages, chunks):
    term = Pipeline("interleaved", stages, chunks)
    num_rows = stages * -(-layers // stages)
    order = order_saved_blocks(piped(term, stages, model=deepen(layers)), num_rows)
    assert len(order) == num_rows
    assert sorted(x for x in order if x is not None) == list(range(layers))


def test_the_plan_of_unequal_chunks_has_the_true_blocks():
    scheme = piped(CHUNKS, 2, model=deepen(5), precision="fp32")
    plan = make_plan(scheme)
    assert plan.num_parameters == make_plan(without_stages(scheme)).num_parameters
    assert parse_plan(format_plan(plan)) == plan
    [lines] = describe_pipelines(plan).values()
    assert "blocks by stage: 2+1, 1+1; each has memory for 3" in lines


@slow
def test_a_stage_does_not_compute_its_padding():
    def count(layers):
        model = dataclasses.replace(MODEL, layers=layers)
        term = dataclasses.replace(TWO, blocks=(2, layers - 2))
        scheme = piped(term, 2, model=model, precision="fp32")
        task = piped_task(scheme)
        return add_flops(add_work(make_plan(scheme), task, SHAPES), task, SHAPES)

    three, four, five = map(count, (3, 4, 5))
    for read in (lambda plan: plan.work.product_flops), (lambda plan: plan.flops):
        assert read(four) - read(three) == pytest.approx(read(five) - read(four), 0.01)
    assert three.idle_shares[1] > four.idle_shares[1] > five.idle_shares[1]


@slow
def test_a_chunk_neither_sends_nor_computes_for_the_rows_that_it_skips():
    # The certificate cannot show this, since it reads the same scopes as the plan.
    def count(layers):
        chips = ("chip", 2, Tensor())
        scheme = piped(CHUNKS, 2, chips, model=deepen(layers), precision="fp32")
        plan = add_work(make_plan(scheme), piped_task(scheme), SHAPES)
        first, last = (len(x.messages) for x in plan.traffic if x.axis == "chip")
        return np.array([first, last, plan.work.product_flops])

    # The fifth block goes to the first stage, and the sixth to the last.
    four, five, six = map(count, (4, 5, 6))
    # For each microbatch, a block has two sums in F, in B's recomputation and in B.
    sums, flops = CHUNKS.microbatches * 2 * 3, (six[2] - four[2]) / 2
    assert (five - four).tolist() == [sums, 0, flops]
    assert (six - five).tolist() == [0, sums, flops]


def compare(staged, whole, batch_at):
    """Trains two programs, and compares their losses, evaluations and parameters."""
    results = []
    for program in (staged, whole):
        state, losses = program.init(jax.random.key(0)), []
        for step in range(2):
            state, metrics = program.step(state, batch_at(step))
            losses.append(np.mean(metrics["loss"]))
        losses.append(program.evaluate(state, batch_at(9))["loss"])
        results.append((losses, program.params(state)))
    jax.tree.map(
        functools.partial(np.testing.assert_allclose, atol=1e-11, rtol=1e-10), *results
    )


GROUPS = (Group(("blocks/1/*",), rate=0.5), Group(("blocks/2/*",), rate=2.0))
CASES = {
    "dropout": piped(SHORT_FIRST, 2, model=dataclasses.replace(THREE, dropout=0.1)),
    "bottleneck": piped(dataclasses.replace(TWO, blocks=(2, 3)), 2, model=NARROW),
    "muon": piped(
        SHORT_FIRST,
        2,
        ("host", 2, Zero(3)),
        model=THREE,
        optimizer=Call("muon", (("learning_rate", 0.01),)),
        groups=GROUPS,
        clip=0.1,
    ),
    "tensor": piped(Pipeline("zero_bubble", 2), 2, ("chip", 2, Tensor()), model=THREE),
    "experts": piped(Pipeline("gpipe", 2), 2, ("room", 2, EXPERT), model=THREE),
    "chunks_tied": piped(
        Pipeline("interleaved", 3, 2),
        3,
        model=deepen(7, dropout=0.1, tied=True),
        clip=0.1,
    ),
    "chunks_muon": piped(
        CHUNKS,
        2,
        ("host", 2, Zero(3)),
        model=deepen(5),
        optimizer=Call("muon", (("learning_rate", 0.01),)),
        groups=GROUPS,
        clip=0.1,
    ),
    "chunks_tensor": piped(CHUNKS, 2, ("chip", 2, Tensor()), model=deepen(5)),
    "chunks_experts": piped(CHUNKS, 2, ("room", 2, EXPERT), model=THREE),
    # The last stage has the deepest chunk, and also the short segment.
    "chunks_bottleneck": piped(
        dataclasses.replace(CHUNKS, blocks=(2, 5)), 2, model=deepen(7, NARROW)
    ),
}


@slow
@pytest.mark.parametrize("case", CASES)
def test_they_train_and_evaluate_as_the_whole_model(case):
    with jax.enable_x64(True):
        scheme, size = CASES[case], count_examples(CASES[case])
        staged = piped_program(scheme, size)
        whole = piped_program(without_stages(scheme), size)
        compare(staged, whole, functools.partial(tokens_at, num_examples=size))
        staged.certify()


CODED = Pipeline(microbatches=2, compression=Rotated(4))
CODED_CHUNKS = dataclasses.replace(CHUNKS, compression=Rotated(4))
SITES = ("site", 2, {"consistency": Local(every=2), "compression": Int8(block=8)})
REFERENCE_CASES = {
    "dropout": piped(CODED, 3, model=dataclasses.replace(MODEL, dropout=0.1)),
    "bottleneck": piped(CODED, 2, SITES, model=NARROW),
    "chunks": piped(CODED_CHUNKS, 2, SITES, model=deepen(5, dropout=0.1)),
    "empty_chunks": piped(
        dataclasses.replace(CODED_CHUNKS, blocks=(1, 2)), 2, model=THREE
    ),
    "chunks_bottleneck": piped(
        dataclasses.replace(CODED_CHUNKS, blocks=(2, 3)), 2, model=NARROW
    ),
}


@slow
@pytest.mark.parametrize("case", REFERENCE_CASES)
def test_they_send_through_a_codec_as_in_the_reference(case):
    with jax.enable_x64(True):
        hold(piped_program(REFERENCE_CASES[case]), tokens_at)


@slow
@pytest.mark.parametrize(
    ("term", "depth"),
    [(SHORT_FIRST, 3), (dataclasses.replace(CHUNKS, blocks=(3, 2)), 5), (CHUNKS, 6)],
    ids=["stages", "listed_chunks", "chunks"],
)
def test_an_own_model_and_optimizer_know_of_no_padding(term, depth):
    def label(params):
        assert len(params["blocks"]) == depth
        return jax.tree.map(lambda x: x.ndim > 1, params)

    optimizer = optax.partition({True: optax.adam(0.01), False: optax.sgd(0.1)}, label)
    own = {"model": functools.partial(Ladder, blocks=depth), "loss": squares}
    own |= {"optimizer": optimizer, "batch": numbers_at(0)}
    scheme = staged_scheme(term, 2)
    with jax.enable_x64(True):
        programs = (diamond.compile(x, **own) for x in (scheme, without_stages(scheme)))
        compare(*programs, numbers_at)


def test_an_own_model_is_not_saved_by_the_cut_of_another():
    scheme, model = piped(TWO, 2, model=THREE), functools.partial(Ladder, blocks=4)
    refusal = pytest.raises(ValueError, match="remove `model` from the scheme")
    with jax.enable_x64(True), refusal:
        make_task(scheme, model=model, loss=squares, shapes=SHAPES)


@slow
def test_a_group_cannot_name_padding():
    with pytest.raises(LegalityError, match="blocks/3"):
        piped_task(
            piped(TWO, 2, model=THREE, groups=(Group(("blocks/3/*",), rate=2.0),))
        )


TEXT = """
model transformer { layers = 3; width = 8; heads = 2; context = 8 }
data text { batch = 4 }
train { steps = %d; optimizer = adam(lr = 0.01); %s }
"""
STAGES = """
mesh { stage = 2 }
parallelism { pipeline(microbatches = 2, blocks = [1, 2]) over stage }
"""


@slow
def test_pretrained_weights_are_tuned_resumed_and_exported(tmp_path):
    def run(name, text):
        diamond.run(load_text(text)[0], tmp_path / name, tmp_path)
        path = tmp_path / f"{name}.safetensors"
        path.unlink(missing_ok=True)
        diamond.export(tmp_path / name, path)
        return {key: np.array(x) for key, x in read_tensors(path).items()}

    base = run("base", TEXT % (1, ""))
    tuning = 'pretrained = "base.safetensors"; adapt = lora(rank = 2)'
    whole = run("whole", TEXT % (4, tuning))
    staged = run("staged", TEXT % (4, tuning) + STAGES)
    run("resumed", TEXT % (2, tuning) + STAGES)
    resumed = run("resumed", TEXT % (4, tuning) + STAGES)
    jax.tree.map(np.testing.assert_array_equal, staged, resumed)
    jax.tree.map(
        functools.partial(np.testing.assert_allclose, atol=1e-4), staged, whole
    )
    name = "blocks.2.mlp.up.kernel"
    assert np.abs(staged[name] - base[name]).max() > 1e-3


@slow
def test_a_run_moves_between_unequal_chunks_and_other_cuts(tmp_path):
    def run(name, steps, stages):
        text = (TEXT % (steps, "")).replace("layers = 3", "layers = 5") + stages
        diamond.run(load_text(text)[0], tmp_path / name, tmp_path)

    def export(name):
        diamond.export(tmp_path / name, path := tmp_path / f"{name}.safetensors")
        return {key: np.array(x) for key, x in read_tensors(path).items()}

    chunks = STAGES.replace("blocks = [1, 2]", "schedule = interleaved, chunks = 2")
    plain = STAGES.replace("[1, 2]", "[3, 2]")  # Its stack has the same shape.
    for step, stages in enumerate(("", chunks, plain, chunks, "", chunks), 1):
        run("moved", step, stages)
    run("whole", 6, "")
    is_close = functools.partial(np.testing.assert_allclose, atol=1e-4)
    jax.tree.map(is_close, export("moved"), export("whole"))
