"""Finds the best candidate by settling one decision after the other.

With one decision that is a complete search. With several it may miss a combination,
but it traces the model for the sum of their options, and not for their product.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

from diamond.compiler.cost.money import RunCost
from diamond.compiler.plan import MeshAxis
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.planning.candidates import Candidate, Pricer, Rejection
from diamond.runtime.planning.decisions import (
    Decision,
    Values,
    find_family,
    iter_combinations,
)
from diamond.runtime.planning.goals import Goal
from diamond.runtime.planning.priors import Penalty

# An exchange is taken to need at most twice the memory of all else in a step.
_MAX_CODING_GROWTH = 3


class Alternative(NamedTuple):
    """An option that lost: what it results in, and the candidate that it lost to."""

    decision: Decision
    option: Values
    result: Candidate | Rejection
    winner: Candidate


class Search:
    """The candidates of one file that have been priced, in the order of a goal.

    Args:
        decisions: What is open, in the order in which to settle it.
        pricer: Prices the file with values.
        goal: What makes a candidate better.
        note: Receives progress.
    """

    def __init__(
        self,
        decisions: Sequence[Decision],
        pricer: Pricer,
        goal: Goal,
        note: LogFn = no_log,
    ) -> None:
        self.decisions, self.pricer, self.goal = decisions, pricer, goal
        self._note = note
        self._priced: dict[Hashable, Candidate | Rejection] = {}
        self._winners: list[Values] = []

    def run(self) -> Candidate:
        """Returns the best candidate, or the closest if none fits memory and budget.

        Raises:
            SchemeError: If no values make the file valid.
            InvalidSchemeError: If none make it fit its model or data.
        """
        # Reversed, so that the decisions that come first keep their first option.
        best = self._price_first({}, self.decisions[::-1])
        if isinstance(best, Rejection):
            raise best.error
        for decision in self.decisions:
            kind = "layouts" if decision.is_layout else "exchanges"
            what = (
                f"{kind} over {decision.axis}" if decision.axis else "kinds of `remat`"
            )
            self._note(f"pricing {len(decision.options)} {what}")
            best = self.choose(self._price_options(best, decision))[0]
            self._winners.append(best.values)
        return self.choose([best])[0]

    def choose(
        self, results: Iterable[Candidate | Rejection], count: int = 1
    ) -> list[Candidate]:
        """Returns the best candidates of different families."""
        keys = [_key(each.values) for each in results if isinstance(each, Candidate)]
        while True:
            families: dict[Hashable, Candidate] = {}
            for each in sorted(map(self._get_candidate, keys), key=self._rank):
                families.setdefault(find_family(each.values), each)
            chosen = list(families.values())[:count]
            # Coding only makes a candidate worse, so that of the rest can wait.
            rough = next(filter(self._is_too_rough, chosen), None)
            if rough is None:
                return chosen
            self._priced[_key(rough.values)] = self.pricer.count_coding(rough)

    def list_candidates(self) -> list[Candidate]:
        """Returns all legal candidates that were priced, the best first."""
        legal = (x for x in self._priced.values() if isinstance(x, Candidate))
        return sorted(legal, key=self._rank)

    def find_plain(self, best: Candidate) -> Candidate:
        """Returns `best` with the exchanges that change training the least."""
        for decision in self.decisions:
            if not decision.is_layout:
                results = self._price_options(best, decision)
                best = next(each for each in results if isinstance(each, Candidate))
        return self.choose([best])[0]

    def find_link(self, candidate: Candidate) -> MeshAxis | None:
        """Returns the outermost open axis, or else the outermost one with a link."""
        names = {decision.axis for decision in self.decisions}
        linked = [axis for axis in candidate.plan.axes if axis.bandwidth]
        return min(linked, key=lambda axis: axis.name not in names, default=None)

    def list_alternatives(self, best: Candidate) -> list[Alternative]:
        """Returns the options that lost, each as it was when it was decided.

        Those of the last decision are held against `best`, which a measurement may
        have changed.
        """
        winners = [self._get_candidate(_key(x)) for x in self._winners[:-1]] + [best]
        return [
            Alternative(decision, option, result, winner)
            for decision, winner in zip(self.decisions, winners, strict=False)
            for option, result in zip(
                decision.options, self._price_options(winner, decision), strict=True
            )
            if result.values != winner.values
        ]

    def set_penalties(
        self, candidates: Sequence[Candidate], penalties: Sequence[Penalty | None]
    ) -> None:
        """Replaces priors by measurements, where None is a loss that was not reached.

        Candidates that were not measured rank last from then on.
        """
        measured = {_key(each.values) for each in candidates}
        for each in self.list_candidates():
            if _key(each.values) not in measured:
                self._priced[_key(each.values)] = each._replace(penalty=None)
        for each, penalty in zip(candidates, penalties, strict=True):
            self._priced[_key(each.values)] = self.pricer.reprice(each, penalty)

    def get_run(self, candidate: Candidate) -> RunCost:
        """Returns the engine and the tariff that serve the goal best."""
        return min(candidate.runs, key=self.goal.rank_run)

    def fits(self, candidate: Candidate) -> bool:
        """Whether a candidate's memory, as far as it is known, fits on a device."""
        return candidate.memory <= self.pricer.count_usable_bytes(candidate)

    def _is_too_rough(self, candidate: Candidate) -> bool:
        """Whether the temporaries of a candidate's exchanges could change its rank."""
        most = candidate._replace(memory=_MAX_CODING_GROWTH * candidate.memory)
        matters = self.goal.objective == "memory" or not self.fits(most)
        return matters and not candidate.counts_coding

    def _rank(self, candidate: Candidate) -> tuple[float, ...]:
        run = self.get_run(candidate)
        excess, *costs = self.goal.rank_run(run)
        memory = max(candidate.memory / self.pricer.count_usable_bytes(candidate), 1)
        if self.goal.objective == "memory":
            costs.insert(0, candidate.memory)
        # The step tells apart runs that interruptions would never let end.
        return memory, candidate.penalty is None, excess, *costs, run.step.seconds

    def _price_options(
        self, start: Candidate, decision: Decision
    ) -> Iterator[Candidate | Rejection]:
        """Yields what each option gives, with the first legal layouts that follow."""
        later = self.decisions[self.decisions.index(decision) + 1 :]
        layouts = [each for each in later if each.is_layout]
        for option in decision.options:
            yield self._price_first({**start.values, **option}, layouts)

    def _price_first(
        self, values: Values, decisions: Sequence[Decision]
    ) -> Candidate | Rejection:
        """Returns the first legal way to add options to values, or the first error."""
        rejections = []
        for options in iter_combinations(decisions):
            result = self._price({**values, **options})
            if isinstance(result, Candidate):
                return result
            rejections.append(result)
        return rejections[0]

    def _price(self, values: Values) -> Candidate | Rejection:
        if _key(values) not in self._priced:
            self._priced[_key(values)] = self.pricer.price(values)
        return self._priced[_key(values)]

    def _get_candidate(self, key: Hashable) -> Candidate:
        candidate = self._priced[key]
        assert isinstance(candidate, Candidate)
        return candidate


def _key(values: Values) -> Hashable:
    return frozenset(values.items())
