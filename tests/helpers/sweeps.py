"""A pytest plugin: a test of drawn cases is a *sweep*, which runs once for each seed.

    @pytest.mark.sweep(count=200, fixed=(0, 1))
    def test_a_drawn_scheme(seed): ...

Without options, a sweep gets its `fixed` seeds, which are only 0 by default. With
`--seed 5000`, it gets `count` seeds from there on, or as many as `--count` says. A case
that fails prints the command that repeats it.

A sweep of a finite product takes its cases from the fixture `deal`. The tests that
Hypothesis drives also draw the same examples in every run, unless `--seed` is given.
"""

import os
import random
import shlex
import sys
from collections.abc import Callable, Generator, Sequence
from typing import Any

import pytest
from hypothesis import core, settings
from hypothesis.internal.conjecture import providers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--seed", type=int, help="give each sweep many seeds, beginning with this one"
    )
    parser.addoption(
        "--count", type=int, help="with --seed, the number of seeds for each sweep"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "sweep(count, fixed): runs once for each seed")
    seed, count = config.getoption("--seed"), config.getoption("--count")
    if count is not None and (seed is None or count < 1):
        raise pytest.UsageError("--count needs --seed, and must be at least 1")
    # Nothing is timed in a test, and no run depends on what an earlier one has found.
    settings.register_profile(
        "diamond",
        settings.get_profile("ci"),
        derandomize=seed is None,
    )
    settings.load_profile("diamond")
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    patch.setattr(core, "global_force_seed", seed)
    # Hypothesis would also draw the literals of whichever of our modules are imported,
    # so that a test alone would get other examples than it does among all tests.
    patch.setattr(providers, "_get_local_constants", lambda: providers._local_constants)


# The seed comes last in a case's id, after the test's other arguments.
@pytest.hookimpl(trylast=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if mark := metafunc.definition.get_closest_marker("sweep"):
        seeds = mark.kwargs.get("fixed", (0,))
        if (first := metafunc.config.getoption("--seed")) is not None:
            count = metafunc.config.getoption("--count") or mark.kwargs["count"]
            seeds = range(first, first + count)
        metafunc.parametrize("seed", seeds)


@pytest.fixture
def deal[Case](
    request: pytest.FixtureRequest, seed: int
) -> Callable[[Sequence[Case]], list[Case]]:
    """Returns this seed's part of a product. Any `count` seeds in a row have all."""
    count = request.node.get_closest_marker("sweep").kwargs["count"]

    def take_part(cases: Sequence[Case]) -> list[Case]:
        assert len(cases) >= count, "some seeds would get no case: lower `count`"
        # In the product's own order, a part could have one value of its last factor.
        return random.Random(0).sample(cases, len(cases))[seed % count :: count]

    return take_part


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: Any) -> Generator[None, Any, Any]:
    report = yield
    is_sweep = item.get_closest_marker("sweep")
    if report.failed and (is_sweep or item.get_closest_marker("hypothesis")):
        seed = item.config.getoption("--seed")
        if is_sweep:
            seed = item.callspec.params["seed"]
        words = [os.path.relpath(sys.executable, item.config.rootpath), "-m", "pytest"]
        words.append(item.nodeid)
        if seed is not None:
            words += [f"--seed={seed}", "--count=1"]
        report.sections.append(("to repeat this draw", shlex.join(words)))
    return report
