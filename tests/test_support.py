"""The table of what runs where is complete, and each of its cells is true."""

import ast
import contextlib
import json
import math
import re
import shutil
import sys
import threading
from dataclasses import fields, replace
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.needs import ENGINES, RUNNERS, Need, Option, list_needs
from diamond.dsl.support import get_cell
from diamond.dsl.support_table import ABSENT, SUPPORT
from diamond.dsl.vocabulary import FAMILIES, Local, Replicas, Scheme, Train
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.cli.plugin import import_plugins
from diamond.runtime.core.training.options import check_options
from diamond.runtime.extensions.policy.enforcement import check_enforceable
from diamond.runtime.failures import Failure, InvalidSchemeError, SetupError
from diamond.runtime.federation.coordinator.serving import choose_serving
from diamond.runtime.federation.spec.check import check_site_scheme
from tests.helpers.deep_graphs import make_model, write_deep_model
from tests.helpers.schemes import write_corpus
from tests.helpers.studies import Consortium, _locked, write_table

FILE = Path("a.diamond")
TABLE = 'files = "site0.csv"; inputs = [age, dose]; categories = [ward]; target = sick'
SPLIT = TABLE.replace("site0", "site{site}") + "; partition = files"
KNOWN = """known = [
    among(column = ward, values = [w0, w1, w2]),
    among(column = sick, values = ["no", "yes"]),
]"""
SITES = "mesh { site = 2 }\nreplicas over site { compression = none; %s }"
OVER = "mesh { site = 2 }\nparallelism { %s over site }"
WEB = 'files = "corpus/web.jsonl"'
SPLIT_TEXT = 'files = "site{site}.jsonl"; partition = files'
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


