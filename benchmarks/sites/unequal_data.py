"""Held-out accuracy on the digits of sites with unequal data.

    python -m benchmarks.sites.unequal_data [SEEDS]

Eight sites, a multilayer perceptron, 400 steps of SGD. The examples lie at the sites by
each partition, and each rule is trained with the same batches. Figures are means over
the seeds, with the standard deviation; a seed draws weights, order and partition.
"""

import argparse
import os
import statistics

os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=8")

import jax

import diamond
from diamond.dsl.load import load_text

TEXT = """
scheme sites

model mlp {{ width = 64; layers = 1 }}

data digits {{ batch = 128; partition = {partition} }}

train {{ optimizer = sgd(lr = 0.1); steps = 400; seed = {seed} }}

mesh {{ site = 8 }}

replicas over site {{ consistency = {rule} }}
"""
PARTITIONS = (
    "even",
    "dirichlet(alpha = 1.0, seed = {seed})",
    "dirichlet(alpha = 0.1, seed = {seed})",
    "labels(classes = 2, seed = {seed})",
)
RULES = (
    "synchronous",
    "local(every = 10)",
    "local(every = 50)",
    "local(every = 50, correction = proximal)",
    "local(every = 50, correction = scaffold)",
)


def main(num_seeds: int) -> None:
    """Prints a table with a row for each rule and a column for each partition."""
    names = [
        f"`{partition.replace(', seed = {seed}', '')}`" for partition in PARTITIONS
    ]
    print(f"| | {' | '.join(names)} |")
    print("|---" * (len(PARTITIONS) + 1) + "|")
    for rule in RULES:
        # Partition and seed change the batches, and not the program.
        program = diamond.compile(load(rule, "even", 0))
        cells = []
        for partition in PARTITIONS:
            runs = [load(rule, partition, seed) for seed in range(num_seeds)]
            accuracies = [accuracy(program, scheme) for scheme in runs]
            spread = statistics.stdev(accuracies) if num_seeds > 1 else 0.0
            cells.append(f"{statistics.mean(accuracies):.1f} ± {spread:.1f}")
        print(f"| `{rule}` | {' | '.join(cells)} |", flush=True)


def load(rule: str, partition: str, seed: int) -> diamond.Scheme:
    """Returns the scheme of a run."""
    partition = partition.format(seed=seed)
    return load_text(TEXT.format(rule=rule, partition=partition, seed=seed))[0]


def accuracy(program: diamond.Program, scheme: diamond.Scheme) -> float:
    """Returns the held-out accuracy of a run, in percent."""
    data = diamond.open_data(scheme)
    state = program.init(jax.random.key(scheme.train.seed))
    for step in range(scheme.train.steps):
        state, _ = program.step(state, data.batch_at(step))
    return 100 * program.evaluate(state, data.held_out())["accuracy"]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", nargs="?", type=int, default=5)
    main(parser.parse_args().seeds)
