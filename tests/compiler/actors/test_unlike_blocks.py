"""Stages on hosts take blocks that differ, and send whatever is live at each cut."""

import functools
import itertools
import json
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from diamond.compiler.actors.stages import balance, cut, slices
from diamond.compiler.actors.stages.cut import StagePart, find_holders
from diamond.compiler.actors.stages.traffic import count_stage_bytes
from diamond.compiler.parallelism.layers.block_loop import mark_block
from diamond.compiler.step.task import BlockUse, Task
from diamond.dsl.check.imported import check_imported_files
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.stages import evaluation, step
from diamond.runtime.actors.stages.job import StageJob, describe_stages
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.extensions.external_models.graphs.subgraphs import (
    cut_subgraphs,
    describe_blocks,
    describe_cuts,
)
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.message_schedule import Route, plan_messages
from tests.helpers.deep_graphs import make_model, write_deep_model
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import simulate
from tests.helpers.unlike_graphs import EXTRA, KEYS, WIDTH, make_unlike_model

IMPORTED = 'model imported { folder = "base" }'


def write_scheme(pipeline="", train="", model=IMPORTED, mesh="stage = 3", inner=""):
    return f"""
    {model}
    data digits {{ batch = 18; held_out = 0.01 }}
    train {{ optimizer = sgd(lr = 0.1); steps = 3; {train} }}
    mesh {{ {mesh} }}
    parallelism {{ pipeline(microbatches = 3, {pipeline}) over stage; {inner} }}
    """


def open_job(root, text, **parts):
    hosted = find_hosted_pipeline(load_text(text)[0])
    session = open_joined_session(hosted, root, user_parts=UserParts(**parts))
    return StageJob(hosted, session, RunDirectory(Path("no")))


@pytest.fixture
def root(tmp_path):
    write_deep_model(tmp_path / "base", make_unlike_model())
    return tmp_path


def test_only_what_depends_on_both_parameters_and_the_batch_crosses():
    def loss(params, batch):
        scale, mask = params["a"].sum(), batch["x"].sum()
        x = params["a"] * batch["x"]
        with mark_block(0):
            y, shared = x * mask, x[:2]
        x = x + y
        with mark_block(1):
            x = x[:3] * scale
        with mark_block(2):
            x = x * mask * scale + shared.sum()
        return x.sum()

    params, batch = {"a": np.arange(5, dtype="f4")}, {"x": np.ones(5, "f4")}
    task = Task(lambda _: params, loss, *[None] * 4, block_use=BlockUse(number=3))
    function = slices.SlicedFunction(loss, params, task, "none")
    sizes = [[x.size for x in function.trace_input(batch, at)] for at in range(4)]
    assert sizes == [[5], [2, 5], [2, 3], [3]]

    def run(params):
        x = function(StagePart(range(2), True, False), params, None, batch)
        return function(StagePart(range(2, 3), False, True), params, x, batch)

    assert jax.jit(run)(params) == loss(params, batch)


def test_each_block_has_its_own_weight_and_a_narrow_cut_is_worth_some_time():
    work = [9, 1, 1, 4, 1, 2, 7, 1, 1]
    load = balance.weigh_work(3, 2, work)

    def time(counts):
        return max(
            map(
                load, range(3), counts, itertools.accumulate((0, *counts)), strict=False
            )
        )

    cuts = [(a, b - a, 9 - b) for a, b in itertools.combinations(range(1, 9), 2)]
    assert balance.balance_unlike(3, load, [8] * 9) == min(cuts, key=time) == (1, 5, 3)
    for saved, expected in [(1, (1, 5, 3)), (7, (2, 4, 3))]:
        assert balance.balance_unlike(3, load, [8, 8, 8 - saved] + [8] * 6) == expected


def test_blocks_that_get_their_own_part_of_an_array_share_a_graph():
    model = make_unlike_model([5] * 61)
    subgraphs = cut_subgraphs(model, model.graphs["train"])
    # Beside the plain blocks, one makes keys, one reads them, and one has dropout.
    assert len({subgraph.graph for subgraph in subgraphs if subgraph.block}) == 4


def test_an_import_says_whether_the_model_can_be_cut():
    model = make_model()
    assert describe_cuts(model).endswith("between any two of its 4 blocks")
    assert "5 blocks, under `launch --engine" in describe_cuts(make_unlike_model())
    assert "query/" in describe_blocks(make_unlike_model())["layers"]
    nodes = (model := make_model()).graphs["train"].nodes
    nodes[:] = [x._replace(block=x.block.replace("3", "0")) for x in nodes]
    assert "cannot be cut into stages, since the output of" in describe_cuts(model)


@pytest.mark.parametrize(
    ("stored", "severity"),
    [
        ("`transformation.1` has other tensors than `transformation.0`", "warning"),
        ("the model updates batch statistics or other variables", "error"),
        ("the model calls no list that holds only blocks", "error"),
        ("tracing them as a loop fails with KeyError: 'statistics'", "warning"),
        ("the output of `a.1` would have to cross backwards to `a.0`", "error"),
    ],
)
def test_check_refuses_only_what_hosts_cannot_run(root, stored, severity):
    about = json.loads((file := root / "base/preprocessing.json").read_text())
    about["blocks"]["obstacle"] = stored
    file.write_text(json.dumps(about))
    [finding] = check_imported_files(load_text(write_scheme())[0], root)
    assert finding.severity == severity
    assert ("--engine actors" in finding.help) == (severity == "warning")


