"""The work of tracing a stage depends on the kinds of block, not on their number."""

import itertools
from functools import partial

import jax
import numpy as np
import pytest
from flax import nnx

from diamond.compiler.actors.stages.cut import StageFunction, StagePart
from diamond.compiler.actors.stages.estimates import estimate_stages
from diamond.compiler.actors.stages.slices import SlicedFunction, SlicedTrace
from diamond.compiler.backend.compat import iter_inner_jaxprs
from diamond.compiler.parallelism.layers.block_loop import mark_block
from diamond.compiler.program.measure import trace_model
from diamond.compiler.step.offload.sections import Sections
from diamond.compiler.step.task import BlockUse, Task, trace_init
from diamond.dsl.vocabulary import Lora
from diamond.runtime.core.models.adapters import add_adapters
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from tests.compiler.actors.test_unlike_blocks import open_job, write_scheme
from tests.helpers.deep_graphs import make_model, write_deep_model
from tests.helpers.unlike_graphs import make_unlike_model

BOTTLENECKS = """
model transformer {
  layers = %d; width = 8; heads = 1; context = 4; vocabulary = 3001
  boundary = bottleneck(width = 2, every = %d, gated = true)
}
data text { batch = 2 }
train { steps = 1; remat = block }
mesh { stage = 2 }
parallelism { pipeline(microbatches = 2) over stage }
"""


def count_block_traces(function, *arguments):
    """Returns how many recomputed blocks a trace has, and how many bodies they have."""
    equations = list(jax.make_jaxpr(function)(*arguments).eqns)
    bodies = []
    for equation in equations:
        for body in iter_inner_jaxprs(equation):
            if "prevent_cse" in equation.params:
                bodies.append(body)
            else:
                equations += body.eqns
    return len(bodies), len(set(map(id, bodies)))


@pytest.mark.parametrize("is_estimate", [False, True])
def test_unlike_blocks_are_traced_once_for_each_kind(tmp_path, is_estimate):
    write_deep_model(tmp_path / "base", make_unlike_model([5, 5, 9] * 5))
    session = open_job(tmp_path, write_scheme(train="remat = block")).session
    task = session.task
    shapes, batch = trace_model(task), dict(session.step_shapes)
    function = SlicedFunction(task.loss, shapes, task, "block", is_estimate)
    part = StagePart(range(4, 15), is_first=False, is_last=True)
    x = function.trace_input(batch, 4)
    run = jax.grad(lambda x, layers, batch: function(part, layers, x, batch))
    assert count_block_traces(run, x, shapes, batch) == (11, 2)
    # Three more kinds are among the first four blocks.
    assert count_block_traces(task.loss, shapes, batch) == (15, 5)


def test_blocks_that_differ_in_a_mask_are_two_kinds(tmp_path):
    write_deep_model(tmp_path / "base", make_model(["tanh"] * 7))
    session = open_job(tmp_path, write_scheme(train="remat = block")).session
    task = session.task
    shapes = trace_model(task)
    function = StageFunction(task.loss, shapes, session.scheme, task.block_use.path)

    def run(layers, batch):
        return function(StagePart(range(7), True, True), layers, None, batch)

    assert count_block_traces(run, shapes, dict(session.step_shapes)) == (7, 2)


def test_stages_with_other_kinds_of_blocks_get_their_own_estimates(tmp_path):
    write_deep_model(tmp_path / "base", make_model(["neg", "neg", "silu", "neg"]))
    job = open_job(tmp_path, write_scheme(mesh="stage = 4"))
    estimate = partial(
        estimate_stages, job.hosted, job.session.task, job.session.step_shapes
    )
    second, third = estimate(job.parts[1:3])
    [alone] = estimate(job.parts[2:3])
    assert not alone.part.form  # One block stands for all, with a branch for each kind.
    assert third.peak_bytes == alone.peak_bytes > second.peak_bytes


@pytest.mark.parametrize(
    ("layers", "every", "kinds"),
    [
        (5, 1, [0, 1, 4]),
        pytest.param(13, 3, [0, 2, 3, 5, 12], marks=pytest.mark.slow),
    ],
)
def test_segments_share_their_traces_but_not_their_boundaries(
    tmp_path, monkeypatch, layers, every, kinds
):
    def run_marked(self, layers, batch, index, kind, original=Sections._run_marked):
        traced.append(index)
        return original(self, layers, batch, index, kind)

    traced = []
    monkeypatch.setattr(Sections, "_run_marked", run_marked)
    session = open_job(tmp_path, BOTTLENECKS % (layers, every)).session
    task, batch = session.task, session.data.batch_at(0)
    rng = np.random.default_rng(0)
    shapes = task.abstract_params()
    params = jax.tree.map(lambda x: rng.standard_normal(x.shape, "f4") / 4, shapes)
    function = StageFunction(task.loss, shapes, session.scheme, "blocks")
    part = StagePart(range(layers), is_first=True, is_last=True)
    loss = jax.jit(function, static_argnums=0)(part, params, None, batch)
    assert traced == kinds
    np.testing.assert_allclose(loss, jax.jit(task.loss)(params, batch), rtol=1e-6)


def test_slices_that_differ_in_a_number_or_an_order_are_no_kind():
    blocks = [
        lambda x, a: 2 * x - a,
        lambda x, a: 3 * x - a,
        lambda x, a: a - 2 * x,
        lambda x, a: x**2,
        lambda x, a: x**3,
    ]

    def loss(params, batch):
        x = params["a"] * batch
        for index, (name, block) in enumerate(itertools.product("ab", blocks)):
            with mark_block(index):
                x = block(x, params[name])
        return x.sum()

    params = dict.fromkeys("ab", np.ones(3, "f4"))
    task = Task(lambda _: params, loss, *[None] * 4, block_use=BlockUse(number=10))
    kinds = SlicedTrace(loss, task, params, params["a"]).kinds
    assert kinds[1:-1] == [1, 2, 3, 4, 5] * 2


def test_a_model_is_built_once_for_its_shapes_and_calls_no_stream_by_layer(monkeypatch):
    def init(key):
        calls.append(key)
        module = GraphModule(make_model(), nnx.Rngs(key))
        with monkeypatch.context() as patch:
            patch.delattr(nnx.RngStream, "__call__")
            return nnx.state(add_adapters(module, Lora(2), nnx.Rngs(key)), nnx.Param)

    calls = []
    trace_init(init).clear()
    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((2,), ("chip",))):
        assert trace_init(init)["fc"]["adapter"]["b"].shape == (10, 2)
    assert len(calls) == 1
