"""A pytest plugin: `--share 3/16` runs the third of 16 shares of the selected tests.

The weekly run of all tests gives each share to another machine.
"""

import re
from typing import NamedTuple

import pytest


class Share(NamedTuple):
    """One of `num_shares` shares, counted from 1."""

    number: int
    num_shares: int


SHARE = pytest.StashKey[Share]()


def parse_share(text: str) -> Share:
    """Reads `K/N`."""
    match = re.fullmatch(r"([1-9]\d*)/([1-9]\d*)", text)
    if not match or int(match[1]) > int(match[2]):
        raise pytest.UsageError(f"--share {text}: expected K/N with K from 1 to N")
    return Share(int(match[1]), int(match[2]))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--share", metavar="K/N", help="run the K-th of N shares of the selected tests"
    )


def pytest_configure(config: pytest.Config) -> None:
    if text := config.getoption("--share"):
        config.stash[SHARE] = parse_share(text)


@pytest.hookimpl(trylast=True)  # after `-m` and `-k`
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    if share := config.stash.get(SHARE, None):
        # Neighbours cost about the same, so dealing them in turn keeps the shares even.
        kept = items[share.number - 1 :: share.num_shares]
        config.hook.pytest_deselected(items=list(set(items).difference(kept)))
        items[:] = kept


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    if share := config.stash.get(SHARE, None):
        terminalreporter.line(f"this was --share {share.number}/{share.num_shares}")
