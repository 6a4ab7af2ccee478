"""Runs of a population: who replaces whom, what is in force, and what is left."""

import itertools
import json
import math
import shutil
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.cli.result import print_result
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.training.lineage import trace_schedule
from diamond.runtime.core.training.metrics import read_records
from diamond.runtime.core.training.saving.saved_weights import read_weights
from diamond.runtime.core.training.stack import open_engine
from diamond.runtime.failures import Failure, RunError
from diamond.runtime.inference.trained_run import read_run
from tests.test_resume import arrays

RATE = "train.optimizer.lr"
TEXT = """\
scheme tiny
model mlp { width = 8; layers = 1 }
data digits { batch = 16 }
train { optimizer = sgd(lr = 0.01); steps = 7; checkpoint = 2 }
mesh { member = 4 }
parallelism { population(every = 3, replace = 50 %) over member }
vary { train.optimizer.lr = 1e-3 .. 1.0 log }
"""


def _scheme(*overrides: str, text: str = TEXT) -> diamond.Scheme:
    return load_text(text, overrides=overrides)[0]


def _list_rounds(folder: Path) -> list[dict]:
    records = read_records(folder / "metrics.jsonl")
    return [x["population"] | {"step": x["step"]} for x in records if "population" in x]


def _read_bytes(result: diamond.TrainingResult) -> dict[str, bytes]:
    return {
        k: x.tobytes() for k, x in arrays({"checkpoint": result.checkpoint}).items()
    }


@pytest.fixture(scope="module")
def whole(tmp_path_factory) -> tuple[Path, diamond.TrainingResult]:
    folder = tmp_path_factory.mktemp("population") / "run"
    return folder, diamond.run(_scheme(), folder)


def test_the_worst_take_over_from_the_best(whole) -> None:
    rounds = _list_rounds(whole[0])
    assert [each["step"] for each in rounds] == [1, 4, 7]
    for before, after in itertools.pairwise(rounds):
        best, second, third, worst = np.argsort(after["scores"])
        sources = after["sources"]
        assert (sources[worst], sources[third]) == (best, second)
        assert (sources[best], sources[second]) == (best, second)
        for member, source in enumerate(sources):
            ratio = after["numbers"][member][RATE] / before["numbers"][source][RATE]
            if member == source:
                assert ratio == 1
            elif after["numbers"][member][RATE] not in (1e-3, 1.0):
                assert abs(math.log10(ratio)) == pytest.approx(0.3, abs=0.01)


@pytest.mark.slow
def test_offloading_changes_no_round(tmp_path) -> None:
    rounds = []
    for offload in ("none", "optimizer"):
        scheme = _scheme("train.optimizer=adam(lr = 0.01)", f"train.offload={offload}")
        diamond.run(scheme, tmp_path / offload)
        rounds.append(_list_rounds(tmp_path / offload)[-1])
    assert rounds[1].pop("scores") == pytest.approx(rounds[0].pop("scores"), rel=1e-4)
    assert rounds[1] == rounds[0]


def test_each_member_is_plain_sgd_at_the_rates_of_its_schedule(whole) -> None:
    """The last step follows a round, so a rate that came late would show."""
    folder, result = whole
    data = diamond.open_data(_scheme())
    task = make_task(_scheme(), data)
    gradient = jax.jit(jax.grad(task.loss))
    records = read_records(folder / "metrics.jsonl")
    reader = CheckpointReader(folder / "checkpoints")
    schedules = [trace_schedule(records, member, 7) for member in range(4)]
    assert sum(stages[-1]["first_step"] == 7 for stages in schedules) == 2
    assert result.schedule == tuple(schedules[result.member])
    for member, stages in enumerate(schedules):
        params = task.init(jax.random.key(0))
        for stage in stages:
            for step in range(stage["first_step"] - 1, stage["last_step"]):
                change = gradient(params, data.batch_at(step))
                params = optax.tree.add_scale(params, -stage["numbers"][RATE], change)
        saved = read_weights(reader, 7, member)["head.kernel"]
        np.testing.assert_allclose(saved, params["head"]["kernel"], atol=1e-5)


