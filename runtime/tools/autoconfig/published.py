"""Looks up published costs in convergence.

The trials behind `priors.py` hold for small, short runs. A larger run gets a figure
only if it is near a published one. Otherwise its cost is not known: the run keeps
its length, and a guess serves only to rank it (`Penalty.caution`).

`published.json` has the final losses of language models that were pretrained with
AdamW, each beside that of synchronous training on as many tokens. A source is an arXiv
number. One that is marked as second-hand was read through others' notes on it.

    2503.09799  Charles et al., Scaling Laws for DiLoCo, 2025: tables 4 and 5
    2501.18512  Douillard et al., Streaming DiLoCo, 2025: tables 5 and 6
    2407.07852  Jaghouar et al., OpenDiLoCo, 2024: tables 1 and 2, as logarithms
    2508.15706  Sarfi et al., SparseLoCo, 2025: tables 1, 4 and 7 of version 3
"""

import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

from diamond.dsl import vocabulary as terms
from diamond.dsl.vocabulary import Local, Nesterov, Replicas, Scheme, TileTopK
from diamond.dsl.vocabulary.queries.roles import find_adaptive_period
from diamond.dsl.vocabulary.queries.stages import get_bottleneck
from diamond.runtime.tools.autoconfig import priors
from diamond.runtime.tools.autoconfig.priors import EXACT, Penalty
from diamond.runtime.tools.autoconfig.priors_table import LEAST_EXCESS, MAX_RATIO

# The trials are taken to hold up to here. That is a few times the largest model and the
# longest run on which they were checked.
MAX_SMALL_PARAMETERS = 5_000_000
MAX_SMALL_STEPS = 10_000
# The loss falls with the parameters to the power of 0.0953 if the tokens grow alike
# (Charles et al., table 7), and so with the compute to half of that power. This turns a
# gap in the loss into the further steps that close it.
LOSS_EXPONENT = 0.0953 / 2
# A run is near another within these factors of its parameters, members, period and
# density.
REACH = (8, 2, 2, 2)
# Outer momentum and decaying feedback each remember 10 to 20 rounds, so results say
# nothing of a run that ends soon after.
MIN_ROUNDS = 40
# Most published runs have one of these periods.
USUAL_PERIODS = (30, 100)
# The next three are excesses, which are logarithms of a penalty. A loss that is given
# with two decimals leaves about this much open.
ROUNDING = 0.08
# A doubled period costs about this much in the twelve pairs of Streaming DiLoCo.
PER_DOUBLED_PERIOD = 0.1
# Each further `REACH` away from all runs is ranked as costing this much. It is about
# the steepest trend in the table, that of SparseLoCo's density.
PER_REACH = 0.35


class Setup(NamedTuple):
    """What runs are compared by. The density is 1 for DiLoCo, and else SparseLoCo's."""

    parameters: float
    members: float
    every: float
    density: float


class Result(NamedTuple):
    """A published run, with the logarithm of its penalty."""

    source: str
    setup: Setup
    excess: float

    def list_gaps(self, other: Setup) -> list[float]:
        """Returns the distance in each field of a setup, where 1 is its `REACH`."""
        fields = zip(self.setup, other, REACH, strict=True)
        return [abs(math.log(a / b, reach)) for a, b, reach in fields]


def is_small(scheme: Scheme, num_parameters: int) -> bool:
    """Whether a run is near the trials. Its epochs must have been turned into steps."""
    steps = scheme.train.steps
    return num_parameters <= MAX_SMALL_PARAMETERS and steps <= MAX_SMALL_STEPS


def scale_penalty(small: Penalty, scheme: Scheme, num_parameters: int) -> Penalty:
    """Returns the penalty of a run, given the one that a tiny model has."""
    penalty = small
    # The trials have a constant learning rate, under which no period would adapt.
    adapts = find_adaptive_period(scheme) is not None
    if adapts or not is_small(scheme, num_parameters):
        penalty, rest = EXACT, small
        for members, block in priors.iter_lossy_exchanges(scheme):
            if setup := _find_setup(scheme, block, num_parameters, members):
                penalty = look_up(setup, read_results())
                if block.compression != terms.NoCompression():
                    # The papers find that quantizing is free, but exactness wins a tie.
                    caution = penalty.caution * math.exp(LEAST_EXCESS)
                    penalty = penalty._replace(caution=caution)
                others = tuple(x for x in scheme.replicas if x != block)
                scheme = replace(scheme, replicas=others)
                rest = priors.estimate_penalty(scheme)
                break  # No published run has rounds over two axes.
        if rest != EXACT:
            # The guess errs on the high side, so that a known exchange is preferred.
            guess = max(rest.factor, 1) ** (1 + priors.TRANSFER)
            # The trials are too short to show what a longer period costs.
            rules = (x.consistency for _, x in priors.iter_lossy_exchanges(scheme))
            doublings = sum(math.log2(x.every) for x in rules if isinstance(x, Local))
            guess *= math.exp(PER_DOUBLED_PERIOD * doublings)
            what = "a period that adapts" if adapts else "such messages at this size"
            penalty = _add_unknown(penalty, f"for {what}", guess)
    if get_bottleneck(scheme):
        # All candidates have the same bottleneck, so it plays no part in the ranking.
        return _add_unknown(penalty, "against the model without a bottleneck", 1.0)
    return penalty