# A scheme with each need. A new row of the table fails without one.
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
    Need.PRIVACY: write_scheme(
        data=f"{SPLIT}; {KNOWN}", train="privacy = private(epsilon = 1)"
    ),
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
INNER = SITES.replace("2", "2; chip = 2") % "" + "\nreplicas over chip { %s }"
# These are common settings that only stages or the server refuse. The tests of each
# setting train it, so only the refusals are tried here.
COMMON = {
    Need.INTERLEAVED: write_transformer(
        layout=OVER % "pipeline(schedule = interleaved, microbatches = 2, chunks = 2)"
    ).replace("layers = 2", "layers = 4"),
    Need.CLIPPED_CORRECTION: write_scheme(
        SITES % "consistency = local(every = 2, correction = proximal)",
        train="clip = 1",
    ),
    Need.SPIKED_CORRECTION: write_scheme(
        SITES % "consistency = local(every = 2, correction = proximal)",
        train="skip_spikes = 6",
    ),
    Need.QUORUM: write_scheme(
        SITES % "consistency = local(every = 2); redundancy = quorum(members = 1)"
    ),
    Need.ROBUST: write_scheme(
        SITES.replace("2", "4") % "centralization = allreduce(reduce = median)"
    ),
    Need.PARTITION: write_transformer(data=f"{WEB}; partition = even"),
    Need.MOVING_METRICS: write_transformer(
        data=SPLIT_TEXT,
        train="evaluate = 2; keep = best",
        layout=SITES
        % "consistency = local(every = 2); redundancy = quorum(members = 1)",
    ),
    Need.PLUGIN_DATA: re.sub("data text .*", "data noise { }", write_transformer()),
    Need.BALANCED: write_classifier("blocks { }").replace(
        "steps = 2;", "steps = 2; loss = cross_entropy(weights = balanced)"
    ),
    Need.PHASES: write_scheme().replace("= none", "= none for 1 steps, then int8"),
    Need.ROUNDS: write_scheme(SITES % "consistency = pipelined"),
    Need.JOINT_CODEC: write_scheme().replace("= none", "= powersgd"),
    Need.STALE_BACKUP: write_scheme(
        SITES
        % "consistency = asynchronous; centralization = parameter_server(backup = 1)"
    ),
    Need.ROUND_BACKUP: write_scheme(
        SITES % "consistency = elastic; centralization = parameter_server(backup = 1)"
    ),
    Need.GOSSIP_CODEC: write_scheme(
        SITES % "consistency = asynchronous; centralization = gossip"
    ).replace("= none", "= cast"),
    Need.INEXACT_INNER: write_scheme(INNER % "compression = int8"),
    Need.STALE_GOSSIP: write_scheme(
        SITES % "consistency = stale_synchronous; centralization = gossip"
    ),
    Need.CLIENTS: write_scheme(
        SITES % "clients = 3; consistency = local(every = 2)", data=SPLIT
    ),
    Need.CHOCO: write_scheme(SITES % "centralization = gossip").replace(
        "= none", "= topk"
    ),
    Need.OWN_TOPOLOGY: write_scheme(SITES % "centralization = gossip(topology = flat)"),
}
SCHEMES |= COMMON
# The schemes of these needs cannot also have a server, or stages on hosts.
UNREACHABLE = {
    "server": "SUMS POPULATION ENSEMBLE STREAMED BY_LOSS STAGE_CODEC CLIENTS",
    "stages": "SUMS POPULATION ENSEMBLE STREAMED KEY PRIVACY",
}
# How each option is written, if its name is not all of that.
ARGUMENTS = {
    Option.BRANCH: "--branch-from other/checkpoints/step-00000001",
    Option.POLICY: "--policy policy.diamond",
    Option.DEVICES: "--devices 2",
    Option.INTERFACE: "--interface lo",
    Option.REJOIN: "--rejoin 9 --hosts 1:{hosts}",
    Option.PRINT: "--print slurm",
    Option.SPARES: "--spares 0",
    Option.COPY_EVERY: "--copy-every 60",
    Option.RAY: "--ray 127.0.0.1:1",
    Option.BUCKET: "--out s3://bucket/run",
    Option.RAY_BUCKET: "--ray 127.0.0.1:1 --out s3://bucket/run",
    Option.ELASTIC: "--hosts 1:{hosts}",
}
# These modules raise errors that name an engine, and yet are no cells of the table.
OTHER_REFUSALS = {
    # These depend on what tracing finds in the user's model.
    "compiler/actors/stages/cut.py": 2,
    "compiler/actors/step_halves.py": 1,
    "runtime/core/tasks/user_code/user_metrics.py": 1,
    # This one depends on what the user's data turns out to be, once it is opened.
    "runtime/core/data/python/user_datasets.py": 1,
    # This one depends on what a stored run contains.
    "runtime/core/training/engine.py": 1,
    # This one depends on how many GPUs the machine has.
    "runtime/gpus.py": 1,
    # This one says that a scheme has nothing to search.
    "runtime/tools/sweeps/search.py": 1,
    # This one is about the value of a flag, whatever the scheme is.
    "runtime/cli/commands/run.py": 1,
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
    "server": ("launch a.diamond --out run --engine actors --hosts 2", 2),
    "stages": ("launch a.diamond --out run --engine actors", 2),
    # Should it not refuse, it fails on this directory before it waits for sites.
    "serve": ("serve a.diamond --out a.diamond/run --listen 127.0.0.1:8443", 1),
    "served_stages": ("serve a.diamond --out a.diamond/run --listen 127.0.0.1:8443", 1),
    "compare": ("compare a.diamond", 1),
    "compare_to": ("compare a.diamond --to loss=0 --seeds 1", 1),
    "plan": ("plan a.diamond", 1),
    "sweep": ("sweep a.diamond --no-prune", 1),
}
# Sites that are stages refuse these needs with the exit code 2 instead.
SETUP_ERRORS = "INTERLEAVED", "CLIPPED_CORRECTION"
# What has been weighed against every runner. Whoever adds a name gives it a `Need`,
# unless every runner trains it as it is.
WEIGHED = {
    Scheme: "name model data train mesh hardware parallelism replicas distill shards "
    "policy interruptions device price spot vary trusted_network",
    Train: "optimizer loss steps seed precision clip accumulate remat statistics "
    "average non_finite metrics pretrained adapt evaluate checkpoint keep stop "
    "tolerance offload privacy groups skip_spikes archive products allow",
    Replicas: "axis centralization consistency compression redundancy clients epochs",
    Local: "every outer state fragments delay merge progress correction unsent "
    "adaptive first_moment_every second_moment_every buffer",
    "strategy": "zero tensor sequence pipeline expert features ensemble rows "
    "population",
    "adaptive": "by_rate by_loss",
    "centralization": "allreduce parameter_server gossip",
    "redundancy": "quorum coded",
}


def is_reachable(row, runner):
    return (
        isinstance(row, Option)
        or row.name not in UNREACHABLE.get(runner.removeprefix("served_"), "").split()
    )