def test_the_model_of_the_run_is_its_best_member(whole, capsys) -> None:
    folder, result = whole
    held_out = diamond.open_data(_scheme()).held_out()
    logits = [result.load_model(member)(held_out["x"]) for member in range(4)]
    losses = [
        optax.softmax_cross_entropy_with_integer_labels(x, held_out["y"]).mean()
        for x in logits
    ]
    assert result.member == np.argmin(losses) != 0
    assert result.metrics["loss"] == pytest.approx(float(min(losses)), rel=1e-5)
    np.testing.assert_array_equal(
        result.load_model()(held_out["x"]), logits[result.member]
    )
    kernel = result.load_model().head.kernel[...]
    np.testing.assert_array_equal(read_run(folder).tensors["head.kernel"], kernel)
    print_result("tiny", result, {}, "json")
    printed = json.loads(capsys.readouterr().out)
    assert printed["member"] == result.member
    assert printed["schedule"] == list(result.schedule)
    print_result("tiny", result, {}, "text")
    assert f"{result.schedule[-1]['numbers'][RATE]:g}" in capsys.readouterr().out


@pytest.mark.fast_cases("6")
@pytest.mark.parametrize("step", [2, 6])
def test_a_resumed_run_ends_bit_for_bit_the_same(whole, tmp_path, step) -> None:
    """Its log has a round beyond the checkpoint, as after a kill."""
    folder, result = whole
    stopped = diamond.run(
        _scheme(f"train.steps={4 if step == 2 else 7}"), tmp_path / "run"
    )
    shutil.rmtree(stopped.checkpoint)
    assert CheckpointReader(tmp_path / "run" / "checkpoints").latest_step() == step
    again = diamond.run(_scheme(), tmp_path / "run")
    assert _read_bytes(again) == _read_bytes(result)
    assert _list_rounds(tmp_path / "run") == _list_rounds(folder)
    assert (again.member, again.schedule) == (result.member, result.schedule)


@pytest.mark.slow
def test_the_reference_engine_takes_the_same_course(whole, tmp_path) -> None:
    result = diamond.run(_scheme(), tmp_path / "run", engine="reference")
    assert (result.member, result.schedule) == (whole[1].member, whole[1].schedule)
    assert result.metrics == pytest.approx(whole[1].metrics, rel=1e-4)
    assert result.loss == pytest.approx(whole[1].loss, rel=1e-4)


@pytest.mark.fast_cases("25-mesh")
@pytest.mark.parametrize("engine", ["mesh", "reference"])
@pytest.mark.parametrize("share", [0, 25])
def test_members_that_diverge_are_the_worst(tmp_path, share, engine) -> None:
    text = TEXT.replace("1e-3 .. 1.0", "1e-12 .. 1e38")
    scheme = _scheme(f"parallelism.member.replace={share} %", text=text)
    result = diamond.run(scheme, tmp_path / "run", engine=engine)
    assert result.metrics["loss"] < 3 and result.loss < 3
    _, *rounds = _list_rounds(tmp_path / "run")
    assert len(rounds) == (2 if share else 0)
    for each in rounds[:1]:
        diverged = {i for i, score in enumerate(each["scores"]) if score is None}
        assert len(diverged) > 1 and not diverged & set(each["sources"])


@pytest.mark.fast_cases("359")
@pytest.mark.parametrize("examples", [359, 20])
def test_a_rollback_judges_anew(tmp_path, monkeypatch, examples) -> None:
    evaluate, seen = diamond.Program.evaluate_members, []

    def fail_once(program, state, data):
        seen.append((int(state.step), len(data["y"])))
        members = evaluate(program, state, data)
        is_first = seen[-1] == (6, 359) and seen.count(seen[-1]) == 1
        return [{"loss": math.nan} for _ in members] if is_first else members

    monkeypatch.setattr(diamond.Program, "evaluate_members", fail_once)
    settings = "train.checkpoint=3", "train.non_finite=roll_back"
    result = diamond.run(
        _scheme(*settings, f"parallelism.member.examples={examples}"), tmp_path / "run"
    )
    assert result.steps == 7
    # Checkpoints judge on all examples, and rounds on `examples`.
    rounds = [step for step, count in seen if count == 20]
    assert rounds == ([3, 3, 6] if examples == 20 else [])
    assert seen[-1] == (7, 359) and seen.count((6, 359)) == 2


