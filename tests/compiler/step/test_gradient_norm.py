"""The gradient's norm in the log, and the skipping of its spikes."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.plan.plan import list_step_variants
from diamond.compiler.program.build import build_program
from diamond.compiler.step.spikes import WINDOW, detect_spike
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    Local,
    Lora,
    ParameterServer,
    Pipeline,
    Pipelined,
    Sequence,
    Tensor,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.training.metrics import read_records
from tests.helpers.shards import MODEL, Tokens, cut_scheme, tokens_at

LOOSE = ("site", 2, {"consistency": Local(2, state="average")})
ZERO, TENSOR = ("host", 2, Zero(3)), ("chip", 2, Tensor())
DEEP = {"model": type(MODEL)(layers=2, width=16, heads=4, context=MODEL.context)}
SCHEMES = {
    "zero": ([ZERO], {}),
    "loose, zero and tensor": ([LOOSE, ("host", 2, Zero(1)), TENSOR], {"clip": 0.5}),
    "pipeline": ([("stage", 2, Pipeline(microbatches=2)), TENSOR], DEEP),
    "sequence": ([("lane", 2, Sequence("ring"))], {}),
    "server": ([("host", 2, {"centralization": ParameterServer()}), TENSOR], {}),
    "lora": ([ZERO], {"adapt": Lora(2)}),
    "offloaded optimizer": ([LOOSE, ZERO], {"offload": "optimizer"}),
    "offloaded parameters": ([LOOSE], {"offload": "parameters", **DEEP}),
    "overlap": ([("site", 2, {"consistency": Pipelined()}), TENSOR], {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("skip_spikes", [None, 6.0])
@pytest.mark.parametrize("name", SCHEMES)
def test_norms_and_skips_equal_the_reference(name, skip_spikes):
    axes, train = SCHEMES[name]
    scheme = cut_scheme(*axes, skip_spikes=skip_spikes, **train)
    with jax.enable_x64(True):
        task, shapes = make_task(scheme, Tokens()), Tokens().example_shapes()
        task = task._replace(measures_norm=True)
        program = build_program(scheme, task, shapes, overlap=name == "overlap")
        engine = ReferenceEngine(scheme, task)
        state, truth = program.init(jax.random.key(0)), engine.init(jax.random.key(0))
        skips = []
        for step in range(4):
            # Step 2 follows a history of tiny norms, and step 3 one of huge norms.
            if skip_spikes and step >= 2:
                norm, old = (1e-6, 1e6)[step - 2], state.rules["spikes"]
                new = jax.device_put(np.full(old.shape, norm), old.sharding)
                state = state._replace(rules=state.rules | {"spikes": new})
                truth = truth._replace(
                    norms=(np.full(WINDOW, norm),) * len(truth.norms)
                )
            state, mine = program.step(state, tokens_at(step))
            truth, theirs = engine.step(truth, tokens_at(step), with_norm=True)
            for key, values in theirs.items():
                np.testing.assert_allclose(np.mean(mine[key]), values.mean(), 1e-9)
            skips.append(np.mean(mine.get("skipped_steps", 0)))
        assert np.mean(mine["squared_grad_norm"]) > 0
        assert skips == [0, 0, bool(skip_spikes), 0]
        jax.tree.map(
            lambda x, y: np.testing.assert_allclose(x, y, atol=1e-9),
            program.member_params(state, 0),
            engine.member_params(truth, 0),
        )
        assert program.certify()


def count_skips(norms):
    """Returns the steps that are spikes in a series of norms."""

    def step(history, norm):
        return detect_spike(norm, history, 6.0)[::-1]

    is_spike = jax.lax.scan(step, jnp.zeros(WINDOW), jnp.float32(norms))[1]
    return np.flatnonzero(is_spike).tolist()


def test_a_spike_hides_no_other_and_a_lasting_rise_is_accepted():
    norms = np.random.default_rng(0).normal(1, 0.05, 1000)
    # The first is too early to judge, and has left the window by step 200.
    norms[[10, 200, 205, 300, 310]] = 50, 1e9, 3, np.inf, np.nan
    assert count_skips(norms) == [200, 205]
    norms[500:] *= 10
    skips = count_skips(norms)[2:]
    assert skips[0] == 500 and skips[-1] < 540


SCHEME = """
    mesh { host = 2 }
    replicas over host { }
    train { optimizer = sgd(lr = warmup_linear(peak = 1e-3, warmup = 100)); steps = %d }
