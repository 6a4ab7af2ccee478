"""`@diamond.optimizer`: a word like optax's, with the checks of an optax object."""

import json
import runpy
from pathlib import Path

import jax
import optax
import pytest

import diamond
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.runtime.tools.sweeps import search
from tests.helpers.launching import launch
from tests.helpers.studies import Consortium, write_scheme

PLUGIN = """\
from typing import Literal
import diamond, optax

@diamond.optimizer
def mine(lr, decay: float = 0.9, kind: Literal["plain", "lamb"] = "plain", mask=None):
    if mask:
        return optax.chain(optax.masked(optax.set_to_zero(), mask), optax.sgd(lr))
    return optax.adam(lr, b1=decay) if kind == "plain" else optax.lamb(lr)

@diamond.optimizer
def injected(learning_rate=0.1):
    return optax.inject_hyperparams(optax.adam)(learning_rate)

@diamond.optimizer
def branching(lr):
    return optax.adam(lr if lr > 0 else 1.0)
"""
MLP = "model mlp { width = 8; layers = 1 }\ndata digits { batch = 16 }\n"
LM = """model transformer { layers = 2; width = 8; heads = 2; context = 8 }
data text { files = "own.py"; batch = 4 }\n"""
ZERO = "mesh { a = 2 }\nparallelism { zero over a }"
PIPELINE = "mesh { a = 2 }\nparallelism { pipeline(microbatches = 2) over a }"
POPULATION = """mesh { a = 2 }\nparallelism { population(every = 4) over a }
vary { train.optimizer.lr = 0.001 .. 0.1 log }"""
BY_RATE = """mesh { a = 2 }
replicas over a { consistency = local(every = 1, adaptive = by_rate(longer = [2])) }"""


