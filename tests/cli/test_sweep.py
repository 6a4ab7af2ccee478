"""`diamondc sweep`: its trials are the runs that they name, whatever happens to it."""

import gc
import json
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import jax
import pytest

from diamond.dsl.vocabulary import Choice
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.core.training.saving.saved_weights import read_weights
from diamond.runtime.tools.sweeps import search, slices

TEXT = """\
model mlp { width = 8; layers = 1 }
data digits { batch = 32 }
train { optimizer = sgd(lr = 0.1); steps = 30 }
"""
LR = "train.optimizer.lr"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def sweep(call):
    def sweep(vary, *options, text=TEXT, code=0):
        Path("a.diamond").write_text(f"{text}vary {{ {vary} }}\n")
        actual, out, err = call("sweep", "a.diamond", *options, "--format", "json")
        assert actual == code, err
        return json.loads(out)[0]

    return sweep


@pytest.fixture
def opened(monkeypatch):
    """The schemes for which a session, and so a program, is made."""
    schemes, open_session = [], search.open_session

    def record(scheme, *arguments, **options):
        schemes.append(scheme)
        return open_session(scheme, *arguments, **options)

    monkeypatch.setattr(search, "open_session", record)
    return schemes


def outcomes(report):
    keys = "values", "status", "step", "value", "points"
    return [[trial[key] for key in keys] for trial in report["trials"]]


def test_rates_share_a_program_and_end_as_they_would_alone(sweep, call, opened):
    local = "replicas over site { consistency = local(every = 5) }"
    text = f"{TEXT}mesh {{ site = 2 }}\n{local}\n"
    more = "--set", "train.precision=fp64"
    report = sweep(f"{LR} = [1e300, 0.3, 0.01]", "--no-prune", *more, text=text)
    trials = {trial["values"][LR]: trial for trial in report["trials"]}
    assert len(opened) == 1
    assert (trials["1e300"]["status"], trials["1e300"]["value"]) == ("diverged", None)
    assert trials["0.3"]["value"] < trials["0.01"]["value"]

    best = report["best"]
    assert best["overrides"] == ["train.precision=fp64", f"{LR}=0.3"]
    _, out, _ = call(*shlex.split(best["command"])[1:], "--format", "json")
    assert best["value"] == pytest.approx(json.loads(out)["metrics"]["loss"], rel=1e-10)
    kept, alone = (
        read_weights(CheckpointReader(Path(run, "checkpoints")), 30)
        for run in (best["run"], "runs/a")
    )
    for name, array in alone.items():
        assert kept[name] == pytest.approx(array, abs=1e-10)
    with_weights = Path(report["directory"]).glob("trial-*/checkpoints")
    assert [path.parent for path in with_weights] == [Path(best["run"])]
    assert Path(report["picture"]).read_bytes().startswith(b"\x89PNG")
    assert call("export", best["run"], "--to", "best.safetensors")[0] == 0
    assert (
        best["run"] in call("export", report["directory"], "--to", "b.safetensors")[2]
    )


@pytest.mark.slow
def test_other_values_get_their_own_program_or_fail_alone(sweep, opened):
    text = f"{TEXT}mesh {{ chip = 2 }}\nreplicas over chip {{ }}\n"
    report = sweep(
        f"data.batch = [32, 33, 16]; {LR} = [0.1, 0.2]", "--no-prune", text=text
    )
    by_batch = {}
    for trial in report["trials"]:
        by_batch.setdefault(trial["values"]["data.batch"], []).append(trial["status"])
    assert by_batch == {
        "32": ["finished"] * 2,
        "16": ["finished"] * 2,
        "33": ["failed"] * 2,
    }
    assert sorted(scheme.data.batch for scheme in opened) == [16, 32]
    assert all("33" in t["reason"] for t in report["trials"] if t["status"] == "failed")


@pytest.mark.slow
def test_a_search_goes_on_as_if_it_had_never_stopped(sweep):
    vary = f"{LR} = 1e-3 .. 1 log"
    whole = sweep(vary, "--trials", "10", "--out", "whole")
    assert {"finished", "pruned"} == {trial["status"] for trial in whole["trials"]}
    # No time is so short that a step is not taken.
    paused = sweep(vary, "--for", "0.000001s")
    assert (paused["best"], outcomes(paused)[0][1:3]) == (None, ["paused", 1])
    sweep(vary, "--trials", "9")
    journal = Path(paused["directory"], "journal.jsonl")
    with journal.open("a") as file:
        file.write('["trial", 10, {"number": 10, "val')
    assert outcomes(sweep(vary, "--trials", "10")) == outcomes(whole)
    assert sweep(f"{LR} = 1e-3 .. 2 log", "--trials", "1")["directory"] != str(
        journal.parent
    )


