"""The table of what runs where is complete, and each of its cells is true."""

import contextlib
import json
import math
import re
import shutil
import sys
import threading
from dataclasses import fields
from pathlib import Path

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.support import RUNNERS, SUPPORT, Need, get_cell, list_needs
from diamond.dsl.vocabulary import FAMILIES, Local, Replicas, Scheme, Train
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.cli.plugin import import_plugins
from tests.helpers.deep_graphs import make_model, write_deep_model
from tests.helpers.schemes import write_corpus
from tests.helpers.studies import Consortium, _locked, write_table

FILE = Path("a.diamond")
TABLE = 'files = "site0.csv"; inputs = [age, dose]; categories = [ward]; target = sick'
SPLIT = TABLE.replace("site0", "site{site}") + "; partition = files"
SITES = "mesh { site = 2 }\nreplicas over site { compression = none; %s }"
OVER = "mesh { site = 2 }\nparallelism { %s over site }"
WEB = 'files = "corpus/web.jsonl"'
MIXTURE = """sources = [
  source(name = web, files = "corpus/web.jsonl", weight = 3),
  source(name = code, files = "corpus/code.jsonl")
]"""
RATE = "train.optimizer.lr.peak"


def write_scheme(
    layout=SITES % "", model="mlp { width = 4; layers = 1 }", data=TABLE, train=""
):
    return f"""
        model {model}
        data table {{ {data}; batch = 8 }}
        train {{ optimizer = adam(lr = cosine(peak = 0.01)); steps = 2; {train} }}
        hardware {{ device = a100; link site = 1 Gbit/s, 1 ms }}
        {layout}
    """


def write_period(rule):
    return write_scheme(
        SITES % f"consistency = local(every = 1, adaptive = {rule})", data=SPLIT
    )


def write_transformer(model="", data=WEB, **others):
    model = f"transformer {{ layers = 2; width = 8; heads = 2; context = 4; {model} }}"
    data += '; tokenizer = "corpus/tokenizer.json"; separator = "end"'
    return write_scheme(model=model, data=data, **others).replace("table {", "text {")


def write_classifier(model):
    return write_scheme(model=model).replace(f"table {{ {TABLE};", "digits {")


# A scheme with each need and no other. A new row of the table fails without one.
SCHEMES = {
    Need.SUMS: f"""
        model logistic {{ l2 = 1 }}
        data table {{ {SPLIT} }}
        train {{ steps = 2 }}
        mesh {{ site = 2 }}
        replicas over site {{ }}
    """,
    Need.POPULATION: write_scheme(
        OVER % "population(every = 1)" + f"\nvary {{ {RATE} = 0.01 .. 0.1 }}"
    ),
    Need.ENSEMBLE: write_scheme(OVER % "ensemble"),
    Need.OFFLOAD: write_scheme(data=SPLIT, train="offload = optimizer"),
    Need.STREAMED: write_transformer(train="offload = parameters"),
    Need.BY_RATE: write_period("by_rate(longer = [2])"),
    Need.BY_LOSS: write_period("by_loss(longer = [2])"),
    Need.POLICY: write_scheme(SITES % "" + "\npolicy { every = 1 }", data=SPLIT),
    Need.KEY: write_scheme(
        SITES.replace("site = 2", "site = 2; party = 2") % ""
        + "\nparallelism { features over party }",
        data='files = "party{party}.csv"; key = name; target = sick',
    ),
    Need.SERVER: write_scheme(SITES % "centralization = parameter_server"),
    Need.NON_FINITE: write_scheme(
        data=SPLIT, train="non_finite = skip; checkpoint = 2"
    ),
    Need.SPIKES: write_scheme(data=SPLIT, train="skip_spikes = 6"),
    Need.ARCHIVE: write_scheme(data=SPLIT, train="checkpoint = 1; archive = 2"),
    Need.PRIVACY: write_scheme(data=SPLIT, train="privacy = private(epsilon = 1)"),
    Need.MASKS: write_scheme(
        SITES % "centralization = allreduce(masked = true)", data=SPLIT
    ),
    # Under `launch` and `serve`, each of these two stages has a host of its own.
    Need.STAGE_CODEC: write_transformer(
        layout=OVER % "pipeline(microbatches = 2, compression = rotated)"
    ),
    Need.BOTTLENECK: write_transformer("boundary = bottleneck(width = 4)"),
    Need.SOURCES: write_transformer(data=MIXTURE),
    Need.PRODUCTS: write_transformer(train="remat = products"),
    Need.EXPERTS: write_transformer("experts = 4"),
    Need.PYTORCH: write_classifier('imported { folder = "base" }'),
}
PLUGIN = """
import diamond
from torch import nn


@diamond.model
class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 8), nn.Tanh(), nn.Linear(8, 10))
"""
# The command of each runner but `compile`, and its exit code for a refusal.
COMMANDS = {
    "mesh": ("run a.diamond --out run", 2),
    "reference": ("run a.diamond --out run --engine reference", 2),
    "actors": ("launch a.diamond --out run --engine actors --hosts 2", 2),
    # Should it not refuse, it fails on this directory before it waits for sites.
    "serve": ("serve a.diamond --out a.diamond/run --listen 127.0.0.1:8443", 1),
    "compare": ("compare a.diamond", 1),
    "compare_to": ("compare a.diamond --to loss=0 --seeds 1", 1),
    "plan": ("plan a.diamond", 1),
    "sweep": ("sweep a.diamond --no-prune", 1),
}
# What has been weighed against every runner. Whoever adds a name gives it a `Need`,
# unless every runner trains it as it is.
WEIGHED = {
    Scheme: "name model data train mesh hardware parallelism replicas distill shards "
    "policy interruptions device price spot vary",
    Train: "optimizer loss steps seed precision clip accumulate remat statistics "
    "average non_finite metrics pretrained adapt evaluate checkpoint keep stop "
    "tolerance offload privacy groups skip_spikes archive",
    Replicas: "axis centralization consistency compression redundancy",
    Local: "every outer state fragments delay merge progress correction unsent "
    "adaptive",
    "strategy": "zero tensor sequence pipeline expert features ensemble rows "
    "population",
    "adaptive": "by_rate by_loss",
    "centralization": "allreduce parameter_server gossip",
    "redundancy": "quorum coded",
}