"""


class Shift(nnx.Module):
    def __init__(self, rngs):
        self.offset = nnx.Param(jnp.zeros(2))


def run(out, steps, *overrides, **options):
    """Trains with gradients of norm 5, but one replica makes it 5,000 in step 75."""

    def batch_at(step):
        return {
            "x": np.float32([[1], [1999 if step == 74 else 1]]) * np.float32([3, 4])
        }

    def loss(model, batch):
        return (batch["x"] @ model.offset[...]).mean()

    scheme, _ = load_text(SCHEME % steps, overrides=overrides)
    data = diamond.dataset(batch_at)
    diamond.run(scheme, out, model=Shift, loss=loss, data=data, **options)
    records = read_records(out / "metrics.jsonl")
    return {record["step"]: record for record in records if "loss" in record}


@pytest.mark.filterwarnings("ignore:D053")
def test_the_log_has_the_norm_before_clipping_and_the_rate(tmp_path):
    records = run(tmp_path, 80, "train.clip=1")
    assert records[10]["grad_norm"] == pytest.approx(5)
    assert records[80]["grad_norm"] == pytest.approx(((9 * 25 + 5000**2) / 10) ** 0.5)
    assert records[10]["learning_rate"] == pytest.approx(9e-5)
    assert "skipped_steps" not in records[80]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D053")
def test_a_run_that_gains_the_setting_and_resumes_skips_the_spike(tmp_path):
    run(tmp_path, 5)
    run(tmp_path, 72, "train.skip_spikes=6", change=True)
    records = run(tmp_path, 90, "train.skip_spikes=6")
    assert [records[step]["skipped_steps"] for step in (70, 80, 90)] == [0, 1, 0]
    # Each step lowers the loss by 25 times its rate, which the skip has not delayed.
    losses = [-25e-5 * (sum(range(step)) - 74) for step in range(80, 90)]
    assert records[90]["loss"] == pytest.approx(np.mean(losses), rel=1e-4)


@pytest.mark.parametrize(
    "rest",
    [
        "mesh { a = 2 }; replicas over a { compression = onebit(start = 5) }; train {",
        "mesh { a = 2 }; replicas over a { compression = topk }; train {",
        "train { privacy = private(epsilon = 1, delta = 1e-5);",
    ],
)
def test_skipping_is_refused_without_a_meaningful_norm(rest):
    with pytest.raises(diamond.SchemeError, match="`skip_spikes`"):
        load_text(rest + " skip_spikes = 6 }")


def test_only_a_run_pays_for_the_norm(tmp_path):
    scheme, _ = load_text("train { optimizer = sgd(lr = 0.1); steps = 1 }")
    batch = {"x": np.ones((2, 2), np.float32)}
    parts = {"model": Shift, "loss": lambda m, b: (b["x"] @ m.offset[...]).mean()}
    program = diamond.compile(scheme, batch=batch, **parts)
    (due,) = list_step_variants(program.plan)
    (step,) = program.executables.compile_step_parts(due)
    assert list(step.out_info[1]) == ["loss"]
    # The program of a run measures the norm, but hands its caller the same metrics.
    result = diamond.run(
        scheme, tmp_path, data=diamond.dataset(lambda _: batch), **parts
    )
    state = result.program.init(jax.random.key(0))
    assert list(result.program.step(state, batch)[1]) == ["loss"]
