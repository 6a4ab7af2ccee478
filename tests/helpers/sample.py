"""A pytest plugin: marks the slow cases that every merge runs, which are the *sample*.

`.ci/sample` names them, and `choose_sample.py` writes that file from measurements. The
sample gives each file of tests a case in the gate, even if all its cases are slow. A
slow test that has to be there, whatever a measurement says, has the mark `sample`.
`tests/test_gate.py` fails if a file has none, or if a named case no longer exists.
"""

from collections.abc import Collection
from pathlib import Path

import pytest

from tests.helpers.tiers import read_cases

SAMPLE = ".ci/sample"
GAPS = pytest.StashKey[list[str]]()


def get_file(case: str) -> str:
    """Returns the path in a node id."""
    return case.partition("::")[0]


def list_gaps(
    cases: Collection[str], slow: Collection[str], sample: set[str], checkout: Path
) -> list[str]:
    """Says where the sample does not fit the cases that pytest has collected."""
    files = set(map(get_file, cases))
    in_gate = {get_file(case) for case in cases if case in sample or case not in slow}
    gaps = [
        f"{file} has no case in the gate: mark a short one `sample`"
        for file in sorted(files - in_gate)
    ]
    # A file that exists but was not collected may have skipped for lack of a library.
    return gaps + [
        f"{case} does not exist: rename it in {SAMPLE}, or delete it there"
        for case in sorted(sample.difference(cases))
        if get_file(case) in files or not (checkout / get_file(case)).exists()
    ]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"sample: runs with the cases in {SAMPLE}")


# The marks must be there before `-m` selects by them.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    sample = read_cases(config.rootpath / SAMPLE)
    for item in items:
        if item.nodeid in sample:
            item.add_marker(pytest.mark.sample)
    # With node ids or other seeds, a case that was not collected may still exist.
    if config.getoption("--seed", None) is not None or "::" in "".join(config.args):
        config.stash[GAPS] = []
        return
    cases = {item.nodeid for item in items}
    slow = {item.nodeid for item in items if item.get_closest_marker("slow")}
    sample |= {item.nodeid for item in items if item.get_closest_marker("sample")}
    config.stash[GAPS] = list_gaps(cases, slow, sample, config.rootpath)