def list_cells(*verdicts):
    return [
        pytest.param(need, runner, id=f"{need.name.lower()}-{runner}")
        for need in Need
        for runner in RUNNERS
        if get_cell(need, runner).verdict in verdicts
    ]


@pytest.fixture
def call(tmp_path, monkeypatch, capsys):
    """Runs a command in a folder with the tables. Returns its code and its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for site in range(2):
        write_table(Path(f"site{site}.csv"), site)
    rows = [line.split(",") for line in Path("site0.csv").read_text().splitlines()]
    for party, columns in enumerate([(0, 1, 4), (0, 2)]):
        lines = (",".join(row[i] for i in columns) for row in rows)
        Path(f"party{party}.csv").write_text("\n".join(lines) + "\n")
    return lambda line: (run_guarded(diamondc, line.split()), *capsys.readouterr())


@pytest.mark.parametrize("need", Need)
def test_a_need_has_a_scheme_and_one_cell_for_each_runner(need):
    assert sorted(" ".join(SUPPORT[need]).split()) == sorted(RUNNERS)
    assert list_needs(load_text(SCHEMES[need])[0]) == [need]


def test_a_plain_scheme_needs_nothing():
    assert list_needs(load_text(write_scheme())[0]) == list_needs(Scheme("a")) == []


@pytest.mark.parametrize("owner", WEIGHED)
def test_a_new_feature_is_weighed_against_the_runners(owner):
    parts = FAMILIES[owner] if isinstance(owner, str) else fields(owner)
    assert {part.name for part in parts} == set(WEIGHED[owner].split())


@pytest.mark.parametrize(("need", "runner"), list_cells("never", "not yet"))
def test_a_refusal_reaches_the_user(call, need, runner):
    FILE.write_text(SCHEMES[need])
    if runner == "compile":
        with pytest.raises(ValueError) as error:
            diamond.compile(diamond.load(FILE))
        message = str(error.value)
    else:
        command, expected_code = COMMANDS[runner]
        code, out, message = call(command)
        assert (code, out) == (expected_code, "")
    cell = get_cell(need, runner)
    assert f"{need.value} with {RUNNERS[runner]}" in message
    assert cell.reason.format(model="logistic") in message and cell.advice in message
    assert ("is not built yet" in message) == (cell.verdict == "not yet")
    assert not Path("run").exists() and not Path("runs").exists()


def test_compile_refuses_sums_from_python():
    count = diamond.sums(lambda *_: {}, lambda *_: {}, init={})
    with pytest.raises(ValueError, match=r"learning by sums with .* no meaning"):
        diamond.compile(Scheme("a", data=diamond.Digits()), count)


def test_the_planner_refuses_sums_with_holes(call):
    FILE.write_text(SCHEMES[Need.SUMS].replace("{ }", "{ compression = auto }"))
    code, _, message = call("plan a.diamond --write")
    assert code == 1 and "`logistic` learns by sums" in message


def ask(call, command):
    code, out, notes = call(f"{command} --format json")
    assert code == 0, notes
    return json.loads(out), notes


def assert_status(call, run_dir, step):
    [status], _ = ask(call, f"status {run_dir}")
    assert (status["state"], status["step"]) == ("finished", step)
    assert status["checkpoint"] == step
    assert (
        status["loss"] is None if status["privacy"] else math.isfinite(status["loss"])
    )


def try_engine(call, runner, steps=2):
    command, _ = COMMANDS[runner]
    ask(call, command)
    assert_status(call, "run", steps)
    _, notes = ask(call, f"{command} --set train.steps={steps + 2}")
    assert re.search(rf"resuming from .*step {steps}\b", notes)
    assert_status(call, "run", steps + 2)


def try_serve(call, monkeypatch):
    Path("study").mkdir()
    study = Consortium(Path("study").resolve(), FILE.read_text(), monkeypatch)
    shutil.copytree("base", study.folder / "base")
    for site in range(2):
        shutil.copytree("corpus", study.site_dir(site).parent / "corpus")
    assert study.train().steps == 2
    study.text = study.text.replace("steps = 2", "steps = 4")
    assert study.train_again().steps == 4
    assert study.sites[0].count("resuming from step 2") == 1
    assert_status(call, study.run_dir, 4)


def try_compile(call, is_partial):
    """Writes no run: the program steps, and goes on from a checkpoint of the mesh."""
    scheme = diamond.load(FILE)
    with pytest.warns(match="only in part") if is_partial else contextlib.nullcontext():
        program = diamond.compile(scheme)
    data, state = diamond.open_data(scheme), program.init(jax.random.key(0))
    for step in range(2):
        state, metrics = program.step(state, data.batch_at(step))
    assert int(state.step) == 2 and np.isfinite(metrics["loss"]).all()
    ask(call, COMMANDS["mesh"][0])
    state, metrics = program.step(diamond.restore(program, "run"), data.batch_at(2))
    assert int(state.step) == 3 and np.isfinite(metrics["loss"]).all()


def try_compare(call):
    """Trains nothing: the scheme gets its row of costs."""
    [row], _ = ask(call, COMMANDS["compare"][0])
    assert row["memory_bytes"] > 0 and row["step_seconds"] > 0


def try_compare_to(call):
    """Writes no run: the same command finds its training in the journal."""
    first, notes = ask(call, COMMANDS["compare_to"][0])
    assert "from the journal" not in notes and "not reached" in json.dumps(first)
    again, notes = ask(call, COMMANDS["compare_to"][0])
    assert "from the journal" in notes and again == first


def try_plan(call):
    """Trains nothing: it fills the codec, if there is one, and the mesh trains that."""
    text = FILE.read_text().replace("= none", "= auto")
    FILE.write_text(text.replace("= rotated", "= rotated(bits = auto)"))
    report, _ = ask(call, f"{COMMANDS['plan'][0]} --engine mesh --write")
    # It also writes the steps that its choice needs for the same loss.
    try_engine(call, "mesh", report["candidates"][0]["steps"] or 2)


def try_sweep(call, need):
    """Each trial is a run. A second command keeps the first trial, and adds one."""
    path = "model.l2" if need is Need.SUMS else RATE
    FILE.write_text(f"{FILE.read_text()}\nvary {{ {path} = 0.01 .. 0.1 }}")
    if need is Need.PRIVACY:  # Its trials add up.
        FILE.write_text(f"{FILE.read_text()}\npolicy {{ epsilon = 2; delta = 1e-4 }}")
    [first], _ = ask(call, f"{COMMANDS['sweep'][0]} --trials 1")
    [second], _ = ask(call, f"{COMMANDS['sweep'][0]} --trials 2")
    assert [trial["status"] for trial in second["trials"]] == ["finished"] * 2
    assert second["trials"][0] == first["trials"][0]
    assert_status(call, second["best"]["run"], 2)


def try_runner(call, monkeypatch, need, runner):
    Path("corpus").mkdir()
    write_corpus(Path("corpus"))
    write_deep_model(Path("base"), make_model(("tanh",) * 2))
    {
        "compile": lambda: try_compile(call, get_cell(need, runner).verdict == "warns"),
        "mesh": lambda: try_engine(call, runner),
        "reference": lambda: try_engine(call, runner),
        "actors": lambda: try_engine(call, runner),
        "serve": lambda: try_serve(call, monkeypatch),
        "compare": lambda: try_compare(call),
        "compare_to": lambda: try_compare_to(call),
        "plan": lambda: try_plan(call),
        "sweep": lambda: try_sweep(call, need),
    }[runner]()


@pytest.mark.slow
@pytest.mark.parametrize(("need", "runner"), list_cells("works", "warns"))
def test_what_works_trains_resumes_and_has_a_status(call, monkeypatch, need, runner):
    FILE.write_text(SCHEMES[need])
    try_runner(call, monkeypatch, need, runner)


@pytest.mark.slow
@pytest.mark.parametrize("runner", RUNNERS)
def test_a_pytorch_module_has_the_row_of_an_imported_model(call, monkeypatch, runner):
    pytest.importorskip("torch", reason="needs torch")
    from diamond.runtime.hub.graphs import tracing

    # The sites are threads here, and PyTorch cannot trace in two threads at once.
    monkeypatch.setattr(tracing, "trace", _locked(tracing.trace, threading.RLock()))
    monkeypatch.setattr("sys.path", [*sys.path])
    Path("net.py").write_text(PLUGIN)
    FILE.write_text(write_classifier("net { }"))
    if runner in ("compile", "serve"):
        import_plugins(("net.py",))

    def call_with_plugin(line):
        is_read = line.startswith("status") or runner in ("compile", "serve")
        return call(line if is_read else f"{line} --plugin net.py")

    try_runner(call_with_plugin, monkeypatch, Need.PYTORCH, runner)