def test_a_member_with_an_infinite_moment_is_not_the_best() -> None:
    scheme = _scheme("train.optimizer=adam(lr = 0.01)")
    session = open_session(scheme, Path())
    state = session.program.init(jax.random.key(0))
    adam, *rest = state.optimizer.inner
    adam = adam._replace(nu=jax.tree.map(lambda x: x.at[0].set(np.inf), adam.nu))
    state = state._replace(optimizer=state.optimizer._replace(inner=(adam, *rest)))
    # The weights are all equal.
    assert open_engine(session).describe_state(state) == {"member": 1}


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["mesh", "reference"])
def test_a_metric_from_python_ranks_the_members(engine, tmp_path) -> None:
    scores = []

    def spread(outputs, batch):
        # As a precision without positives, it has no value before training.
        scores.append(float(outputs.std()) if len(scores) >= 4 else np.nan)
        return scores[-1]

    scheme = _scheme(
        "parallelism.member.metric=spread", "parallelism.member.better=higher"
    )
    result = diamond.run(scheme, tmp_path, engine=engine, metrics={"spread": spread})
    assert len(set(scores[-4:])) == 4
    assert result.metrics["spread"] == max(scores[-4:])
    assert result.member == np.argmax(scores[-4:])


def test_the_run_stops_when_all_have_diverged(tmp_path) -> None:
    scheme = _scheme(text=TEXT.replace("1e-3 .. 1.0", "1e30 .. 1e38"))
    with pytest.raises(RunError, match="finite"):
        diamond.run(scheme, tmp_path / "run")


@pytest.mark.slow
def test_another_metric_ranks_and_keep_names_the_member_of_its_step(tmp_path) -> None:
    metric = "parallelism.member.metric=accuracy"
    scheme = _scheme(metric, "train.evaluate=3", "train.keep=best(better = higher)")
    result = diamond.run(scheme, tmp_path / "run")
    second = _list_rounds(tmp_path / "run")[1]
    assert result.best_step == result.schedule[-1]["last_step"] == 3
    assert result.member == np.argmax(second["scores"])
    assert result.best_metrics["accuracy"] == max(second["scores"])


@pytest.mark.fast_cases("range")
@pytest.mark.parametrize("fault", ["range", "metric", "held_out", "optimizer"])
def test_what_cannot_work_is_refused(whole, tmp_path, fault) -> None:
    other_range = _scheme(text=TEXT.replace("1e-3 ..", "1e-4 .."))
    scheme, arguments, message = {
        "range": (
            other_range,
            {"change": True},
            "vary: saved train.optimizer.lr = 0.001",
        ),
        "metric": (_scheme("parallelism.member.metric=f1"), {}, "unknown metric `f1`"),
        "held_out": (_scheme("data.held_out=0"), {}, "judges its members on held-out"),
        "optimizer": (_scheme(), {"optimizer": optax.sgd(0.1)}, "from Python"),
    }[fault]
    with pytest.raises(Failure, match=message):
        diamond.run(scheme, whole[0] if fault == "range" else tmp_path, **arguments)


@pytest.mark.slow
def test_the_example_trains(tmp_path) -> None:
    scheme = diamond.load("examples/population.diamond")
    result = diamond.run(scheme, tmp_path / "run")
    assert result.metrics["accuracy"] > 0.96 and len(result.schedule) > 1
    with pytest.warns(UserWarning, match="train it with `diamond.run`"):
        diamond.compile(scheme).certify()


@pytest.mark.slow
def test_a_model_and_a_loss_from_python(tmp_path) -> None:
    def loss(model, batch):
        logits = model(batch["x"].reshape(len(batch["x"]), -1))
        return optax.softmax_cross_entropy_with_integer_labels(
            logits, batch["y"]
        ).mean()

    model = nnx.Linear(64, 10, rngs=nnx.Rngs(0))
    result = diamond.run(_scheme(), tmp_path / "run", model=model, loss=loss)
    held_out = diamond.open_data(_scheme()).held_out()
    expected = float(loss(result.load_model(), held_out))
    assert result.metrics["loss"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_the_export_is_a_start_for_another_population(whole, tmp_path) -> None:
    folder, result = whole
    diamond.export(folder, tmp_path / "best.safetensors")
    text = TEXT.replace("1e-3 .. 1.0", "1e-12 .. 1e-11")
    scheme = _scheme('train.pretrained="best.safetensors"', text=text)
    again = diamond.run(scheme, tmp_path / "run", root=tmp_path)
    assert again.metrics == pytest.approx(result.metrics, rel=1e-5)
