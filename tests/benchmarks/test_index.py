"""The index of the benchmarks is complete, and follows the page of measurements."""

import re

from benchmarks.common.paths import ROOT

FOLDER = ROOT / "benchmarks"
INDEX = (FOLDER / "README.md").read_text(encoding="utf-8")
MEASUREMENTS = (ROOT / "docs/explanation/measurements.md").read_text(encoding="utf-8")
COMMAND = re.compile(r"\bbenchmarks\.(\w+(?:\.\w+)*)")
# A benchmark starts these as processes of its own.
WORKERS = {
    "buckets.proxy",
    "buckets.sync",
    "buckets.terabyte",
    "fine_tuning.with_diamond",
    "fine_tuning.with_trl",
    "large_models.buffers",
    "planning.choices.rotation",
    "planning.prediction.witness",
    "thin_links.frontier.diamond_steps",
    "thin_links.frontier.torch_steps",
    "thin_links.stage_contest.diamond_host",
    "thin_links.stage_contest.torch_host",
}


def list_commands():
    """Returns the names after `python -m benchmarks.` that run something."""
    return {
        ".".join(x.relative_to(FOLDER).with_suffix("").parts).removesuffix(".__main__")
        for x in FOLDER.glob("*/**/*.py")
        if x.stem == "__main__" or b'__name__ == "__main__"' in x.read_bytes()
    }


def test_the_index_lists_every_benchmark():
    assert set(COMMAND.findall(INDEX)) == list_commands() - WORKERS


def test_the_commands_of_the_manual_and_the_makefile_run_something():
    named = COMMAND.findall(MEASUREMENTS + (ROOT / "Makefile").read_text())
    assert named
    assert set(named) <= list_commands()


def test_each_section_of_the_measurements_has_a_folder():
    # The first section explains how to read the others.
    _, *sections = re.findall(r"^## (?:The )?(.*)", MEASUREMENTS, re.MULTILINE)
    expected = {re.sub("[ -]", "_", section.lower()) for section in sections}
    found = {path.relative_to(FOLDER).parts[0] for path in FOLDER.rglob("*.py")}
    assert found == expected | {"common", "__init__.py", "__main__.py"}
