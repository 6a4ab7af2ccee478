"""Rewrites `.ci/tiers` from what `--measure` has recorded, for `make tiers`.

A costly case stays in the gate if it adds enough per second to the others. The branches
that it takes stand in for the faults that it would catch. Cases that were not measured
keep their tier.
"""

import heapq
from collections import Counter
from collections.abc import Mapping

from tests.helpers.changes import ROOT
from tests.helpers.measuring import Measurement, read_measurements
from tests.helpers.tiers import TIERS, get_file, read_tiers

FAST_SECONDS = 0.25  # This includes the cost of measuring.
# With a lower rate, the gate catches more and takes longer.
MIN_GAIN_PER_SECOND = 60.0
# The first case of a function brings assertions of its own.
FUNCTION_GAIN = 25.0
# A fault in these folders gives wrong weights or loses work, and may show nothing else.
CORE = (
    "compiler/",
    "runtime/core/checkpoints/",
    "runtime/core/training/",
    "runtime/upgrade/",
)
CORE_WEIGHT = 3
# Branches do not say what these catch: they check stored files, or texts of the source.
ALWAYS = (
    "tests/releases/",
    "tests/docs/test_docstrings.py",
    "tests/test_doctests.py",
    "tests/test_layout.py",
)


def _weigh(path: str) -> int:
    return CORE_WEIGHT if path.startswith(CORE) else 1


def _get_function(case: str) -> str:
    return case.partition("[")[0]


class _Gate:
    """The cases that have been chosen so far, and what another one would add."""

    def __init__(self, measured: Mapping[str, Measurement]) -> None:
        self._measured = measured
        self._taken: dict[str, set[str]] = {}  # by test function
        self._num_functions: Counter[str] = Counter()  # by branch
        self._fixtures: set[str] = set()

    def add(self, case: str) -> None:
        new = self._list_new(case)
        self._num_functions.update(new)
        self._taken.setdefault(_get_function(case), set()).update(new)
        self._fixtures.update(self._measured[case].fixtures)

    def rate(self, case: str) -> float:
        """Returns the gain per second."""
        # A test may take a branch without checking it, so a branch still counts in a
        # second test function, and a little in the next ones.
        gain = sum(
            _weigh(branch) / (1 + self._num_functions[branch]) ** 2
            for branch in self._list_new(case)
        )
        if _get_function(case) not in self._taken:
            gain += FUNCTION_GAIN * _weigh(case.removeprefix("tests/"))
        parts = {case, *self._measured[case].fixtures} - self._fixtures
        return gain / sum((self._measured[x].seconds for x in parts), start=0.01)

    def _list_new(self, case: str) -> set[str]:
        parts = (case, *self._measured[case].fixtures)
        branches = set().union(*(self._measured[x].branches for x in parts))
        return branches.difference(self._taken.get(_get_function(case), ()))


def choose_tiers(measured: Mapping[str, Measurement]) -> dict[str, str]:
    """Returns the tier of each measured case. Every file keeps a case in the gate."""
    tiers, gate = {}, _Gate(measured)
    for case in sorted(name for name in measured if "::" in name.partition(" ")[0]):
        each = measured[case]
        seconds = sum(measured[name].seconds for name in (case, *each.fixtures))
        tiers[case] = "all" if each.is_slow or seconds > FAST_SECONDS else "fast"
        if tiers[case] == "all" and case.startswith(ALWAYS):
            tiers[case] = "gate"
        if tiers[case] != "all":
            gate.add(case)
    files = {get_file(case) for case, tier in tiers.items() if tier != "all"}
    queue = [(-gate.rate(case), case) for case in tiers if tiers[case] == "all"]
    heapq.heapify(queue)
    passed_over = []
    while queue:
        # Rates mostly fall, so only the best case needs to be rated again.
        former_rate, case = heapq.heappop(queue)
        if (rate := gate.rate(case)) < min(-former_rate, -queue[0][0] if queue else 0):
            heapq.heappush(queue, (-rate, case))
        elif rate >= MIN_GAIN_PER_SECOND or get_file(case) not in files:
            gate.add(case)
            files.add(get_file(case))
            tiers[case] = "gate"
        else:
            passed_over.append(case)
    # Such a case may have become cheap, now that another has paid for its fixture.
    for case in passed_over:
        if gate.rate(case) >= MIN_GAIN_PER_SECOND:
            gate.add(case)
            tiers[case] = "gate"
    return tiers


def main() -> None:
    """Rewrites the list, and prints the size of each tier."""
    measured = read_measurements(ROOT)
    chosen = choose_tiers(measured)
    lines = [
        f"{tier} {case}\n"
        for case, tier in sorted((read_tiers(ROOT) | chosen).items())
        # The marks already say these.
        if tier != ("all" if case in chosen and measured[case].is_slow else "fast")
    ]
    (ROOT / TIERS).write_text("".join(lines), encoding="utf-8")
    for tier in ("fast", "gate", "all"):
        cases = [case for case in chosen if chosen[case] == tier]
        parts = set(cases).union(*(measured[case].fixtures for case in cases))
        seconds = sum(measured[name].seconds for name in parts)
        print(
            f"{tier}: {len(cases):,} measured cases, {seconds:,.0f} processor seconds"
        )


if __name__ == "__main__":
    main()