def list_cells(rows, *verdicts):
    return [
        pytest.param(row, runner, id=f"{row.name.lower()}-{runner}")
        for row in rows
        for runner in RUNNERS
        if get_cell(row, runner).verdict in verdicts and is_reachable(row, runner)
    ]


def adapt(text, runner):
    """Adds the server or the pipeline by which a scheme comes to the runner."""
    if runner == "server" and "consistency" not in text:
        text = re.sub(r"= gossip(\(.*?\))?", r"\g<0>; consistency = asynchronous", text)
    if runner == "server" and not re.search("parameter_server|gossip", text):
        clause = (
            "centralization = parameter_server"
            if "consistency" in text
            else "consistency = asynchronous"
        )
        return text.replace("over site {", f"over site {{ {clause};")
    if runner.endswith("stages") and "pipeline(" not in text:
        text = re.sub(r"mesh { site = \d", r"\g<0>; stage = 2", text)
        if "model mlp" in text:  # It has no blocks, so a transformer takes its place.
            data = SPLIT_TEXT if re.search("policy|clients", text) else WEB
            model_and_data = write_transformer(data=data).partition("train {")[0]
            text = model_and_data + text[text.index("train {") :]
        text += "" if "parallelism" in text else "parallelism { }"
        return text.replace(
            "parallelism {", "parallelism { pipeline(microbatches = 2) over stage;"
        )
    return text


def count_hosts(runner):
    if not runner.endswith("stages"):
        return 2
    return find_hosted_pipeline(load_text(FILE.read_text())[0]).num_hosts


def write_command(runner):
    hosts = f" --hosts {count_hosts(runner)}" * runner.endswith("stages")
    return COMMANDS[runner][0] + hosts


@pytest.fixture(autouse=True)
def plugins(own_words):
    @diamond.model
    def blocks(*, rngs):
        raise AssertionError("a refusal builds no model")

    @diamond.data
    def noise(batch: int = 8):
        raise AssertionError("a refusal opens no data")

    @diamond.topology
    def flat(replicas):
        return [[1 / replicas] * replicas] * replicas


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
def test_a_need_has_a_scheme(need):
    needs = set(list_needs(load_text(SCHEMES[need])[0]))
    assert need in needs and (need in COMMON or needs - COMMON.keys() == {need})


@pytest.mark.parametrize("row", [*Need, *Option])
def test_a_row_names_a_runner_at_most_once(row):
    named = " ".join(SUPPORT[row]).split()
    assert len(set(named)) == len(named)
    assert set(named) <= set(RUNNERS if isinstance(row, Need) else ENGINES)


@pytest.mark.parametrize("runner", UNREACHABLE)
def test_the_schemes_that_are_not_tried_cannot_come_to_the_runner(runner):
    for name in UNREACHABLE[runner].split():
        with contextlib.suppress(diamond.SchemeError):
            scheme, _ = load_text(adapt(SCHEMES[Need[name]], runner))
            has_server = Need.SERVER in list_needs(scheme)
            assert not (
                has_server if runner == "server" else find_hosted_pipeline(scheme)
            )


def test_a_plain_scheme_needs_nothing():
    assert list_needs(load_text(write_scheme())[0]) == list_needs(Scheme("a")) == []


@pytest.mark.parametrize("owner", WEIGHED)
def test_a_new_feature_is_weighed_against_the_runners(owner):
    parts = FAMILIES[owner] if isinstance(owner, str) else fields(owner)
    assert {part.name for part in parts} == set(WEIGHED[owner].split())


@pytest.mark.parametrize(("need", "runner"), list_cells(Need, "never", "not yet"))
def test_a_refusal_reaches_the_user(call, need, runner):
    FILE.write_text(adapt(SCHEMES[need], runner))
    if runner == "compile":
        with pytest.raises(ValueError) as error:
            diamond.compile(diamond.load(FILE))
        message = str(error.value)
    else:
        code, out, message = call(write_command(runner))
        is_setup = runner == "served_stages" and need.name in SETUP_ERRORS
        assert (code, out) == (2 if is_setup else COMMANDS[runner][1], "")
    assert_refusal(message, need, runner)


@pytest.mark.parametrize("name", SETUP_ERRORS)
def test_a_site_refuses_to_be_a_stage_with_the_code_of_serve(name):
    scheme, _ = load_text(adapt(SCHEMES[Need[name]], "served_stages"))
    num_hosts = find_hosted_pipeline(scheme).num_hosts
    with pytest.raises(SetupError, match="not built yet"):
        check_site_scheme(scheme, num_hosts)
    with pytest.raises(InvalidSchemeError, match="cannot protect"):
        check_site_scheme(scheme, num_hosts, has_policy=True)
    with pytest.raises(InvalidSchemeError, match="cannot protect"):
        check_site_scheme(replace(scheme, policy=diamond.Policy()), num_hosts)


