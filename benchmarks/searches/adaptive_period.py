"""Held-out loss and bytes of six fixed periods, and of the rules that choose a period.

    python -m benchmarks.searches.adaptive_period

Each row takes the setting with the lowest loss on a tuning seed, and is then trained on
five other seeds. The rows share these, so their differences are paired by seed. The
adaptive rows start from the period and the rate of the best fixed row, and are tuned
within its bytes.
"""

import argparse
import functools
import math
import statistics
import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import jax

from diamond.dsl.diagnostics.wording import format_table
from diamond.dsl.load import load_text
from diamond.runtime.assembly.loading import load_data
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.processes import ALONE
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.training.session import Session

STEPS = 512
SCHEME = """
model transformer {{ layers = 1; width = 32; heads = 2; context = 16 }}
data text {{ batch = 32 }}
train {{
  optimizer = adamw(lr = warmup_cosine(peak = {rate}, warmup = 32 steps))
  steps = {steps}
}}
mesh {{ site = 4 }}
replicas over site {{ consistency = local({rule}) }}
"""
PERIODS = (2, 4, 8, 16, 32, 64)
RATES = (0.01, 0.02, 0.04, 0.08)
TUNING_SEED, SEEDS = 100, range(5)
T_QUANTILE = 2.776  # Student's t for 95 % and five seeds.
BY_RATE = "every = {}, adaptive = by_rate(longer = {}, growth = {})"
BY_LOSS = "every = {}, adaptive = by_loss(longer = {})"


class Setting(NamedTuple):
    """The arguments of `local`, and the peak learning rate."""

    rule: str
    rate: float


class Outcome(NamedTuple):
    """The final held-out loss, and the bytes that a site sent."""

    loss: float
    sent_bytes: float


@functools.cache
def _open(setting: Setting) -> Session:
    scheme, _ = load_text(SCHEME.format(steps=STEPS, **setting._asdict()))
    session = open_session(scheme, Path())
    session.certify()
    return session


@functools.cache
def train(setting: Setting, seed: int) -> Outcome:
    """Trains one seed, with the programs that all seeds of a setting share."""
    program = _open(setting).program
    scheme = replace(program.scheme, train=replace(program.scheme.train, seed=seed))
    data, _ = load_data(scheme, ReadOptions(), None, ALONE)
    state = program.init(jax.random.key(seed))
    for step in range(STEPS):
        state, _ = program.step(state, data.batch_at(step))
    sent_bytes = STEPS * program.plan_for(state).wire_bytes()["site"]
    outcome = Outcome(program.evaluate(state, data.held_out())["loss"], sent_bytes)
    print(setting, seed, outcome, file=sys.stderr, flush=True)
    return outcome


def tune(settings: Iterable[Setting], max_bytes: float = math.inf) -> Setting:
    """Returns the setting with the lowest loss on the tuning seed, within a budget."""
    outcomes = {setting: train(setting, TUNING_SEED) for setting in settings}
    allowed = [each for each in outcomes if outcomes[each].sent_bytes <= max_bytes]
    return min(allowed, key=lambda setting: outcomes[setting].loss)


def _list_losses(setting: Setting) -> list[float]:
    return [train(setting, seed).loss for seed in SEEDS]


def _list_rules(every: int) -> list[list[str]]:
    """Returns the rules that each adaptive row is tuned over, given a fixed period."""
    longer = [period for period in PERIODS if period > every]
    return [
        [BY_RATE.format(every, longer, 0.1)],
        [BY_RATE.format(every, longer, growth) for growth in (0.25, 0.5)],
        [BY_RATE.format(every, longer, 1)],
        [BY_RATE.format(every // 2, [every, *longer], g) for g in (1.2, 1.3)],
        [BY_LOSS.format(every, longer[:count]) for count in (1, 2)],
    ]


def main() -> None:
    """Prints a row for each fixed period and each rule."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    fixed = [tune(Setting(f"every = {n}", rate) for rate in RATES) for n in PERIODS]
    best = min(fixed, key=lambda setting: sum(_list_losses(setting)))
    budget = train(best, TUNING_SEED).sent_bytes
    adaptive = [
        tune((Setting(rule, best.rate) for rule in rules), budget)
        for rules in _list_rules(PERIODS[fixed.index(best)])
    ]
    rows = [
        ["local", "peak rate", "loss", "above the best fixed", "MB sent", "as good"]
    ]
    for setting in (*fixed, *adaptive):
        losses = _list_losses(setting)
        gaps = [a - b for a, b in zip(losses, _list_losses(best), strict=True)]
        error = T_QUANTILE * statistics.stdev(gaps) / len(gaps) ** 0.5
        sent_bytes = statistics.fmean(train(setting, s).sent_bytes for s in SEEDS)
        is_cheap = sent_bytes <= budget
        gap = statistics.fmean(gaps)
        verdict = "yes" if gap <= 0 else "within the interval" if gap <= error else "no"
        rows.append(
            [
                setting.rule,
                f"{setting.rate:g}",
                f"{statistics.fmean(losses):.4f}",
                f"{gap:+.5f} ± {error:.5f}",
                f"{sent_bytes / 1e6:.2f}",
                verdict if is_cheap else "no: more bytes",
            ]
        )
    print("\n".join(format_table(rows)))


if __name__ == "__main__":
    main()