def test_each_cut_has_its_own_messages(root):
    job = open_job(root, write_scheme("blocks = [1, 2, 2], compression = cast"))
    assert not find_holders(job.parts)
    assert "body/extras/weight" in job.parts[0].paths
    assert "reads, such as `tower/layers/0/weight`" in describe_stages(job)[-1]
    messages = plan_messages(
        job, functools.partial(job.make_program, jax.devices()), False
    )

    def count(messages, sender, to, topic):
        return count_bytes(messages[Route(sender, (to,), topic)][0].choices[0]) / 6

    first, second = WIDTH + 4 * EXTRA, WIDTH + 2 * EXTRA + KEYS
    assert count(messages.step, 0, 1, step.ACTIVATIONS) == 2 * first
    assert count(messages.step, 1, 2, step.ACTIVATIONS) == 2 * second + KEYS
    assert count(messages.step, 2, 1, step.GRADIENTS) == 2 * second
    assert count(messages.evaluation, 1, 2, evaluation.HELD_OUT) == 4 * second + KEYS
    whole = job.hosted, job.session.task, job.session.step_shapes, job.parts
    assert count_stage_bytes(*whole, 1) == {"stage": 18 * (2 * (first + second) + KEYS)}


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_eight_bits_by_token_train_like_eight_for_all_arrays_of_a_cut(root):
    def train(name, codec):
        pipeline = f"blocks = [1, 2, 2], compression = {codec}"
        text = write_scheme(pipeline, "precision = fp64")
        return simulate(text, root, root / name).losses

    by_token = train("by_token", "rotated(bits = 8, gradient_bits = 8)")
    assert by_token == pytest.approx(train("even", "rotated(bits = 8)"), rel=1e-10)


def test_the_cut_follows_the_bytes_of_each_block_from_two_traces(tmp_path, monkeypatch):
    def trace(*arguments, original=slices.SlicedTrace):
        traces.append(original(*arguments))
        return traces[-1]

    traces = []
    monkeypatch.setattr(cut, "SlicedTrace", trace)
    write_deep_model(tmp_path / "base", make_unlike_model([5] * 9 + [9001] * 2))
    gpu = "gpu(memory = {} MB, tflops = {}, bandwidth = {} GB/s)".format
    text = write_scheme(mesh="stage = 2")
    for memory, count in [(99, 2), (3, 1)]:
        devices = f"hardware {{ device = [{gpu(99, 1, 1)}, {gpu(memory, 2, 9)}] }}"
        job = open_job(tmp_path, text + devices)
        assert len(job.parts[1].blocks) == count
    assert len(traces) == 4
    job = StageJob(job.hosted._replace(saved_cut="3, 8"), job.session, job.store.run)
    assert job.parts[0].blocks == range(3)


def assert_trains_like_the_uncut_model(text, root, model=None):
    run = simulate(text, root, root / "run", model=model)
    assert all(part.form for part in run.job.parts)
    run.job.hosted = run.job.hosted._replace(scheme=run.job.session.scheme)
    run.assert_equal_to_mesh(model)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
@pytest.mark.parametrize(
    ("pipeline", "train", "sharding"),
    [
        ("blocks = [2, 1, 2]", "clip = 0.5", {}),
        ("blocks = [0, 3, 2]", "remat = block; adapt = lora(rank = 3, base = nf4)", {}),
        ("", "", {"mesh": "stage = 2; chip = 2", "inner": "zero over chip"}),
    ],
    ids=["passed through", "remat and nf4", "zero"],
)
def test_the_stages_of_a_graph_train_like_the_uncut_one(
    root, pipeline, train, sharding
):
    text = write_scheme(pipeline, f"precision = fp64; {train}", **sharding)
    assert_trains_like_the_uncut_model(text, root)


class Gate(nnx.Module):
    def __init__(self, rngs):
        self.up = nnx.Linear(3, 7, rngs=rngs)

    def __call__(self, x, skipped):
        return jnp.tanh(self.up(x)) * skipped


class Hourglass(nnx.Module):
    """Has blocks of two classes, three widths, and a connection past them."""

    rounds = 1

    def __init__(self, rngs):
        linear = functools.partial(nnx.Linear, rngs=rngs)
        self.embed, self.head = linear(64, 7), linear(7, 10)
        self.blocks = nnx.List([linear(7, 5), linear(5, 3), Gate(rngs)])

    def __call__(self, x):
        x = self.embed(x.reshape(-1, 64))
        for _ in range(self.rounds):
            x = self.blocks[2](self.blocks[1](jnp.sin(self.blocks[0](x))), x)
        return self.head(x)


@pytest.mark.slow
@pytest.mark.usefixtures("fp64")
def test_the_stages_of_a_flax_model_train_like_the_uncut_one(tmp_path):
    text = write_scheme("blocks = [2, 1, 0]", "precision = fp64; remat = block", "")
    assert_trains_like_the_uncut_model(text, tmp_path, Hourglass)


def test_an_impossible_cut_names_what_crosses(tmp_path, monkeypatch):
    def penalized(model, batch):
        return (model(batch["x"]) * model.blocks[0].kernel.sum()).mean()

    text = write_scheme(model="")
    with pytest.raises(InvalidSchemeError, match="after them reads `blocks/0/kernel`"):
        _ = open_job(tmp_path, text, model=Hourglass, loss=penalized).parts
    monkeypatch.setattr(Hourglass, "rounds", 2)
    words = r"block 0 reads float32\[1, 7\] from block 2"
    with pytest.raises(InvalidSchemeError, match=words):
        _ = open_job(tmp_path, text, model=Hourglass).parts
