"""Searches greedily for the best values of the `auto` settings, a group at a time.

That may miss a combination, but it traces the model for the sum of the groups'
options, and not for their product. An option of `auto over AXIS` competes at its best:
a pipeline is tuned first (`tuning.py`), and replicas on a network get their best
exchange. If `accumulate` is open, whatever does not fit gets the least that makes it.
A strategy that cannot win is ruled out before it is traced (`bounds.py`).
"""

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from diamond.compiler.backend.collector import pause_collector
from diamond.compiler.cost.money import RunCost
from diamond.compiler.plan import MeshAxis
from diamond.dsl.holes import REPLICAS
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.autoconfig import bounds, tuning
from diamond.runtime.tools.autoconfig.candidates import Candidate, Pricer, Rejection
from diamond.runtime.tools.autoconfig.cut_bits import list_fitted_codecs
from diamond.runtime.tools.autoconfig.decisions import (
    ACCUMULATE,
    Decision,
    Values,
    find_family,
    iter_combinations,
    list_exchange_options,
)
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.priors import Penalty

# An exchange is taken to need at most twice the memory of all else in a step.
_MAX_CODING_GROWTH = 3
# Nor does it need more than so many copies of the trained parameters.
_MAX_CODING_COPIES = 16
# Among exchanges that do not fit, so many are tried with a greater `accumulate`.
_NUM_SPLIT = 3
# Other microbatches are taken to save at most this share of the time to compute.
_MAX_TUNING_GAIN = 0.3

