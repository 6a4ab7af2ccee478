"""`diamond.sweep`: its trials are the runs of `diamond.run`, with the same parts."""

import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.registry import find_term

TRAIN = "train { optimizer = sgd(lr = 0.1); steps = 10; precision = fp64 }\n"
TEXT = TRAIN + "vary { train.optimizer.lr = 0.01 .. 0.3 log }"


def loss(model, batch):
    return ((model(batch["a"]) - batch["b"]) ** 2).mean()


@pytest.mark.slow
def test_own_parts_are_searched_and_the_search_goes_on(tmp_path):
    a = np.random.default_rng(0).normal(size=(200, 3))
    parts = {
        "model": nnx.Linear(3, 1, rngs=nnx.Rngs(0)),
        "loss": loss,
        "data": diamond.dataset({"a": a, "b": a[:, :1]}, batch=16, held_out=0.2),
        "metrics": {"gap": lambda outputs, batch: abs(outputs - batch["b"]).max()},
    }
    options = {"metric": diamond.Best(metric="gap", better="lower"), **parts}
    first = diamond.sweep(load_text(TEXT)[0], tmp_path, trials=2, **options)
    trials, best = diamond.sweep(load_text(TEXT)[0], tmp_path, trials=3, **options)
    assert len(trials) == 3 and all(trial in trials for trial in first.trials)
    assert best.metrics["gap"] == trials[0].value < trials[1].value

    scheme, _ = load_text(TEXT, overrides=trials[0].overrides)
    run = diamond.run(scheme, tmp_path / "run", **parts)
    assert best.metrics == pytest.approx(run.metrics, abs=1e-10)
    assert abs(best.load_model()(a) - run.load_model()(a)).max() < 1e-10


@pytest.mark.parametrize(
    ("text", "words"),
    [(TEXT, "how long"), ("vary { train.loss = [cross_entropy] }", "@diamond.loss")],
)
def test_an_endless_or_idle_search_is_refused(text, words, tmp_path):
    with pytest.raises(ValueError, match=words):
        diamond.sweep(load_text(text)[0], tmp_path, loss=loss)


def test_compile_refuses_sums_without_adding_a_word():
    with pytest.raises(ValueError, match="pass over the data"):
        diamond.compile(diamond.Scheme("a"), diamond.sums(max, max, init={"a": 0}))
    assert find_term("sums", "model") is None


def test_own_sums_are_searched(tmp_path):
    (tmp_path / "a.csv").write_text(
        "x,y\n" + "".join(f"{i},{i}.5\n" for i in range(50))
    )
    mean = diamond.sums(
        lambda params, rows: {"y": rows.y.sum(), "n": float(len(rows.y))},
        lambda params, totals: {
            "mean": (params["mean"] + totals["y"] / totals["n"]) / 2
        },
        init={"mean": np.zeros(())},
        measure=lambda params, batch: {"loss": abs(batch["y"] - params["mean"]).mean()},
    )
    data = diamond.Table("a.csv", "y", held_out=0.4)
    scheme = diamond.Scheme(
        "a", data=data, vary=(diamond.Choice("train.steps", ("1", "4")),)
    )
    trials, best = diamond.sweep(scheme, tmp_path / "out", tmp_path, model=mean)
    assert [trial.step for trial in trials] == [4, 1]
    assert best.metrics["loss"] == trials[0].value


@pytest.mark.parametrize("function", ["run", "sweep"])
def test_a_file_name_is_no_scheme(function, tmp_path):
    with pytest.raises(TypeError, match=r"diamond\.load"):
        getattr(diamond, function)("a.diamond", tmp_path)
