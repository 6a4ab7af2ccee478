"""Shortcuts: which ones a trial takes, and that they change only its rounding."""

import json
from pathlib import Path

import jax
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.compiler.backend.compat import (
    get_compiler_options,
    limit_optimization,
    make_mesh,
)
from diamond.compiler.kernels.cpu import fused_update
from diamond.compiler.program.step_loop import StepLoop
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.data import DataError
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.core.training.engine import iter_steps
from diamond.runtime.core.training.metrics import read_records
from diamond.runtime.core.training.shortcuts import take_shortcuts
from diamond.runtime.core.training.stack import open_engine
from diamond.runtime.core.training.trial import run_trial
from diamond.runtime.failures import SetupError
from diamond.runtime.tools.comparison.curves import Spacing, ToTarget

TINY = """
    model mlp { width = 8; layers = 1 }
    data digits { batch = 12 }
    train { optimizer = sgd(lr = 0.1, momentum = 0.5); steps = 23 }
    mesh { host = 3 }
    replicas over host { }
    hardware { device = a100; link host = 1 Gbit/s, 1 ms }
"""


def load(*overrides, more=""):
    return diamond.loads(TINY + more, overrides)


def choose(*overrides, num_trials=3, num_devices=None):
    session = open_session(load(*overrides), Path(), num_devices=num_devices)
    return take_shortcuts(session, num_trials, num_devices)


@pytest.fixture
def calls(monkeypatch):
    """The number of steps in each call of a loop."""
    counts, run = [], StepLoop.run

    def count(self, state, batches):
        counts.append(len(batches))
        return run(self, state, batches)

    monkeypatch.setattr(StepLoop, "run", count)
    return counts


@pytest.mark.parametrize(
    ("overrides", "options", "expected"),
    [
        ([], {}, (1, True, 0)),
        ([], {"num_trials": 5000}, (1, True, 1)),
        (["train.steps=1000000"], {}, (1, True, None)),
        (["train.precision=fp64"], {}, (1, True, None)),
        (
            ["model.width=1000", "model.layers=2", "data.batch=600"],
            {},
            (None, False, 1),
        ),
        ([], {"num_devices": 3}, (None, False, None)),
        (["mesh.host=4"], {"num_devices": 2}, (2, False, 0)),
        (["mesh.host=4", "replicas.host.redundancy=coded"], {}, (1, False, 0)),
    ],
)
def test_the_shortcuts_follow_from_counts(overrides, options, expected):
    session = choose(*overrides, **options)
    loops, level = session.shortcuts.loops_steps, session.shortcuts.optimization_level
    assert (session.folded_onto, loops, level) == expected


def test_optimization_is_limited_only_within_the_block():
    with limit_optimization(0):
        assert get_compiler_options()["xla_backend_optimization_level"] == 0
    assert "xla_backend_optimization_level" not in get_compiler_options()


@pytest.mark.fast_cases("schedule")
@pytest.mark.parametrize(
    "overrides",
    [
        pytest.param(
            [
                "replicas.host.consistency=synchronous for 5, then "
                "local(every = 3, outer = nesterov(lr = 0.7))",
                "train.average=ema(decay = 0.9)",
            ],
            id="schedule",
        ),
        pytest.param(["replicas.host=sgp", "train.adapt=lora(rank = 2)"], id="gossip"),
        pytest.param(["replicas.host.compression=qsgd"], id="noise"),
    ],
)
def test_shortcuts_leave_a_curve_as_it_is(overrides, calls):
    scheme = load("train.precision=fp64", *overrides)
    until = ToTarget(spacing=Spacing(7, 7, 7, 7, is_relative=False))
    plain = run_trial(lambda: open_session(scheme, Path()), until)
    assert not calls
    quick = run_trial(lambda: take_shortcuts(open_session(scheme, Path()), 1), until)
    assert [step for step, _ in quick.points] == [7, 14, 21, 23]
    np.testing.assert_allclose(quick.points, plain.points, rtol=1e-10)
    assert calls[-3:] == [7, 7, 2]


class Centering(nnx.Module):
    def __init__(self, rngs):
        self.out = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, x):
        return self.out((x - x.mean(axis=0)).reshape(len(x), -1))


def test_a_users_model_is_evaluated_in_the_batches_of_a_run():
    def evaluate(session):
        engine = open_engine(session)
        state = engine.init(jax.random.key(0))
        return engine.evaluate(state, session.data.held_out()).overall

    plain = open_session(load(), Path(), user_parts=UserParts(Centering))
    assert evaluate(take_shortcuts(plain, 1)) == pytest.approx(evaluate(plain))
    assert choose().shortcuts.evaluated_batches > 1