@pytest.mark.slow
def test_a_killed_sweep_ends_the_same(sweep):
    text = TEXT.replace("steps = 30", "steps = 400; checkpoint = 100")
    whole = sweep(f"{LR} = 1e-3 .. 1 log", "--trials", "6", "--out", "whole", text=text)
    command = sys.executable, "-m", "diamond.runtime.cli", "sweep", "a.diamond"
    for mark in ("trial-2/checkpoints/step-*", "trial-4/metrics.jsonl"):
        with subprocess.Popen([*command, "--trials", "6"]) as process:
            while process.poll() is None and not any(Path().glob(f"runs/*/*/{mark}")):
                time.sleep(0.01)
            process.kill()
        assert process.returncode == -signal.SIGKILL
    again = sweep(f"{LR} = 1e-3 .. 1 log", "--trials", "6", text=text)
    assert outcomes(again) == outcomes(whole)


def test_a_trial_that_rolls_back_in_vain_has_diverged(sweep):
    options = "--set", "train.non_finite=roll_back"
    report = sweep(f"{LR} = [1e38, 0.1]", *options)
    assert {trial["status"] for trial in report["trials"]} == {"diverged", "finished"}


def test_a_signal_stops_the_sweep_although_the_trial_is_pruned(call, monkeypatch):
    def prune(self, trial):
        signal.raise_signal(signal.SIGINT)
        return True

    monkeypatch.setattr(search.Search, "should_prune", prune)
    Path("a.diamond").write_text(f"{TEXT}vary {{ {LR} = [0.1, 0.2] }}")
    code, _, err = call("sweep", "a.diamond")
    assert (code, "stopped after trial 1" in err) == (130, True)


def test_one_state_at_a_time_is_on_the_devices(sweep, monkeypatch):
    counts = []

    def count_kernels(method):
        def counted(*arguments):
            counts.append(sum(x.shape == (64, 11) for x in jax.live_arrays()))
            return method(*arguments)

        monkeypatch.setattr(slices.Slice, method.__name__, counted)

    count_kernels(slices.Slice._train)
    count_kernels(slices.Slice._end)
    text = TEXT.replace("width = 8", "width = 11")
    gc.disable()
    try:
        sweep(f"{LR} = [1e38, 2e38, 3e38]", text=text, code=1)
        sweep(f"{LR} = [0.1]", "--for", "0.000001s", text=text)
    finally:
        gc.enable()
    assert counts == [0] * 8


def test_another_content_of_a_listed_file_is_another_search(tmp_path):
    domains = [Choice("data.files", ('"a.txt"', '"more/*.txt"'))]
    (tmp_path / "more").mkdir()
    digests = set()
    for text in ("one", "two"):
        (tmp_path / "more/b.txt").write_text(text)
        digests.add(search._hash_listed_files(domains, tmp_path))
    assert len(digests) == 2


def test_a_metric_may_be_one_that_rises(sweep):
    report = sweep(f"{LR} = [0.3, 1e-5]", "--metric", "accuracy")
    assert (report["better"], report["best"]["values"]) == ("higher", {LR: "0.3"})


def test_a_value_that_is_set_does_not_vary(sweep):
    report = sweep(f"{LR} = [0.1, 0.2]; train.clip = [1]", "--set", f"{LR}=0.3")
    assert report["best"]["overrides"] == [f"{LR}=0.3", "train.clip=1"]


@pytest.mark.slow
def test_a_model_that_learns_by_sums_is_paused_and_searched(sweep, call):
    rows = [f"{i % 7},{i % 5},{int(i % 7 + i % 3 > 4)}" for i in range(200)]
    Path("t.csv").write_text("\n".join(["a,b,y", *rows]))
    text = 'model logistic { }\ndata table { files = "t.csv"; target = y }\n'
    paused = sweep("model.l2 = [0.1, 1e4]", "--for", "0.000001s", text=text)
    assert outcomes(paused)[0][1:3] == ["paused", 1]
    best = sweep("model.l2 = [0.1, 1e4]", text=text)["best"]
    _, out, _ = call(*shlex.split(best["command"])[1:], "--format", "json")
    assert best["values"] == {"model.l2": "0.1"}
    assert best["value"] == pytest.approx(json.loads(out)["metrics"]["loss"], rel=1e-12)


