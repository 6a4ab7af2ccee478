"""How often `diamondc compare --to` calls a scheme different from itself.

    python -m benchmarks.searches.self_comparison [--trials 20]

With equal seeds both sides have the same curves, so each side gets three of its own.
"""

import argparse
from collections import Counter
from dataclasses import replace
from pathlib import Path

from diamond.compiler.cost.machine import look_up_machine
from diamond.dsl.load import load_text
from diamond.runtime.devices import prepare_devices
from diamond.runtime.tools.comparison.curves import Target
from diamond.runtime.tools.comparison.journal import Journal
from diamond.runtime.tools.comparison.measures import Entry, measure_entries
from diamond.runtime.tools.comparison.trials import Trainer

SCHEME = """
model mlp { width = 16; layers = 1 }
data digits { batch = 32 }
train { optimizer = adam(lr = 0.01); steps = 300 }
hardware { link host = 50 Mbit/s, 20 ms; device = a100 }
mesh { host = 2 }
replicas over host { }
"""
TARGET, NUM_SEEDS = Target(0.5), 3


def count_verdicts(num_trials: int) -> Counter[str | None]:
    """Compares the scheme with itself so many times, never using a seed twice."""
    prepare_devices(2)
    scheme, _ = load_text(SCHEME, "self_comparison")
    trainer = Trainer(TARGET, Journal([], print))
    candidate = trainer.inspect("mlp", scheme, Path())
    machine = look_up_machine("a100", "fp32")

    def make_entry(index: int) -> Entry:
        train = replace(scheme.train, seed=NUM_SEEDS * index)
        seeded = candidate._replace(scheme=replace(scheme, train=train))
        return Entry({(): seeded}, {(): machine})

    pairs = ([make_entry(2 * i), make_entry(2 * i + 1)] for i in range(num_trials))
    return Counter(measure_entries(p, trainer, NUM_SEEDS)[1].verdict for p in pairs)


def main() -> None:
    """Prints how often each verdict was given."""
    parser = argparse.ArgumentParser("python -m benchmarks.searches.self_comparison")
    parser.add_argument("--trials", type=int, default=20)
    for verdict, count in count_verdicts(parser.parse_args().trials).most_common():
        print(count, verdict)


if __name__ == "__main__":
    main()