Result = Candidate | Rejection
PriceFn = Callable[[Values], Result]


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

    Attributes:
        may_accumulate: Whether the search chooses `accumulate` freely.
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
        # Each decision, with what its options resulted in, and with the winner.
        self._settled: list[tuple[Decision, list[Result], Candidate]] = []
        holes = (hole for each in decisions for hole in each.holes)
        self.may_accumulate = any(x.path == ACCUMULATE and not x.domain for x in holes)

    @pause_collector()
    def run(self) -> Candidate:
        """Returns the best candidate, or the closest if none fits memory and budget.

        Raises:
            SchemeError: If no values make the file valid.
            InvalidSchemeError: If none make it fit its model or data.
        """
        if guess := {k: x for each in self.decisions for k, x in each.guess.items()}:
            self.pricer.trace_stages(
                {**next(iter_combinations(self.decisions)), **guess}
            )
        # Reversed, so that the decisions that come first keep their first option.
        best = _find_first(self._price, {}, self.decisions[::-1])
        if isinstance(best, Rejection):
            raise best.error
        for decision in self.decisions:
            if decision.holes[0].path == ACCUMULATE and self.may_accumulate:
                # The other decisions raise it as they go, if there are any.
                best = self._fit([best]) if len(self.decisions) == 1 else best
                continue
            kind = "layouts" if decision.is_layout else "exchanges"
            what = f"values of `{decision.holes[0].kind}`"
            what = f"{kind} over {decision.axis}" if decision.axis else what
            self._note(f"pricing {len(decision.options)} {what}")
            if decision.is_free_strategy:
                results = list(self._try_strategies(best, decision))
                best = self.choose([*results, best])[0]
            elif decision.holes[0].kind == "remat":
                results = list(self._try_remats(best, decision))
                best = self.choose([*results, best])[0]
            else:
                results = list(self._price_options(best.values, decision))
                results += self._fit_bits(results, decision)
                best = self._fit([*results, best])
            self._settled.append((decision, results, best))
        return self.choose([best])[0]

    def choose(self, results: Iterable[Result], count: int = 1) -> list[Candidate]:
        """Returns the best candidates of different families. The first is traced."""
        results = list(results)
        while True:
            families: dict[Hashable, Candidate] = {}
            for each in self._sort(results):
                families.setdefault(find_family(each.values), each)
            chosen = list(families.values())[:count]
            # Coding only makes a candidate worse, so that of the rest can wait.
            rough = [x for x in chosen[:1] if x.scaled_at]
            rough += filter(self._is_too_rough, chosen)
            if not rough:
                return chosen
            self._priced[_key(rough[0].values)] = self.pricer.refine(rough[0])

    def list_candidates(self) -> list[Candidate]:
        """Returns all legal candidates that were priced, the best first."""
        return self._sort(self._priced.values())

    def find_plain(self, best: Candidate) -> Candidate:
        """Returns `best` with the exchanges that change training the least."""
        for decision in self.decisions:
            if not decision.is_layout:
                results = self._price_options(best.values, decision)
                best = next(each for each in results if isinstance(each, Candidate))
            elif decision.is_free_strategy:
                plain = self._price(_drop_exchange(best.values, decision))
                best = plain if isinstance(plain, Candidate) else best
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
        alternatives = []
        for decision, results, winner in self._settled:
            is_last = decision is self._settled[-1][0]
            [winner] = self._sort([best if is_last else winner])
            for result in map(self._update, results):
                option = _select(result.values, decision)
                if option != _select(winner.values, decision):
                    alternatives.append(Alternative(decision, option, result, winner))
        return alternatives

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
            scaled = each.scale(penalty)
            self._priced[_key(each.values)] = self.pricer.reprice(each, scaled)

    def get_run(self, candidate: Candidate) -> RunCost:
        """Returns the engine and the tariff that serve the goal best."""
        return min(candidate.runs, key=self.goal.rank_run)

    def fits(self, candidate: Candidate) -> bool:
        """Whether a candidate's memory, as far as it is known, fits on a device."""
        return candidate.memory <= self.pricer.count_usable_bytes(candidate)

    def _is_too_rough(self, candidate: Candidate) -> bool:
        """Whether the temporaries of a candidate's exchanges could change its rank."""
        plans = [stage.plan for stage in candidate.stages] or [candidate.plan]
        trained = sum(t.nbytes for x in plans for t in x.local_tensors if t.is_updated)
        memory = candidate.memory
        most = min(_MAX_CODING_GROWTH * memory, memory + _MAX_CODING_COPIES * trained)
        # What does not fit even without them needs no closer look.
        matters = self.fits(candidate) != self.fits(candidate._replace(memory=most))
        matters |= self.goal.objective == "memory"
        return matters and not candidate.counts_coding and not candidate.scaled_at

    def rank(self, candidate: Candidate) -> tuple[float, ...]:
        """Returns a key by which better candidates sort first."""
        run = self.get_run(candidate)
        excess, *costs = self.goal.rank_run(run)
        costs = [cost * candidate.caution for cost in costs]
        memory = max(candidate.memory / self.pricer.count_usable_bytes(candidate), 1)
        if self.goal.objective == "memory":
            costs.insert(0, candidate.memory)
        # The step tells apart runs that interruptions would never let end.
        return memory, candidate.penalty is None, excess, *costs, run.step.seconds

    def _find_pace(self, rival: Candidate | None) -> float:
        """Returns the seconds of an exact step beyond which nothing beats a rival."""
        is_timed = self.goal.objective != "memory"
        if not (is_timed and rival and rival.penalty and self.fits(rival)):
            return math.inf
        # The slower tariff counts, since the other candidate may be cheaper at it.
        runs = (x for x in rival.runs if x.engine == self.get_run(rival).engine)
        return rival.caution * max(x.seconds for x in runs) / max(rival.plan.steps, 1)

    def _try_strategies(self, best: Candidate, decision: Decision) -> Iterator[Result]:
        """Yields each strategy over an axis at its best, or why it cannot win."""
        axis = decision.axis
        assert axis is not None
        # Each strategy gets the `accumulate` that it needs itself.
        start = {**best.values, ACCUMULATE: "1"} if self.may_accumulate else best.values
        for option in decision.options:
            price = partial(self._price_within_bounds, axis=axis, rival=best)
            result = self._price_option({**start, **option}, decision, price)
            if isinstance(result, Candidate):
                result = self._develop(result, axis, best)
                best = self._sort([best, result])[0]
            yield result
            is_legal = isinstance(result, Candidate)
            if self.goal.takes_first_fit and is_legal and self.fits(best):
                return

    def _price_within_bounds(self, own: Values, axis: str, rival: Candidate) -> Result:
        """Prices a strategy, unless arithmetic shows that it loses to a rival."""
        if _key(own) not in self._priced:
            pace = self._find_pace(rival)
            if reason := bounds.rule_out(self.pricer, own, axis, rival, pace):
                return Rejection(own, InvalidSchemeError(reason))
        return self._price(own)

    def _try_remats(self, best: Candidate, decision: Decision) -> Iterator[Result]:
        """Yields each `remat` at its best, or why it cannot win."""
        start, reason = best.values, None
        for option in decision.options:
            own = {**start, **option}
            if reason and _key(own) not in self._priced:
                yield Rejection(own, InvalidSchemeError(reason))
                continue
            result = self._price_option(own, decision, self._price)
            if isinstance(result, Candidate):
                result = self._develop(result, None, best)
                # The options keep more and more, unless `vary` lists them.
                if not decision.holes[0].domain:
                    reason = bounds.rule_out_keeping_more(self.pricer, result, best)
                best = self._sort([best, result])[0]
            yield result

    def _fit_bits(self, results: list[Result], decision: Decision) -> list[Result]:
        """Returns the best result with bits for each cut, if its codec is open."""
        holes = (x for x in decision.holes if x.kind == "pipeline_compression")
        hole = next((x for x in holes if not x.domain), None)
        if hole is None or not (ranked := self._sort(results)):
            return []
        return [
            self._price({**ranked[0].values, hole.path: codec})
            for codec in list_fitted_codecs(ranked[0], self.pricer.machine)
            if all(option[hole.path] != codec for option in decision.options)
        ]

    def _develop(self, own: Candidate, axis: str | None, rival: Candidate) -> Candidate:
        """Returns a layout with the best of the settings that it leaves open."""
        if (1 - _MAX_TUNING_GAIN) * own.runs[0].step.compute > self._find_pace(rival):
            return own
        for decision in self.decisions:
            if decision.axis and decision.is_free_strategy:
                own = self.tune_pipeline(own, decision.axis)
        if not axis or not tuning.wants_exchange(own, axis):
            return self._fit([own], rival)
        # Until replicas have their exchange, their time says nothing about the rival.
        if not self.fits(own := self._fit([own])):
            return own
        lossy = list_exchange_options(axis)[1:]
        self._note(f"pricing {len(lossy)} exchanges over {axis}")
        results = (self._price({**own.values, **option}) for option in lossy)
        return self._fit([own, *results], rival)

    def tune_pipeline(self, start: Candidate, axis: str) -> Candidate:
        """Changes one setting of a pipeline at a time, for as long as that helps."""
        path = f"parallelism.{axis}"
        tried: dict[str, Result] = {start.values[path]: start}
        while True:
            best = self._sort(tried.values())[0]
            groups = tuning.iter_nearby_pipelines(best, axis, self.pricer)
            if group := next((each for each in groups if each - tried.keys()), None):
                tried |= {x: self._price({**best.values, path: x}) for x in group}
            elif best.scaled_at:
                self._priced[_key(best.values)] = self.pricer.refine(best)
            else:
                return best

    def _fit(self, results: list[Result], rival: Candidate | None = None) -> Candidate:
        """Returns the best result, once the fastest have an `accumulate` that fits."""
        best = self.choose(results)[0]
        is_timed = self.goal.objective != "memory"
        fastest = sorted(self._sort(results), key=lambda x: self.rank(x)[1:])
        for each in fastest[:_NUM_SPLIT] if self.may_accumulate else ():
            before = None
            while not (is_timed and self.fits(each)):
                # A greater `accumulate` makes nothing faster.
                leader = self._sort([best, rival or best])[0]
                is_slower = self.rank(each)[1:] > self.rank(leader)[1:]
                usable = is_timed * self.pricer.count_usable_bytes(each)
                count = tuning.find_next_accumulate(each, before, usable)
                if not count or (is_timed and is_slower and self.fits(leader)):
                    break
                result = self._price({**each.values, ACCUMULATE: str(count)})
                if isinstance(result, Rejection):
                    break
                before, each = each, self.choose([result])[0]
                best = self._sort([best, each])[0]
        return best

    def _price_options(self, values: Values, decision: Decision) -> Iterator[Result]:
        """Yields what each option of a decision gives, if the other values stay."""
        for option in decision.options:
            yield self._price_option({**values, **option}, decision, self._price)

    def _price_option(self, own: Values, decision: Decision, price: PriceFn) -> Result:
        """Prices values with the first legal layouts among the later decisions."""
        later = self.decisions[self.decisions.index(decision) + 1 :]
        layouts = [each for each in later if each.is_layout and len(each.options) > 1]
        return _find_first(price, own, layouts)

    def _price(self, values: Values) -> Result:
        if _key(values) not in self._priced:
            self._priced[_key(values)] = self.pricer.price(values, may_scale=True)
        return self._priced[_key(values)]

    def _update(self, result: Result) -> Result:
        """Returns a result with all that has been learned of it since."""
        return self._priced.get(_key(result.values), result)

    def _sort(self, results: Iterable[Result]) -> list[Candidate]:
        """Returns the legal results as they are known now, the best first."""
        legal = (x for x in map(self._update, results) if isinstance(x, Candidate))
        return sorted(legal, key=self.rank)


def _find_first(price: PriceFn, values: Values, later: Sequence[Decision]) -> Result:
    """Returns the first legal way to add options to values, or the first error."""
    rejections = []
    for options in iter_combinations(later):
        result = price({**values, **options})
        if isinstance(result, Candidate):
            return result
        rejections.append(result)
    return rejections[0]


def _drop_exchange(values: Values, decision: Decision) -> Values:
    """Returns values without the exchange that an open strategy has been given."""
    prefix = f"{REPLICAS}.{decision.axis}."
    return {path: text for path, text in values.items() if not path.startswith(prefix)}


def _select(values: Values, decision: Decision) -> Values:
    """Returns the values that a decision has settled."""
    paths = {hole.path for hole in decision.holes}
    if decision.is_free_strategy:
        paths |= values.keys() - _drop_exchange(values, decision).keys()
    return {path: text for path, text in values.items() if path in paths}


def _key(values: Values) -> Hashable:
    return frozenset(values.items())