def test_no_update_is_fused_while_optimization_is_limited(monkeypatch):
    monkeypatch.setattr(fused_update, "is_tuned_for_avx512", lambda: True)
    weight = np.zeros(fused_update.MIN_SIZE)
    with fused_update.fuse_updates(make_mesh((1,), ("one",), jax.devices()[:1])):
        assert fused_update.should_fuse(weight)
        with limit_optimization(1):
            assert not fused_update.should_fuse(weight)


def test_the_steps_before_an_unreadable_batch_are_taken():
    session = choose()

    class Broken:
        def batch_at(self, step):
            if step == 5:
                raise DataError("unreadable")
            return session.data.batch_at(step)

    engine = open_engine(session)
    state = engine.init(jax.random.key(0))
    steps = iter_steps(engine, Broken(), state, 20, find_due=lambda step: 20)
    assert int(next(steps).state.step) == 5
    with pytest.raises(DataError, match="unreadable"):
        next(steps)


@pytest.mark.fast_cases("none")
@pytest.mark.parametrize("codec", ["none", "ternary"])
def test_rows_that_differ_in_numbers_share_programs_and_keep_their_curves(
    codec, monkeypatch
):
    built, build = [], StepLoop.__init__
    monkeypatch.setattr(StepLoop, "__init__", lambda *a: built.append(1) or build(*a))

    def compare(*optimizers):
        settings = f"replicas.host.compression={codec}", "train.precision=fp64"
        schemes = [load(*settings, f"train.optimizer={x}") for x in optimizers]
        rows = diamond.compare(schemes, seeds=2, progress=False).rows
        return [[trial["curve"] for trial in row["trials"]] for row in rows]

    last = "sgd(lr = cosine(peak = 0.3), momentum = 0.7)"
    first, shared = compare("sgd(lr = cosine(peak = 0.1), momentum = 0.5)", last)
    # A codec's noise is compiled in, and so each seed has a program.
    assert len(built) == (1 if codec == "none" else 2)
    np.testing.assert_allclose(shared, compare(last)[0], rtol=1e-10)
    assert not np.allclose(shared, first)


def test_devices_must_divide_the_largest_mesh():
    with pytest.raises(
        SetupError, match="largest mesh has 6 devices: use 1, 2, 3 or 6"
    ):
        diamond.compare(load(), {"mesh.host": [4, 6]}, devices=4, progress=False)


def test_only_a_whole_number_counts_devices(tmp_path):
    message = "`devices` must be a whole number, such as 1, not (list|float)"
    for call in (
        lambda: diamond.run(load(), tmp_path, devices=jax.devices()[:1]),
        lambda: diamond.compare(load(), devices=jax.devices()[:1]),
        lambda: sweep(tmp_path, devices=1.0),
        lambda: diamond.compile(load(), devices=3 / 3),
    ):
        with pytest.raises(TypeError, match=message):
            call()
    assert diamond.compile(load(), devices=np.int64(1)).mesh.size == 1


def sweep(out, **options):
    scheme = load(
        "train.precision=fp64",
        "train.evaluate=7",
        "train.checkpoint=9",
        more="vary { train.optimizer.lr = [0.2, 0.3] }",
    )
    return diamond.sweep(scheme, out, progress=False, **options)


def test_a_sweep_logs_the_same_with_and_without_shortcuts(tmp_path, calls):
    def read_log(name, **options):
        sweep(tmp_path / name, trials=1, **options)
        [path] = (tmp_path / name).glob("*/trial-1/metrics.jsonl")
        return [
            {key: x for key, x in record.items() if "second" not in key}
            for record in read_records(path)
        ]

    plain = read_log("plain", devices=3)
    assert not calls
    quick = read_log("quick")
    # The calls end after the first step, and where the run evaluates, saves or logs.
    assert list(np.cumsum(calls)) == [1, 7, 9, 10, 14, 18, 20, 21, 23]
    assert jax.tree.structure(quick) == jax.tree.structure(plain)
    assert jax.tree.leaves(quick) == pytest.approx(jax.tree.leaves(plain), rel=1e-6)


def test_a_sweep_of_an_earlier_release_goes_on_without_shortcuts(tmp_path, calls):
    sweep(tmp_path, trials=1, devices=3)
    [journal] = tmp_path.glob("*/journal.jsonl")
    _, *lines = journal.read_text().splitlines()
    kept = [line for line in lines if json.loads(line)[0] != "shortcuts"]
    journal.write_text("\n".join(['{"format": 3}', *kept, ""]))
    result = sweep(tmp_path, trials=2)
    assert (len(result.trials), result.best.program.mesh.size, calls) == (2, 3, [])
