"""Which attention a program gets, what is said of it, and which settings it leaves."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from unittest import mock

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.actors.island import Island
from diamond.compiler.actors.stages.cut import cut_model
from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.backend import compat
from diamond.compiler.kernels.attention import table
from diamond.compiler.kernels.choice import list_choices
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.compiler.program import build
from diamond.compiler.program.estimation import estimates
from diamond.compiler.program.kernel_choices import describe_slow_kernel, list_kernels
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.core.training import stack
from diamond.runtime.devices import keep_precision
from diamond.runtime.tools.explanation.sections import explain_session
from tests.helpers.kernels import pretend_h100, stand_in_for_cudnn

SEPARATOR = 7
ZERO = "mesh { chip = 2 }\nparallelism { zero(stage = 3) over chip }"


def make_parts(train="", rest="", tokens=128, layers=1, precision="bf16"):
    """Returns the scheme, the task and the shapes of a model of packed documents."""
    scheme, _ = load_text(f"""
        model transformer {{
          layers = {layers}; width = 32; heads = 4; kv_heads = 2; context = {tokens}
        }}
        data text {{ batch = 4 }}
        train {{ optimizer = sgd(lr = 1); precision = {precision}; {train} }}
        {rest}
    """)
    data = replace(diamond.open_data(scheme), separator=SEPARATOR)
    return scheme, make_task(scheme, data), data.example_shapes()


def choose(device, *settings, **sizes):
    scheme, task, shapes = make_parts(*settings, **sizes)
    plan = plan_scheme(scheme, task, shapes)
    choices = list_kernels(plan, task, shapes, estimates.describe_device(device))
    return [choice for choice in choices if choice.operation is table.ATTENTION]


def train_one_step(program):
    """Returns the change of all parameters, as one vector."""
    x = np.random.default_rng(0).integers(0, 30, (4, 128))
    x[1, 90:] = SEPARATOR
    state = program.init(jax.random.key(0))
    before = jax.device_get(program.params(state))
    state, _ = program.step(state, {"x": x, "y": np.roll(x, -1, 1)})
    changes = jax.tree.map(np.subtract, jax.device_get(program.params(state)), before)
    return np.concatenate([leaf.ravel() for leaf in jax.tree.leaves(changes)])


@pytest.mark.fast_cases("h100")
@pytest.mark.parametrize(
    ("device", "rest", "method", "advice"),
    [
        pytest.param("h100", "", "cudnn", "", id="h100"),
        ("v6e", "", "blockwise", "heads of 64"),
        ("a100", "", "cudnn", ""),
        ("h100", "sequence(method = all_to_all)", "cudnn", ""),
        ("h100", "sequence(method = ring)", "ring", "`method = all_to_all`"),
    ],
)
def test_the_target_decides_the_attention(device, rest, method, advice):
    rest = rest and f"mesh {{ lane = 2 }}\nparallelism {{ {rest} over lane }}"
    choices = choose(device, "", rest, tokens=2048)
    assert [choice.implementation.name for choice in choices] == [method]
    warning = describe_slow_kernel(choices)
    assert advice in warning
    assert bool(warning) == bool(advice)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("precision", "expected"),
    [
        ("bf16", "cuDNN's fused kernel\n  no figure has cuDNN's workspace"),
        ("fp32", "in blocks\n    not fused, since the fused kernel needs `precision"),
    ],
    ids=["bf16", "fp32"],
)
def test_explain_names_the_attention(precision, expected):
    scheme, _ = load_text(f"""
        model transformer {{ layers = 1; context = 2048; window = 512 }}
        data text {{ batch = 1 }}
        train {{ precision = {precision} }}
        hardware {{ device = h100 }}
    """)
    report = explain_session(open_session(scheme, Path(), engine=None))
    assert f"attention\n  2,048 tokens, a window of 512: {expected}" in report


@pytest.mark.slow
def test_a_run_on_a_gpu_warns_once_of_attention_in_blocks():
    scheme, _ = load_text(
        "model transformer { layers = 2; context = 2048 }\ndata text { batch = 1 }"
    )
    session, notes = open_session(scheme, Path(), engine="mesh"), []
    session.program.executables.platform = "gpu"
    with pretend_h100():
        stack.BACKENDS["mesh"](session, notes.append)
    [note] = notes
    assert note.message.startswith("attention is slow (2,048 tokens: in blocks), since")


@pytest.mark.filterwarnings("error:attention is slow")
def test_a_stage_on_a_gpu_warns_of_attention_in_blocks():
    rest = "mesh { site = 2 }; parallelism { pipeline(microbatches = 2) over site }"
    scheme, _ = load_text(f"""
        model transformer {{ layers = 2; width = 8; heads = 1; context = 2048 }}
        data text {{ batch = 2 }}; {rest}
    """)
    session = open_joined_session(hosted := find_hosted_pipeline(scheme), Path())
    whole = hosted, session.task, session.step_shapes
    stage = StageProgram(*whole, cut_model(*whole)[1], jax.devices()[:1])
    own = stage.island.program
    state = own.init(jax.random.key(0))
    own.executables.platform = "gpu"
    with pretend_h100(), pytest.raises(RuntimeWarning, match="`precision = bf16`"):
        stage.warm_up(state, session.data.batch_at(0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layers", "rest"), [(1, ""), (16, ZERO)], ids=["alone", "looped under zero"]
)
def test_products_are_not_computed_again(layers, rest):
    kernels, flops, sizes = {}, {}, {}
    h100 = estimates.describe_device("h100")
    for remat in ("none", "products", "block"):
        scheme, task, shapes = make_parts(f"remat = {remat}", rest, layers=layers)
        plan = plan_scheme(scheme, task, shapes)
        step = estimates.trace_step(plan, task, shapes, frozenset(), h100)
        names = Counter(x.primitive.name for x in compat.iter_equations(step.jaxpr))
        kernels[remat] = (
            names["dot_product_attention_fwd"] / names["dot_product_attention_bwd"]
        )
        plan = estimates.add_work_and_activations(
            plan, task, shapes, is_on_cpu=False, device=h100
        )
        flops[remat], sizes[remat] = plan.work.product_flops, plan.memory[-1].bytes
    assert kernels == {"none": 1, "products": 1, "block": 2}
    assert flops["none"] == flops["products"] < flops["block"]
    if layers > 1:
        assert sizes["none"] > sizes["products"] > sizes["block"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "rest"),
    [
        ("remat = products", ZERO),
        ("offload = parameters", ""),
        (
            "",
            "mesh { stage = 2 }\nparallelism { pipeline(microbatches = 2) over stage }",
        ),
    ],
    ids=["zero", "offload", "pipeline"],
)
def test_a_step_with_the_kernel_trains_the_same(train, rest):
    changes = []
    for context, method in ((contextlib.nullcontext, "whole"), (pretend_h100, "cudnn")):
        with context():
            scheme, task, shapes = make_parts(train, rest, layers=2)
            program = build.build_program(scheme, task, shapes)
            choices = list_kernels(program.plan, task, shapes, None)
            assert {choice.implementation.name for choice in choices} == {method}
            changes.append(train_one_step(program))
        jax.clear_caches()  # Built-in tasks share their traces.
    assert np.linalg.norm(changes[1] - changes[0]) < 0.03 * np.linalg.norm(changes[0])


@pytest.mark.slow
def test_a_member_in_a_process_of_its_own_gets_the_kernel():
    scheme, task, shapes = make_parts("", "mesh { site = 2 }\nreplicas over site { }")
    plan, x = plan_scheme(scheme, task, shapes), np.ones((2, 128), np.int32)
    with pretend_h100(), stand_in_for_cudnn(counts_calls=True) as calls:
        island = Island(scheme, task, plan, shapes, jax.devices())
        state = island.program.init(jax.random.key(0))
        pending = island.begin_step(state, {"x": x, "y": x}, 0)
        assert all(np.isfinite(g).all() for g in jax.tree.leaves(pending.gradients))
    assert len(calls) == 2


class Attends(nnx.Module):
    def __init__(self, rngs):
        self.layer = nnx.Linear(8, 8, rngs=rngs)

    def __call__(self, x):
        x = self.layer(x)[:, :, None]
        return jax.jit(diamond.causal_attention)(x, x, x)


def plain_loss(model, batch):
    return model(batch["x"]).mean()


def gradient_penalty(model, batch):
    return (jax.grad(lambda x: model(x).sum())(batch["x"]) ** 2).mean()


def test_a_loss_that_takes_derivatives_gets_no_kernel():
    scheme = diamond.Scheme("a", train=diamond.Train(precision="bf16"))
    shapes = {"x": jax.ShapeDtypeStruct((2, 128, 8), np.float32)}
    h100 = estimates.describe_device("h100")
    # The second task must not reuse the first one's trace of the jitted attention.
    for loss, method in ((plain_loss, "cudnn"), (gradient_penalty, "whole")):
        task = UserParts(Attends, loss).make_task(scheme, None, shapes, None)
        plan = plan_scheme(scheme, task, shapes)
        [choice] = list_kernels(plan, task, shapes, h100)
        assert choice.implementation.name == method
    assert "takes a derivative" in choice.reason


@pytest.mark.slow
def test_hosts_agree_on_the_kernels_of_overlapped_steps_too():
    rest = "mesh { site = 2 }\nreplicas over site { consistency = pipelined }"
    with (
        mock.patch.object(build, "needs_agreement", lambda mesh: True),
        mock.patch.object(build, "agree_on_kernels") as agree,
    ):
        program = build.build_program(*make_parts("", rest), overlap=True)
    [choice], mesh = agree.call_args.args
    assert (choice.case.num_tokens, mesh) == (128, program.mesh)


def join_and_trace(port: int, rank: int) -> None:
    """Is one of two hosts, of which the second fails the trial."""
    jax.distributed.initialize(f"127.0.0.1:{port}", 2, rank)
    with (
        pretend_h100(),
        mock.patch.object(build, "needs_agreement", lambda mesh: True),
        mock.patch(
            "diamond.compiler.kernels.choice.try_kernel",
            lambda *_: "it is broken" * rank,
        ),
        # The CPU that stands in for the H100 has no compute capability to ask for.
        mock.patch.object(table, "find_capability", lambda kind: 9),
    ):
        scheme, task, shapes = make_parts("", ZERO)
        program = build.build_program(scheme, task, shapes)
        traced = program.executables.trace_step(frozenset())
    [choice] = list_choices(traced.jaxpr)
    print(json.dumps([choice.implementation.name, choice.reason]))


@pytest.mark.slow
def test_no_host_takes_a_kernel_that_fails_on_one():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    hosts = [
        subprocess.Popen(
            [sys.executable, __file__, str(port), str(rank)],
            env=os.environ | {"XLA_FLAGS": "", "PYTHONPATH": str(Path.cwd())},
            stdout=subprocess.PIPE,
            text=True,
        )
        for rank in range(2)
    ]
    try:
        outputs = [host.communicate(timeout=600)[0] for host in hosts]
    finally:
        for host in hosts:
            host.kill()
    assert [json.loads(text.splitlines()[-1]) for text in outputs] == [
        ["whole", "process 1 cannot use the fused kernel, and says why"],
        ["whole", "it is broken"],
    ]


@pytest.fixture
def accelerator(monkeypatch):
    """Makes the CPU count as a device that rounds the operands of fp32 products."""
    needs = compat.needs_fp32_products
    for module in (compat, compat.precision):
        monkeypatch.setattr(module, "needs_fp32_products", lambda _, p: needs("gpu", p))


def test_the_precision_of_products_stays_within_a_program(accelerator):
    for precision, expected in (("fp32", "HIGHEST"), ("bf16", "DEFAULT")):
        train = diamond.Train(precision=precision)
        model = diamond.Mlp(width=4, layers=1)
        program = diamond.compile(diamond.Scheme("a", model, diamond.Digits(), train))
        text = program.executables.trace_step(frozenset()).lower().as_text()
        count = text.count(f"precision = [{expected}, {expected}]")
        assert count == text.count("stablehlo.dot_general") > 0
        assert jax.config.jax_default_matmul_precision is None


def test_a_temporary_setting_of_the_user_stays_temporary():
    before = dict(jax.config.values)
    with jax.default_matmul_precision("tensorfloat32"), keep_precision():
        pass
    after = dict(jax.config.values)
    jax.config.update("jax_default_matmul_precision", None)
    assert after == before


@pytest.mark.slow
def test_a_run_and_its_predictions_leave_the_settings_of_jax(accelerator, tmp_path):
    before = dict(jax.config.values)
    train = diamond.Train(steps=1, precision="fp64")
    scheme = diamond.Scheme("a", diamond.Mlp(width=4), diamond.Digits(), train)
    result, x = diamond.run(scheme, tmp_path / "run"), np.zeros((2, 8, 8, 1))
    diamond.predict(tmp_path / "run", x)
    assert dict(jax.config.values) == before

    # The run's program goes on computing in fp64.
    program, batch = result.program, diamond.open_data(scheme).batch_at(0)
    state, metrics = program.step(program.init(jax.random.key(0)), batch)
    arrays = jax.tree.leaves((metrics["loss"], program.params(state)))
    assert {array.dtype.name for array in arrays} == {"float64"}
    assert np.isfinite(program.evaluate(state, batch)["loss"])
    assert dict(jax.config.values) == before
    assert result.load_model()(x).dtype == np.float64


if __name__ == "__main__":
    join_and_trace(*map(int, sys.argv[1:]))
