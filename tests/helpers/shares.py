"""A pytest plugin: `--share 3/16` runs the third of 16 shares of the selected tests.

`--share counter/16` takes the share that the number in `.ci/share` names. Each merge
adds one to it, so 16 merges meet every share, and the commits of a change meet one.
"""

import re
import zlib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

COUNTER = Path(".ci/share")


class Share(NamedTuple):
    """One of `num_shares` shares, counted from 1."""

    number: int
    num_shares: int


SHARE = pytest.StashKey[Share]()


def parse_share(text: str, checkout: Path) -> Share:
    """Reads `K/N` or `counter/N`."""
    if match := re.fullmatch(r"(counter|[1-9]\d*)/([1-9]\d*)", text):
        which, num_shares = match[1], int(match[2])
        if which == "counter":
            return Share((_read_counter(checkout) - 1) % num_shares + 1, num_shares)
        if int(which) <= num_shares:
            return Share(int(which), num_shares)
    raise pytest.UsageError(
        f"--share {text}: expected K/N with K from 1 to N, or counter/N"
    )


def _read_counter(checkout: Path) -> int:
    try:
        return int((checkout / COUNTER).read_text())
    except (OSError, ValueError) as error:
        raise pytest.UsageError(f"{COUNTER} must hold a whole number") from error


def deal_tests(ids: Iterable[str], num_shares: int) -> list[int]:
    """Returns the share of each test, which other functions have no part in.

    By position, one new test would move all later ones, and some would evade their turn
    for good. So a function's name chooses the share of its first case. The other cases
    follow in turn: they cost about the same, which keeps the shares even.
    """
    seen: Counter[str] = Counter()
    shares = []
    for function in (name.partition("[")[0] for name in ids):
        shares.append((zlib.crc32(function.encode()) + seen[function]) % num_shares + 1)
        seen[function] += 1
    return shares


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--share",
        metavar="K/N",
        help="run the K-th of N shares of the selected tests; with counter/N, "
        f"the number in {COUNTER} chooses K",
    )


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        # Told, not read: a counter advanced meanwhile must not split the workers.
        if share := config.workerinput.get("share"):
            config.stash[SHARE] = Share(*share)
    elif text := config.getoption("--share"):
        config.stash[SHARE] = parse_share(text, config.rootpath)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node) -> None:
    node.workerinput["share"] = tuple(node.config.stash.get(SHARE, ()))


@pytest.hookimpl(trylast=True)  # after `-m` and `-k`
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    if share := config.stash.get(SHARE, None):
        numbers = deal_tests((item.nodeid for item in items), share.num_shares)
        dealt = list(zip(items, numbers, strict=True))
        config.hook.pytest_deselected(items=[x for x, n in dealt if n != share.number])
        items[:] = [item for item, number in dealt if number == share.number]


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    if share := config.stash.get(SHARE, None):
        terminalreporter.line(f"this was --share {share.number}/{share.num_shares}")
