"""The cost of lost hosts, against a simulation that knows none of the formulas."""

import json
import random
import re
from pathlib import Path
from statistics import mean

import pytest
from click.testing import CliRunner

from diamond.compiler.program.explanation.interruptions import estimate_interruptions
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Hosts
from diamond.runtime.cli.commands.explain import explain

TEXT = """
train { steps = 10000; checkpoint = 100 }
hardware { link host = 1 Gbit/s; interruptions = hosts(every = 1 h, absence = 4 min) }
mesh { host = 4 }
replicas over host { consistency = local(every = 50) }
"""
HOUR, ABSENCE = 3600, 240


def _estimate(*overrides):
    return estimate_interruptions(load_text(TEXT, overrides=overrides)[0])


def _simulate_island(period, every, seed, rounds=100_000):
    """Returns whether an island reaches each meeting, and the seconds of each loss."""
    draw, back, reached, lost = random.Random(seed), 0.0, [], []
    for start in range(0, rounds * period, period):
        life = draw.expovariate(1 / every)
        reached.append(start >= back and life >= period)
        if start >= back and life < period:
            back = start + life + ABSENCE
            lost.append(life)
    return reached, lost


@pytest.mark.parametrize("step", [1, 10])
def test_a_mesh_waits_and_goes_back_to_its_checkpoint(step) -> None:
    draw, kept, lost = random.Random(0), 0, []
    for _ in range(50_000):
        life = min(draw.expovariate(1 / HOUR) for _ in range(4))
        if life < 100 * step:
            lost.append(life)
        else:
            kept += 100 * step
    useful = kept / (kept + sum(lost) + ABSENCE * len(lost))
    cost = _estimate()["mesh"]
    assert cost.useful_time[step] == pytest.approx(useful, abs=0.01)
    assert cost.useful_time[0] > useful
    assert 0.8 < mean(lost) / step / cost.steps_lost < 1.02


@pytest.mark.parametrize("step", [1, 10])
def test_an_island_misses_meetings(step) -> None:
    reached, lost = _simulate_island(50 * step, HOUR, seed=0)
    cost = _estimate()["islands"]
    assert cost.useful_time[step] == pytest.approx(mean(reached), abs=0.01)
    assert cost.steps_lost == pytest.approx(mean(lost) / step, rel=0.05)


def test_a_coded_group_needs_one_of_its_islands() -> None:
    group = [_simulate_island(10, 300, seed)[0] for seed in range(2)]
    cost = _estimate(
        "replicas.host.consistency=synchronous",
        "replicas.host.redundancy=coded",
        "hardware.interruptions.every=5 min",
    )["islands"]
    assert cost.useful_time[10] == pytest.approx(
        mean(map(max, *group, strict=True)), abs=0.01
    )


@pytest.mark.parametrize(
    "mesh", ["", "mesh { host = 2 }; parallelism { zero over host }"]
)
def test_one_copy_without_checkpoints_saves_every_ten_minutes(mesh) -> None:
    def estimate(train):
        failures = "hardware { interruptions = hosts(every = 1 h, absence = 0 s) }"
        text = f"{failures}\n{mesh}\ntrain {{ {train} }}"
        [cost] = estimate_interruptions(load_text(text)[0]).values()
        return cost.useful_time[10]

    assert estimate("") == estimate("checkpoint = 60") > estimate("checkpoint = 61")


@pytest.mark.parametrize("text", [TEXT, "train { steps = 5 }"], ids=["set", "added"])
def test_an_override_is_written_and_read_back(text) -> None:
    override = "hardware.interruptions=hosts(every = 2 h, absence = 1 min)"
    scheme, _ = load_text(text, overrides=[override])
    assert scheme.interruptions == Hosts(every=7200, absence=60)
    assert load_text(emit_scheme(scheme))[0] == scheme


def test_explain_prints_what_the_page_shows(tmp_path) -> None:
    page = (Path(__file__).parents[3] / "docs/reference/actor_engine.md").read_text()
    section = page.partition("## What a lost host costs")[2]
    scheme, shown, *_ = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    file = tmp_path / "spot.diamond"
    file.write_text(scheme)
    assert shown in CliRunner().invoke(explain, [str(file), "--show=time"]).stdout
    output = CliRunner().invoke(explain, [str(file), "--format", "json"]).stdout
    mesh, islands = json.loads(output)["interruptions"].values()
    assert (mesh["wait_seconds"], islands["wait_seconds"]) == (300, 0)
    assert mesh["useful_time"][0] == {"step_seconds": 0, "share": pytest.approx(9 / 17)}