def look_up(setup: Setup, results: Sequence[Result]) -> Penalty:
    """Returns the penalty that the published runs of the same method suggest."""
    alike = [x for x in results if (x.setup.density < 1) == (setup.density < 1)]
    # Papers differ by more than periods do, but within each paper a longer period costs
    # more. So a period is never taken to be cheaper than a shorter, usual one.
    periods = [setup.every, *(x for x in USUAL_PERIODS if x < setup.every)]
    blends = [_blend(setup._replace(every=every), alike) for every in periods]
    excess = max(LEAST_EXCESS, *(mean for mean, _ in blends))
    _, near = blends[0]
    # Without this, the longest period within reach would always look free.
    longest = min(max(x.setup.every for x in near), USUAL_PERIODS[-1])
    risk = PER_DOUBLED_PERIOD * max(math.log2(setup.every / longest), 0)
    if beyond := _measure_beyond(near[0], setup):
        guess = math.exp(excess + risk + PER_REACH * beyond)
        return _add_unknown(EXACT, "this far from the published runs", guess)
    used = {*near, *max(blends)[1]}
    sources = ", ".join(sorted({x.source for x in used}))
    excesses = [excess, *(x.excess for x in used)]
    return Penalty(
        math.exp(excess),
        math.exp(min(excesses) - ROUNDING),
        math.exp(max(excesses) + ROUNDING),
        f"from the losses of like runs with tuned rates, in arXiv {sources}",
        caution=math.exp(risk),
    )


@cache
def read_results() -> list[Result]:
    """Returns the published runs that ship with the package."""
    return [
        Result(
            row["source"],
            Setup(*(row[name] for name in Setup._fields)),
            math.log(row["loss"] / row["baseline"]) / LOSS_EXPONENT,
        )
        for row in json.loads(Path(__file__).with_suffix(".json").read_bytes())
    ]


def _blend(setup: Setup, results: Sequence[Result]) -> tuple[float, list[Result]]:
    """Returns a mean excess, and its runs: those within reach, or else the nearest."""
    least = min(_measure_beyond(x, setup) for x in results)
    near = [x for x in results if _measure_beyond(x, setup) == least]
    # Nearer runs weigh more, and an equal one nearly decides alone.
    weights = [(math.hypot(*x.list_gaps(setup)) + 0.1) ** -2 for x in near]
    return statistics.fmean([x.excess for x in near], weights), near


def _measure_beyond(result: Result, setup: Setup) -> float:
    """Returns how far a setup lies outside a run's reach, or 0 if it lies within."""
    return sum(max(gap - 1, 0) for gap in result.list_gaps(setup))


def _find_setup(
    scheme: Scheme, block: Replicas, num_parameters: int, members: int
) -> Setup | None:
    """Returns the setup of an exchange, if it pretrains with DiLoCo or SparseLoCo."""
    train, rule, codec = scheme.train, block.consistency, block.compression
    if not (
        isinstance(scheme.model, terms.Transformer)
        and not (train.pretrained or train.adapt)
        and train.optimizer.name in ("adam", "adamw")
        and priors.takes_mean(block)
        and isinstance(rule, Local)
        and train.steps >= MIN_ROUNDS * rule.every
    ):
        return None
    if isinstance(codec, TileTopK) and codec.bits >= 2 and codec.density < 1:
        sparse = TileTopK(codec.density, bits=codec.bits, decay=0.95)
        setup = Setup(num_parameters, members, rule.every, codec.density)
        return setup if (rule, codec) == (Local(rule.every), sparse) else None
    # Streaming DiLoCo adds fragments, a short delay and a merge of up to one half.
    whole = replace(rule, fragments=1, delay=0, merge=0.0, progress="merge")
    is_diloco = (
        isinstance(rule.outer, Nesterov)
        and 0.4 <= rule.outer.lr <= 1
        and whole == Local(rule.every, Nesterov(rule.outer.lr, momentum=0.9))
        and rule.delay <= rule.every / 20
        and rule.merge <= 0.5
        and isinstance(
            codec, terms.NoCompression | terms.Cast | terms.Int8 | terms.Int4
        )
    )
    return Setup(num_parameters, members, rule.every, 1) if is_diloco else None


def _add_unknown(penalty: Penalty, what: str, guess: float) -> Penalty:
    """Adds a part that does not lengthen the run, and is ranked as costing `guess`."""
    known = "" if penalty == EXACT else f"{penalty.basis}; "
    return penalty._replace(
        high=max(penalty.high, MAX_RATIO),
        basis=f"{known}not known {what}",
        caution=penalty.caution * guess,
        is_known=False,
    )
