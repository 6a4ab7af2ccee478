"""The public surface is as its snapshots have it, so a change shows in the diff.

Run with `--update-golden` after one. What is removed needs an upgrade step.
"""

import json
import shutil
from pathlib import Path

import pytest

from tests.releases import surface

SNAPSHOTS = Path(__file__).parent / "snapshots"
# Has every kind of syntax node, and every part that a plan's JSON can have.
SHARDED = """\
scheme sharded
let period = 2
model mlp { width = 8; layers = 1; norm = batchnorm }
data digits { batch = 8; partition = even }
train { steps = 4; optimizer = adam(lr = 0.1, nesterov = true) }
mesh { site = 2; chip = 2 }
hardware {
  link site = 1 Gbit/s, 1 ms
  interruptions = hosts(every = 6 h, absence = 1 min)
}
parallelism { zero over chip }
replicas over site {
  include fedavg
  consistency = synchronous for period steps, then local(every = period)
  compression = int8(exclude = ["*bias"])
}
"""
OPEN = """\
model mlp { width = 512; layers = 2 }
data digits { batch = 64 }
train { steps = 400; optimizer = adam(lr = 0.001) }
mesh { site = 2 }
hardware { link site = 1 Mbit/s, 20 ms; device = a100; price = 2 USD/h }
replicas over site { consistency = local(every = auto) }
"""


@pytest.fixture
def hold(golden):
    def hold_snapshot(name, pairs):
        text = surface.format_surface(surface.merge_facts(pairs))
        golden(SNAPSHOTS / f"{name}.txt", text)

    return hold_snapshot


def test_python(hold):
    hold("python", surface.list_python())


def test_flags(hold):
    hold("flags", surface.list_flags())


def test_words(hold):
    hold("words", surface.list_words())


def test_json_keys(hold, call_json, copy_release):
    copy_release("bfcea373")
    Path("sharded.diamond").write_text(SHARDED)
    commands = {
        "cite": "sharded.diamond",
        "compare": "tiny.diamond",
        "explain": "sharded.diamond",
        "run": "tiny.diamond --out run --set train.steps=8",
        "status": "run",
        "export": "run --to w.safetensors",
    }
    outputs = {
        name: call_json(name, *arguments.split(), "--format", "json")
        for name, arguments in commands.items()
    }
    as_json = ("--format", "json")
    outputs["explain --certify"] = call_json(
        "explain", "tiny.diamond", "--certify", *as_json
    ) | {"plan": None}
    priced = ("--set", "hardware.device=a100", "--set", "hardware.price=2 USD/h")
    timed = call_json("explain", "tiny.diamond", *priced, *as_json)
    outputs["explain with a device"] = {key: timed[key] for key in ("machine", "runs")}
    to_loss = ("--to", "loss=9", "--seeds", "1", "--set", "hardware.device=a100")
    outputs["compare --to"] = call_json("compare", "tiny.diamond", *to_loss, *as_json)
    one_step = ("--steps", "1", "--seeds", "1", "--set", "hardware.device=a100")
    outputs["compare --steps"] = call_json(
        "compare", "tiny.diamond", *one_step, *as_json
    )
    skipped = "--only=zero", "--devices=1"
    outputs["doctor"] = call_json("doctor", *skipped, *as_json, exit_code=3)
    outputs["doctor"] |= {
        "environment": None,
        "checks": [*outputs["doctor"]["checks"].values()],
    }
    outputs["explain CODE"] = call_json("explain", "D021", *as_json)
    outputs["ast"] = call_json("compile", "sharded.diamond", "--emit", "ast")
    Path("bad.diamond").write_text("mesh { a = 2; a = 2 }")
    outputs["check"] = call_json("check", "bad.diamond", *as_json, exit_code=1)
    lines = Path("run/metrics.jsonl").read_text().splitlines()
    outputs["metrics.jsonl"] = [json.loads(line) for line in lines]
    for path in (
        Path("run/run.json"),
        Path("run/checkpoints/step-00000008/MANIFEST.json"),
    ):
        outputs[path.name] = json.loads(path.read_text())
    hold(
        "json", (pair for item in outputs.items() for pair in surface.list_keys(*item))
    )


def test_json_keys_of_caches(hold, call_json, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / "diamondc").mkdir()
    (tmp_path / "diamondc/compare.jsonl").touch()
    output = call_json("cache", str(tmp_path), "--format=json")
    hold("json_of_caches", surface.list_keys("cache", output))


def test_json_keys_of_features(hold, call_json, copy_release, copy_trials, tmp_path):
    """`serve`, `join` and `launch` print the keys of `run`."""
    commands = [
        ("audit", "masked", "audit site0"),
        ("status of sites", "masked", "status run site0"),
        ("status with privacy", "private", "status run"),
        ("explain with privacy", "private", "explain tiny.diamond"),
        ("run of a study", "study", "run tiny.diamond --out run"),
    ]
    outputs = {}
    for name, feature, command in commands:
        shutil.rmtree(tmp_path / "run", ignore_errors=True)
        copy_release(f"d1d4dddc/{feature}")
        outputs[name] = call_json(*command.split(), "--format=json")
    outputs["explain with privacy"]["plan"] = None  # The test above has its keys.
    Path("open.diamond").write_text(OPEN)
    outputs["plan"] = call_json("plan", "open.diamond", "--format=json")
    copy_trials("sweep")  # Its trials have used up the time below, so none is trained.
    sweep = "sweep tiny.diamond --out sweeps --for 1s --format json"
    outputs["sweep"] = call_json(*sweep.split())
    hold(
        "json_of_features",
        (pair for item in outputs.items() for pair in surface.list_keys(*item)),
    )