def assert_refusal(message, row, runner):
    cell = get_cell(row, runner)
    claim = "is not built yet" if cell.verdict == "not yet" else "has no meaning"
    line = f"{row.value} with {RUNNERS[runner]} {claim}: {cell.reason}; {cell.advice}"
    assert line.format(model="logistic", size=4, inexact="`chip`") in message
    assert not Path("run").exists() and not Path("runs").exists()


@pytest.mark.parametrize(("option", "runner"), list_cells(Option, "never", "not yet"))
def test_the_refusal_of_an_option_reaches_the_user(call, monkeypatch, option, runner):
    # Should it not refuse, it fails here before it contacts a bucket or a cluster.
    monkeypatch.delattr("diamond.runtime.cli.launch_actors.open_root")
    FILE.write_text(adapt(write_transformer(), runner))
    scheme = diamond.load(FILE)
    command = write_command(runner)
    if runner == "mesh":
        command = "launch a.diamond --out run --hosts 2"
    if option is Option.SCRIPT:
        # A script has no scheme that could ask for a server or for stages.
        code, _, message = call(command.replace("a.diamond", "a.py"))
        assert code == 2
        return assert_refusal(message, option, "actors")
    if option is Option.READING:
        FILE.write_text(write_scheme())
        ask(call, command.replace("--out run", "--out trained"))
        code, _, message = call("predict trained site0.csv --to out.csv")
        assert code == 2
        return assert_refusal(message, option, runner)
    if option is Option.MIN_SITES:
        with pytest.raises(Failure, match=get_cell(option, runner).reason):
            choose_serving(scheme, 4).choose_min_sites(3)
        return None
    # These are reached only once a process has met the others.
    late_checks = {
        (Option.MASKED_PROCESSES, "mesh"): lambda: check_enforceable(
            load_text(SCHEMES[Need.MASKS])[0],
            None,
            SimpleNamespace(num_processes=2),
            [],
        ),
        (Option.CLIENT_PROCESSES, "mesh"): lambda: check_options(
            load_text(SCHEMES[Need.CLIENTS])[0], runner, None, 2
        ),
        (Option.PROCESSES, "reference"): lambda: check_options(scheme, runner, None, 2),
        (Option.POLICY, "served_stages"): lambda: check_site_scheme(
            scheme, 4, has_policy=True
        ),
    }
    if check := late_checks.get((option, runner)):
        with pytest.raises(Failure) as error:
            check()
        return assert_refusal(str(error.value), option, runner)
    if option is Option.POLICY:
        FILE.write_text(adapt(write_transformer(data=SPLIT_TEXT), runner))
        Path("policy.diamond").write_text("policy { every = 1 }")
    words = ARGUMENTS.get(option, option.value.strip("`"))
    if option in (Option.PRIVATE_BRANCH, Option.MASKED_BRANCH):
        need = Need.POLICY if option is Option.PRIVATE_BRANCH else Need.MASKS
        FILE.write_text(SCHEMES[need])
        command = write_command(runner)
        words = "--out run --branch-from other/checkpoints/step-00000002"
    code, out, message = call(f"{command} {words.format(hosts=count_hosts(runner))}")
    assert (code, out) == (2, ""), message
    return assert_refusal(message, option, runner)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_flag_is_absent_exactly_if_no_command_of_the_engine_has_it(engine):
    name = COMMANDS[engine][0].split()[0]
    names = {"serve": ["serve", "join"]}.get(name, [name])
    names += ["launch"] * (engine == "mesh")
    flags = {
        x.opts[0] for name in names for x in diamondc.get_command(None, name).params
    }
    for option in Option:
        if flag := re.fullmatch(r"`(--[\w-]+)`", option.value):
            assert (get_cell(option, engine) == ABSENT) != (flag[1] in flags), option


