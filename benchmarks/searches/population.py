"""Test loss of a population, and of random search of equal compute.

    python -m benchmarks.searches.population [cosine | constant]

Random search is the same scheme with `replace = 0`, so both start from the same draws.
It gets further steps for what the population spends on judging its members.
The first half of the held-out text chooses members in both, and the second half, which
neither has seen, gives the figures.
"""

import argparse
import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import dataclasses
import math
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.core.data.corpus.dataset import TextDataset

SCHEME = """
model transformer { layers = 1; width = 32; heads = 2; context = 16 }
data text { batch = 16 }
train { optimizer = adamw(lr = RATE); steps = STEPS }
mesh { member = 8 }
parallelism { population(every = 150, replace = 25 %, examples = 128) over member }
vary {
  train.optimizer.PATH = 1e-4 .. 1e-1 log
  train.optimizer.weight_decay = 1e-3 .. 1.0 log
  train.optimizer.b1           = 0.5 .. 0.99
}
"""
# The rate as written, and the number of it that varies.
COMPARISONS = {
    "cosine": ("warmup_cosine(peak = 0.01, warmup = 30 steps)", "lr.peak"),
    "constant": ("0.01", "lr"),
}
# The settings were chosen on other seeds.
STEPS, SEEDS = 600, range(5, 10)


def measure_test_loss(text: str, overrides: Sequence[str]) -> float:
    """Trains a scheme, and returns the loss of its best member on unseen text."""
    session = open_session(load_text(text, overrides=overrides)[0], Path())
    data = session.data
    assert isinstance(data, TextDataset)
    held_out = data.held_out_texts[""]
    middle = len(held_out) // 2
    choosing, testing = (
        dataclasses.replace(data, held_out_texts={"": half})
        for half in (held_out[:middle], held_out[middle:])
    )
    session = dataclasses.replace(session, data=choosing)
    with tempfile.TemporaryDirectory() as folder:
        result = run_session(session, Path(folder) / "run", NoProgress())
        state = diamond.restore(session.program, Path(folder) / "run")
    assert result.member is not None
    members = session.program.evaluate_members(state, testing.held_out())
    return members[result.member]["loss"]


def count_equal_steps(text: str) -> int:
    """Returns the steps of training that cost as much as a population's run."""
    scheme = load_text(text)[0]
    steps, population = scheme.train.steps, scheme.parallelism[0].strategy
    num_judged = (steps - 1) // population.every * population.examples
    # A backward pass costs two forward passes.
    return steps + math.ceil(num_judged / (3 * scheme.data.batch))


def compare(name: str) -> None:
    """Prints a row for each seed, and how often the population is ahead."""
    rate, path = COMPARISONS[name]
    text = SCHEME.replace("RATE", rate).replace("PATH", path)
    text = text.replace("STEPS", str(STEPS))
    gains = []
    steps = count_equal_steps(text)
    at_random = ["parallelism.member.replace=0", f"train.steps={steps}"]
    print(f"{name} rate: random search takes {steps} steps")
    print("seed  random search  population")
    for seed in SEEDS:
        setting = f"train.seed={seed}"
        random = measure_test_loss(text, [setting, *at_random])
        population = measure_test_loss(text, [setting])
        gains.append(random - population)
        print(f"{seed:4}  {random:13.4f}  {population:10.4f}", flush=True)
    wins, mean = sum(gain > 0 for gain in gains), statistics.mean(gains)
    print(
        f"the population is ahead in {wins} of {len(gains)}, by {mean:.4f} on average"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("schedules", nargs="*", help=" or ".join(COMPARISONS))
    for each in parser.parse_args().schedules or COMPARISONS:
        compare(each)