@pytest.fixture(autouse=True)
def plugin(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("own.py").write_text(PLUGIN)
    runpy.run_path("own.py")


def write(optimizer, rest="", start=MLP):
    train = f"train {{ optimizer = {optimizer}; steps = 8; precision = fp64 }}"
    Path("a.diamond").write_text(text := f"{start}{train}\n{rest}\n")
    return load_text(text)[0]


@pytest.fixture
def report(call):
    def report(command, *options):
        code, out, err = call(command, "a.diamond", *options, "--format=json")
        assert code == 0, err
        return json.loads(out)

    return report


@pytest.mark.parametrize(
    ("optimizer", "words"),
    [
        ("mine", "missing the required argument `lr`"),
        ("mine(lr = 1, decai = 1)", "no argument `decai`"),
        ("mine(lr = 1, decay = true)", "`decay` of `mine`"),
        ("mine(lr = 1, kind = lion)", "`kind` of `mine`"),
    ],
)
def test_arguments_are_checked(optimizer, words):
    scheme = write("mine(learning_rate = cosine(peak = 1), decay = 7, kind = lamb)")
    assert load_text(emit_scheme(scheme))[0] == scheme
    with pytest.raises(diamond.SchemeError, match=words):
        write(optimizer)


def test_what_cannot_be_a_word_is_refused():
    def paired(lr, betas: tuple[float, ...]): ...

    for function, words in [(optax.adam, "built-in"), (paired, "needs a default")]:
        with pytest.raises(ValueError, match=words):
            diamond.optimizer(function)


@pytest.mark.fast_cases("mine(lr = 1, kind = lamb)")
@pytest.mark.parametrize(
    "optimizer",
    [
        "mine(lr = 1, kind = lamb)",
        'mine(lr = 1, mask = "nothing")',
        'mine(lr = 1, mask = "blocks/0/*")',
        "injected",
        "branching(lr = 1)",
    ],
)
def test_tracing_tells_what_it_does_not_suit(optimizer, call):
    cases = {
        "lamb": (PIPELINE, LM, "not elementwise"),
        "nothing": ("", MLP, "matches no parameter"),
        "blocks": (PIPELINE, LM, "one update rule to all blocks"),
        "": (POPULATION, MLP, "cannot change during a run"),
    }
    rest, start, words = next(x for key, x in cases.items() if key in optimizer)
    write(optimizer, rest, start)
    code, _, err = call("explain", "a.diamond")
    assert code == 1 and words in err, err


@pytest.mark.slow
def test_frozen_parameters_are_found_and_a_new_definition_counts():
    scheme = write('mine(lr = 1, mask = "head/*")')
    tensors = search.open_session(scheme, Path()).plan.tensors
    assert [t.needs_gradient for t in tensors] == [
        "head" not in t.path for t in tensors
    ]

    @diamond.optimizer
    def mine(lr, mask): ...

    with pytest.raises(ValueError, match="optax transformation"):
        diamond.compile(scheme)


@pytest.mark.slow
@pytest.mark.parametrize("rest", [ZERO, PIPELINE, BY_RATE, POPULATION], ids=range(4))
def test_it_trains_as_the_reference_trains_its_twin(rest):
    start = LM if rest == PIPELINE else MLP
    rate = "0.01" if rest == POPULATION else "cosine(peak = 0.01)"
    own = write(f"mine(lr = {rate}, decay = 0.5)", rest, start)
    twin = write(f"adam(lr = {rate}, b1 = 0.5)", rest, start)
    expected = diamond.run(twin, "twin", engine="reference").metrics
    assert diamond.run(own, "own").metrics == pytest.approx(expected, abs=1e-10)
    search.open_session(own, Path()).certify()


@pytest.mark.slow
def test_a_sweep_shares_a_program_only_if_the_rate_takes_effect(report, monkeypatch):
    opened, values, open_session = [], [], search.open_session

    def record(scheme, *arguments, **options):
        opened.append(scheme.train.optimizer.name)
        return open_session(scheme, *arguments, **options)

    monkeypatch.setattr(search, "open_session", record)
    for name in ("adam", "mine", "injected"):
        write(f"{name}(lr = 0.1)", "vary { train.optimizer.lr = [0.1, 0.01] }")
        values.append([trial["value"] for trial in report("sweep")[0]["trials"]])
        assert values[-1] == pytest.approx(values[0], abs=1e-10)
    assert opened == ["adam", "mine", "injected", "injected"]


@pytest.mark.slow
def test_it_resumes_and_serves_the_other_commands(report, call):
    rest = "mesh { a = 2 }\nreplicas over a { }\n"
    write(
        "mine(lr = 0.01)", rest + "hardware { device = a100; link a = 1 Gbit/s, 1 ms }"
    )
    loss = pytest.approx(report("run", "--out=whole")["metrics"]["loss"], abs=1e-10)
    report("run", "--set=train.steps=4")
    assert "decay" in call("run", "a.diamond", "--set=train.optimizer.decay=0.1")[2]
    assert report("run")["metrics"]["loss"] == loss
    [row] = report("compare", "--to=loss=0", "--seeds=1")["schemes"]
    assert row["trials"][0]["curve"][-1] == [8, loss]
    report("plan", "--set=replicas.a.compression=auto")
    assert call("export", "whole", "--to=a.safetensors")[0] == 0
    assert len(diamond.predict("whole", jax.numpy.zeros((3, 8, 8, 1))))
    options = "--engine=actors", "--plugin=own.py", "--format=json"
    out, err = launch("a.diamond", "actors", *options).communicate(timeout=600)
    assert out and json.loads(out)["metrics"]["loss"] == loss, err


@pytest.mark.slow
def test_sites_train_with_it(tmp_path, monkeypatch):
    text = write_scheme("consistency = local(every = 4)", train="precision = fp64")
    result = Consortium(tmp_path, text.replace("adam", "mine"), monkeypatch).train()
    twin = diamond.run(load_text(text)[0], "twin", "all", "reference")
    assert result.metrics["loss"] == pytest.approx(twin.metrics["loss"], abs=1e-10)