def count_refusals(source, is_engine):
    """Counts the statements whose text sends the user to another engine.

    In the code of an engine or a command, so do those that call something unbuilt.
    """
    words = (
        r"\b(needs|use|or|only \w+ with) "
        r"(the \S+ engine|`?--engine|`diamondc (run|launch|serve))"
        r"|engine( actors)?`? (cannot|does not)|another engine"
        r"|hosts of their own|sites that are stages|needs all its stages"
    )
    words += r"|not built|not yet|not support|unsupported" * is_engine
    # Parsing every file would take seconds, so this first joins and searches its lines.
    if not re.search(words, re.sub(r'"\n *f?"', "", source)):
        return 0
    statements = ast.Raise, ast.Assign, ast.AugAssign, ast.Return, ast.Expr
    return sum(
        bool(re.search(words, ast.unparse(node)))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, statements)
        and not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant))
    )


def test_no_refusal_by_an_engine_is_written_outside_the_table():
    root = Path(__file__).parents[1]
    engines = "runtime/actors/", "runtime/federation/", "runtime/cli/"
    excess, table = {}, {root / "dsl/support_table.py", root / "dsl/needs.py"}
    for folder in ("dsl", "compiler", "runtime"):
        for path in set((root / folder).rglob("*.py")) - table:
            name = path.relative_to(root).as_posix()
            count = count_refusals(path.read_text(), name.startswith(engines))
            if count > OTHER_REFUSALS.get(name, 0):
                excess[name] = count
    assert not excess, f"give these refusals a row in dsl/support_table.py: {excess}"


def test_compile_refuses_sums_from_python():
    count = diamond.sums(lambda *_: {}, lambda *_: {}, init={})
    with pytest.raises(
        ValueError, match=r"fitting from summary statistics with .* no meaning"
    ):
        diamond.compile(Scheme("a", data=diamond.Digits()), count)


def test_the_planner_refuses_sums_with_holes(call):
    FILE.write_text(SCHEMES[Need.SUMS].replace("{ }", "{ compression = auto }"))
    code, _, message = call("plan a.diamond --write")
    assert code == 1 and "`logistic` is fitted from summary statistics" in message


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
    command = write_command(runner)
    ask(call, command)
    assert_status(call, "run", steps)
    _, notes = ask(call, f"{command} --set train.steps={steps + 2}")
    assert re.search(rf"resuming from .*step {steps}\b", notes)
    assert_status(call, "run", steps + 2)


def try_serve(call, monkeypatch, runner):
    hosts = count_hosts(runner)
    Path("study").mkdir()
    study = Consortium(Path("study").resolve(), FILE.read_text(), monkeypatch, hosts)
    shutil.copytree("base", study.folder / "base")
    for site in range(2):
        shutil.copytree("corpus", study.site_dir(site).parent / "corpus")
    assert study.train(num_hosts=hosts).steps == 2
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
        "server": lambda: try_engine(call, runner),
        "stages": lambda: try_engine(call, runner),
        "serve": lambda: try_serve(call, monkeypatch, runner),
        "served_stages": lambda: try_serve(call, monkeypatch, runner),
        "compare": lambda: try_compare(call),
        "compare_to": lambda: try_compare_to(call),
        "plan": lambda: try_plan(call),
        "sweep": lambda: try_sweep(call, need),
    }[runner]()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("need", "runner"),
    list_cells([x for x in Need if x not in COMMON], "works", "warns"),
)
def test_what_works_trains_resumes_and_has_a_status(call, monkeypatch, need, runner):
    FILE.write_text(adapt(SCHEMES[need], runner))
    try_runner(call, monkeypatch, need, runner)


@pytest.mark.slow
# This module has no blocks that stages could divide.
@pytest.mark.parametrize("runner", [x for x in RUNNERS if not x.endswith("stages")])
def test_a_pytorch_module_has_the_row_of_an_imported_model(call, monkeypatch, runner):
    pytest.importorskip("torch", reason="needs torch")
    from diamond.runtime.extensions.external_models.graphs import tracing

    # The sites are threads here, and PyTorch cannot trace in two threads at once.
    monkeypatch.setattr(tracing, "trace", _locked(tracing.trace, threading.RLock()))
    monkeypatch.setattr("sys.path", [*sys.path])
    Path("net.py").write_text(PLUGIN)
    FILE.write_text(adapt(write_classifier("net { }"), runner))
    if runner in ("compile", "serve"):
        import_plugins(("net.py",))

    def call_with_plugin(line):
        is_read = line.startswith("status") or runner in ("compile", "serve")
        return call(line if is_read else f"{line} --plugin net.py")

    try_runner(call_with_plugin, monkeypatch, Need.PYTORCH, runner)
