"""A pytest plugin: every merge runs a cover of a product, and `make test-all` all.

Each of these marks keeps some cases of a parametrized test and marks the others slow.
A case that is slow already is never kept, and needs no cover.

* `pairwise`: every two values of two arguments meet in a case.
* `each_value`: every value of each argument is in a case. For arguments that do not
  interact, such as a codec and the size of its mesh.
* `fast_cases(*ids)`: the cases with these ids. The beginning of a long id will do.
"""

import itertools
from collections.abc import Callable, Generator, Hashable, Iterable, Sequence
from typing import Any

import pytest

MARKS = {
    "pairwise": "every merge runs cases in which every two values meet",
    "each_value": "every merge runs cases that have every value",
    "fast_cases": "every merge runs the cases with the given ids",
}


def cover[Case](cases: Sequence[Case], features: Callable[[Case], set]) -> list[Case]:
    """Chooses few cases that together have all features, the same ones every time."""
    missing = [features(case) for case in cases]
    chosen = []
    while any(missing):
        best = max(range(len(cases)), key=lambda place: len(missing[place]))
        chosen.append(best)
        missing = [each - missing[best] for each in missing]
    return [cases[place] for place in sorted(chosen)]


def combine(values: Iterable[Hashable], size: int) -> set:
    """Returns all combinations of so many values, each value with its position."""
    return set(itertools.combinations(enumerate(values), size))


def pytest_configure(config: pytest.Config) -> None:
    for name, meaning in MARKS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")


# Here all cases of a function are at hand, whichever of them the command line selects.
@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    made = yield
    cases = made if isinstance(made, list) else []
    for mark in cases[0].iter_markers() if cases else ():
        if mark.name in MARKS:
            fast = [case for case in cases if not case.get_closest_marker("slow")]
            for case in set(fast) - set(_choose(fast, mark)):
                case.add_marker(pytest.mark.slow)
            break
    return made


def _choose(cases: list[pytest.Function], mark: pytest.Mark) -> list[pytest.Function]:
    if mark.name == "fast_cases":
        return [_find_case(cases, name) for name in mark.args]
    size = 2 if mark.name == "pairwise" else 1
    # Values need not be hashable; the cases of a product share the same objects.
    chosen = cover(
        cases, lambda case: combine(map(id, case.callspec.params.values()), size)
    )
    if not chosen:
        pytest.fail(f"{cases[0].originalname} has no pairs to cover", pytrace=False)
    return chosen


def _find_case(cases: list[pytest.Function], beginning: str) -> pytest.Function:
    by_id = {case.callspec.id: case for case in cases}
    for name in (beginning, *by_id):
        if name in by_id and name.startswith(beginning):
            return by_id[name]
    message = f"{cases[0].originalname} has no case {beginning!r}, only {[*by_id]}"
    pytest.fail(message, pytrace=False)