def test_an_auto_is_filled_from_its_domain(sweep):
    report = sweep(f"{LR} = [0.3]", text=TEXT.replace("0.1", "auto"))
    assert report["best"]["overrides"] == [f"{LR}=0.3"]


def test_a_sweep_without_a_result_fails(sweep):
    assert sweep(f"{LR} = [1e38]", code=1)["best"] is None


def test_the_table_ends_with_the_command_of_the_best(call):
    Path("my a.diamond").write_text(TEXT)
    code, out, _ = call("sweep", "my a.diamond", "--set", f"vary.{LR}=[1e-5, 0.3]")
    _, head, first, second, _, best, *_ = out.splitlines()
    assert (code, head.split()) == (0, ["trial", "loss", "lr", "step", "status"])
    assert [first.split()[2], second.split()[2]] == ["0.3", "1e-5"]
    assert best.endswith(f"diamondc run 'my a.diamond' --set {LR}=0.3")


@pytest.mark.parametrize(
    ("vary", "options", "code", "words"),
    [
        pytest.param("", (), 1, "has nothing to search", marks=pytest.mark.gate),
        (f"{LR} = 0.1 .. 1", (), 2, "say how long"),
        (f"{LR} = 0.1 .. 1", ("--for", "2"), 2, "write 90s, 30min"),
        (f"{LR} = 1 .. 0.1", ("--for", "2h"), 1, "a.diamond:4:29"),
        (f"{LR} = [1]", ("--metric", "bleu"), 1, "not `bleu`"),
        ("train.seed = [1]", ("--set", "policy.every=1"), 1, "under a `policy`"),
        (f"{LR} = [1]", ("--hosts=2",), 2, "runs in one process"),
        (f"{LR} = [1]", ("--hosts=1", "--process-id=0"), 2, "starts its own"),
        (f"{LR} = [1]", ("a.diamond",), 2, "are the same search"),
        (f"{LR} = [1]", ("--out", "a.diamond/b"), 2, "cannot be used"),
    ],
)
def test_what_cannot_be_searched_is_refused(call, vary, options, code, words):
    Path("a.diamond").write_text(f"{TEXT}vary {{ {vary} }}\n")
    actual, out, err = call("sweep", "a.diamond", *options)
    assert (actual, out) == (code, "")
    assert words in err


def test_a_population_is_sent_to_run(call):
    population = "mesh { m = 2 }; parallelism { population(every = 5) over m }"
    Path("a.diamond").write_text(f"{TEXT}{population}; vary {{ {LR} = 0.1 .. 1 }}")
    code, _, err = call("sweep", "a.diamond", "--trials", "2")
    assert (code, "use `diamondc run`" in err) == (1, True)


def test_optuna_is_asked_for_by_its_extra(call, monkeypatch):
    monkeypatch.setitem(sys.modules, "diamond.runtime.tools.sweeps.proposals", None)
    Path("a.diamond").write_text(f"{TEXT}vary {{ {LR} = [1] }}\n")
    code, _, err = call("sweep", "a.diamond")
    assert (code, format_extra_command("sweep") in err) == (2, True)


@pytest.mark.slow
def test_the_picture_sets_only_final_values_side_by_side(sweep, figures):
    report = sweep(f"{LR} = 1e-3 .. 1 log", "--trials", "10")
    _, ax = figures[0].axes
    marks = {line.get_label(): line for line in ax.lines}
    pruned = [t["numbers"][LR] for t in report["trials"] if t["status"] == "pruned"]
    assert list(marks["pruned"].get_xdata()) == pruned
    for name, line in marks.items():
        heights = line.get_transform().transform(line.get_xydata())[:, 1]
        assert all(heights > ax.bbox.y1) == (name not in ("finished", "best"))


def test_the_table_fits_100_columns(call):
    text = f"{TEXT}mesh {{ chip = 2 }}\nreplicas over chip {{ }}\n"
    rule = "local(every = 2, delay = 1, progress = keep, outer = nesterov(lr = 0.4))"
    vary = f"data.batch = [33]; replicas.chip.consistency = [{rule}]"
    Path("a.diamond").write_text(f"{text}vary {{ {vary} }}\n")
    _, out, _ = call("sweep", "a.diamond")
    assert max(map(len, out.splitlines())) <= 100
    assert rule in out and "failed" in out
