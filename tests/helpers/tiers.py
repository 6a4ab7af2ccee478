"""A pytest plugin: puts each case into one of three tiers, `fast`, `gate` and `all`.

A case is fast unless it is marked `slow` or `.ci/tiers` lists it. That file has the
tier of each costly case, and `choose_tiers.py` writes it from measurements. It has no
seconds, since those would change every time. Two marks overrule it: `gate`, and
`whole_run`, which keeps a case fast, since cheap cases alone never show that an
engine's parts fit together.
"""

from collections.abc import Mapping
from pathlib import Path

import pytest

TIERS = ".ci/tiers"
GAPS = pytest.StashKey[list[str]]()


def get_file(case: str) -> str:
    """Returns the path in a node id."""
    return case.partition("::")[0]


def read_tiers(checkout: Path) -> dict[str, str]:
    """Returns the tier of each listed case, by its node id."""
    lines = (checkout / TIERS).read_text(encoding="utf-8").splitlines()
    return {case: tier for tier, _, case in (line.partition(" ") for line in lines)}


def get_tier(item: pytest.Item) -> str:
    """Returns the tier that a collected case has been put into."""
    return next(filter(item.get_closest_marker, ("fast", "gate")), "all")


def list_gaps(
    collected: Mapping[str, str], listed: Mapping[str, str], checkout: Path
) -> list[str]:
    """Says where the list does not fit the collected cases. Both map cases to tiers."""
    files = set(map(get_file, collected))
    in_gate = {get_file(case) for case, tier in collected.items() if tier != "all"}
    gaps = [
        f"{file} has no case in the gate: mark a short one `gate`"
        for file in sorted(files - in_gate)
    ]
    # A file that exists but was not collected may have skipped for lack of a library.
    return gaps + [
        f"{case} does not exist: rename it in {TIERS}, or delete it there"
        for case in sorted(listed.keys() - collected.keys())
        if get_file(case) in files or not (checkout / get_file(case)).exists()
    ]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "fast: in `make test`; never set by hand")
    config.addinivalue_line("markers", "gate: in `make test-gate`")
    config.addinivalue_line("markers", "whole_run: in `make test`, whatever it costs")


# The marks must be there before `-m` selects by them.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    listed = read_tiers(config.rootpath)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        is_cheap = "whole_run" in marks or item.nodeid not in listed
        if is_cheap and not marks & {"slow", "gate"}:
            item.add_marker("fast")
        elif listed.get(item.nodeid) == "gate":
            item.add_marker("gate")
    # With node ids or other seeds, a case that was not collected may still exist.
    if config.getoption("--seed", None) is not None or "::" in "".join(config.args):
        config.stash[GAPS] = []
        return
    collected = {item.nodeid: get_tier(item) for item in items}
    config.stash[GAPS] = list_gaps(collected, listed, config.rootpath)
