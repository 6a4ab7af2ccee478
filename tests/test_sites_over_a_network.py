"""`serve`, `invite` and `join` between hosts that share nothing but a thin network.

Each host has its own disk, name and boot id. The sites accept no connections, and their
links have 2 Mbit/s and a round trip of 100 ms.
"""

import csv
import itertools
import math
import struct

import numpy as np
import pytest
from safetensors.numpy import load_file

import diamond
from benchmarks.sites.federation.study import LOG, RUN, SCHEME, open_study
from tests.helpers.launching import distance, environment
from tests.helpers.machines import needs_network

pytestmark = [pytest.mark.slow, needs_network]

STEPS, PERIOD, CHECKPOINT = 240, 10, 20
STUDY = f"""
model mlp {{ width = 128; layers = 2 }}
data table {{
  files = "site{{site}}/rows.csv"; inputs = [age, dose]; target = sick
  scale = standard; batch = 16; partition = files
}}
train {{ steps = {STEPS}; checkpoint = {CHECKPOINT}; optimizer = sgd(lr = 0.02) }}
mesh {{ site = 2 }}
replicas over site {{ consistency = local(every = {PERIOD}) }}
"""
POLICY = f"policy {{ every = {PERIOD}; bytes = 100 MB }}\n"
ROUND_BYTES = 4 * 128 * 128  # a little less than a site sends in a round
NAME, DOSE = "Canary-7f3a91", 0.7310585786300049
CANARIES = (NAME.encode(), str(DOSE).encode()[:10], struct.pack("<d", DOSE))


def _write_rows(folder, site):
    """Writes a site's table, in which the old are sick. Site 1 has the canary."""
    draw = np.random.default_rng(site)
    ages = draw.integers(20 + 10 * site, 70 + 10 * site, size=200)
    rows = [f"P{i},{a},{draw.random():.3f},{int(a >= 50)}" for i, a in enumerate(ages)]
    rows += [f"{NAME},61,{DOSE},1"] * site
    table = folder / f"site{site}/rows.csv"
    table.parent.mkdir(parents=True)
    table.write_text("\n".join(["name,age,dose,sick", *rows]) + "\n")
    return table


@pytest.fixture(scope="module")
def simulated(tmp_path_factory):
    """The weights that one process with all the files arrives at."""
    folder = tmp_path_factory.mktemp("simulated")
    for site in range(2):
        _write_rows(folder, site)
    (folder / SCHEME).write_text(STUDY)
    diamond.run(diamond.load(folder / SCHEME), folder / RUN, root=folder)
    diamond.export(folder / RUN, folder / "model.safetensors")
    return load_file(folder / "model.safetensors")


@pytest.fixture
def study(tmp_path):
    with open_study(tmp_path, 2, environment()) as study:
        for rank, site in enumerate(study.sites):
            _write_rows(site.home, rank)
            site.line.capture = []
        yield study


def _export(machine):
    machine.call("export", RUN, "--to", "model.safetensors")
    return load_file(machine.home / "model.safetensors")


def _find_canaries(machine):
    """Returns the names of a machine's files that hold a canary, and "capture"."""
    files = (path for path in machine.home.parent.rglob("*") if path.is_file())
    contents = [(path.name, path.read_bytes()) for path in files]
    contents.append(("capture", b"".join(machine.line.capture or ())))
    return {name for name, data in contents if any(each in data for each in CANARIES)}


def _assert_canary_stayed(study):
    other, own = study.sites
    assert len(b"".join(own.line.capture)) > STEPS // PERIOD * ROUND_BYTES
    assert "rows.csv" in _find_canaries(own)
    assert "capture" not in _find_canaries(own)
    assert _find_canaries(other) == _find_canaries(study.coordinator) == set()


def test_five_commands_train_what_one_process_trains(study, simulated):
    study.start(STUDY, POLICY)
    study.finish()
    assert study.read_events("lost") == []
    _assert_canary_stayed(study)
    for site in study.sites:
        assert site.read_ledger() == pytest.approx(site.host.traffic().sent, rel=0.1)
        assert distance(_export(site), simulated) <= 1e-6
        (site.home / "new.csv").write_text("name,age,dose\nA,22,0.5\nB,78,0.5\n")
        site.call("predict", RUN, "new.csv", "--id", "name", "--to", "predicted.csv")
        with (site.home / "predicted.csv").open() as table:
            rows = [row[:2] for row in csv.reader(table)]
        assert rows[1:] == [["A", "0"], ["B", "1"]]


def test_a_malformed_row_is_shown_at_its_site_alone(study, simulated):
    site = study.sites[1]
    table = site.home / "site1/rows.csv"
    rows = table.read_text()
    table.write_text(f"{rows}Doe, {NAME},47,{DOSE},1\n")
    study.start(STUDY, POLICY)
    study.wait_until(lambda: site.process.poll() is not None, "the site's failure")
    assert site.process.returncode == 3, site.describe()
    assert LOG in _find_canaries(site)
    assert "Traceback" not in site.read_log()
    table.write_text(rows)
    site.restart()
    study.finish()
    _assert_canary_stayed(study)
    assert distance(_export(study.coordinator), simulated) <= 1e-6


def test_the_same_commands_outlast_a_cut_and_kills(study, simulated):
    line = study.sites[0].line

    def cut_after_some_rounds():
        # The run cannot pass this point, however slow this test is.
        line.allowance = 5 * ROUND_BYTES
        study.wait_until(lambda: line.allowance <= 0, "some rounds")

    line.allowance = 0
    study.start(STUDY, POLICY, serve=("--heartbeat", "10"))
    cut_after_some_rounds()
    study.wait_until(lambda: study.read_events("lost"), "the loss of the site")
    for victim in (study.sites[1], study.coordinator):
        cut_after_some_rounds()
        victim.restart()
    line.allowance = math.inf
    study.finish()

    events = study.read_events("begun", "met")
    resumptions = [
        (before["step"], after["step"])
        for before, after in itertools.pairwise(events)
        if after["event"] == "begun"
    ]
    assert len(resumptions) >= 3
    assert all(reached - resumed <= CHECKPOINT for reached, resumed in resumptions)
    for site in study.sites:
        assert distance(_export(site), simulated) <= 1e-6
