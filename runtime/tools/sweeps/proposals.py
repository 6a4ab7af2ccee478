"""Asks optuna which values to try next, and decides whether a trial is worth finishing.

optuna stores nothing. Its study is filled from the journal, and each proposal has its
own seed, so a search that was killed proposes what it would have proposed anyway.
Import this module lazily, since optuna is an optional dependency.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import optuna
from optuna import distributions
from optuna.samplers import RandomSampler, TPESampler
from optuna.trial import TrialState, create_trial

from diamond.dsl.vocabulary.vary import Choice, Domain
from diamond.runtime.tools.sweeps.trial import Trial

# This many trials are drawn at random, before the results so far guide the choice.
NUM_RANDOM = 8
# A trial is pruned only if this many finished ones can be compared with it.
NUM_PEERS = 3
NUM_DRAWS = 20
# Trials may differ in length, so optuna gets their steps scaled to this common length.
FULL_LENGTH = 10**9
_STATES = {"pruned": TrialState.PRUNED, "failed": TrialState.FAIL}


class Proposer:
    """Proposes by the tree-structured Parzen estimator, and prunes by the median.

    Args:
        domains: What may vary.
        sign: 1 if lower values are better, and else -1.
        seed: Decides the proposals.
    """

    def __init__(self, domains: Sequence[Domain], sign: int, seed: int) -> None:
        optuna.logging.set_verbosity(optuna.logging.ERROR)
        self._domains, self._sign, self._seed = domains, sign, seed
        self._space = {domain.path: _describe(domain) for domain in domains}
        self._study = optuna.create_study(direction="minimize")
        self._tried: list[dict[str, str]] = []
        self._num_trained = 0
        self._finished: list[dict[int, float]] = []

    def add(self, trial: Trial, length: int) -> None:
        """Learns from a trial that has ended, and that was to take `length` steps."""
        self._tried.append(trial.values)
        self._num_trained += trial.status != "failed"
        curve, value = self._scale(trial, length), None
        if trial.status == "diverged":  # The worst value steers proposals away.
            curve, value = {}, math.inf
        elif trial.status == "finished" and trial.value is not None:
            value = self._sign * trial.value
            self._finished += [curve] if curve else []
        frozen = create_trial(
            state=_STATES.get(trial.status, TrialState.COMPLETE),
            value=value,
            params={d.path: _parse(d, trial.values[d.path]) for d in self._domains},
            distributions=self._space,
            intermediate_values=curve,
        )
        self._study.add_trial(frozen)

    def propose(self) -> dict[str, str] | None:
        """Returns values that have not been tried, or None if there are no more."""
        for draw in range(NUM_DRAWS):
            entropy = (self._seed, len(self._tried), draw)
            seed = int(np.random.SeedSequence(entropy).generate_state(1)[0])
            # The estimator tends to repeat itself, so the later draws are random.
            if self._num_trained < NUM_RANDOM or draw >= NUM_DRAWS // 2:
                self._study.sampler = RandomSampler(seed)
            else:
                self._study.sampler = TPESampler(seed=seed, n_startup_trials=0)
            asked = self._study.ask(self._space)
            self._study.tell(asked, state=TrialState.FAIL)  # Samplers then ignore it.
            values = {d.path: _format(d, asked.params[d.path]) for d in self._domains}
            if values not in self._tried:
                return values
        return next((x for x in self._iter_grid() if x not in self._tried), None)

    def should_prune(self, trial: Trial, length: int) -> bool:
        """Whether a trial's best is worse than the median of finished ones by then.

        Trials may differ in length, so "then" is the same share of each one's steps.
        Curves are taken as straight between their points.
        """
        curve = self._scale(trial, length)
        now = max(curve)
        peers = [
            np.interp(now, list(other), list(other.values()))
            for other in self._finished
            if min(other) <= now <= max(other)
        ]
        return len(peers) >= NUM_PEERS and bool(min(curve.values()) > np.median(peers))

    def _scale(self, trial: Trial, length: int) -> dict[int, float]:
        points = sorted(trial.points.items())
        return {step * FULL_LENGTH // length: self._sign * x for step, x in points}

    def _iter_grid(self) -> Iterator[dict[str, str]]:
        # No more values of a range can be needed than there have been trials.
        count = len(self._tried) + 1
        columns = [
            d.values
            if isinstance(d, Choice)
            else [
                d.format(d.round(d.low + n) if d.is_whole else d.locate(n / count))
                for n in range(count)
            ]
            for d in self._domains
        ]
        for texts in itertools.product(*map(dict.fromkeys, columns)):
            yield dict(zip(self._space, texts, strict=True))


def _describe(domain: Domain) -> Any:
    if isinstance(domain, Choice):
        return distributions.CategoricalDistribution(domain.values)
    if domain.is_whole:
        return distributions.IntDistribution(domain.low, domain.high, domain.is_log)
    return distributions.FloatDistribution(domain.low, domain.high, domain.is_log)


def _format(domain: Domain, value: Any) -> str:
    return value if isinstance(domain, Choice) else domain.format(domain.round(value))


def _parse(domain: Domain, text: str) -> str | float:
    if isinstance(domain, Choice):
        return text
    return (int if domain.is_whole else float)(text.split()[0])
