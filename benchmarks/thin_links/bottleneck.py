"""What a bottleneck costs in steps, and saves in bytes, when a model trains anew.

    python -m benchmarks.thin_links.bottleneck
        [--width 128] [--optimizer adamw] [--report]

Four blocks learn the default text, as four stages on virtual devices. Three models take
part: the `plain` one, one with a `bottleneck` of an eighth of the width and a codec
after each block, and the last stage `alone`, which is what a boundary that carried
nothing would leave.

Each model gets the same six trials on the tuning seed, which are judged by the held-out
loss after `PLAIN_STEPS` steps. At the larger width, each gets three more, which scale
the rate of its winner. The winners then train on three seeds that chose nothing. The
target of a seed is the plain model's loss after `PLAIN_STEPS` steps. The rate stays
constant and a moving average is judged, so no schedule knows the length of a run. All
of it takes hours, and goes on from its journal after a stop.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=4")

import argparse
import itertools
import math
import statistics
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import jax

import diamond
from benchmarks.common.not_measured import NotMeasuredError
from benchmarks.common.paths import RESULTS
from benchmarks.thin_links.frontier.contenders import (
    AVERAGE_DECAY,
    FIRST_LR,
    FRESH_SEEDS,
    OPTIMIZERS,
    WARMUP_STEPS,
)
from benchmarks.thin_links.frontier.contest import JUDGED
from diamond.dsl.load import load_text
from diamond.runtime.devices import keep_memory
from diamond.runtime.tools.comparison.curves import (
    NO_TARGET,
    Judge,
    Point,
    Spacing,
    Target,
    count_steps_to,
    follow,
)
from diamond.runtime.tools.comparison.journal import Journal

JOURNAL = RESULTS / "bottleneck.jsonl"
WIDTHS, MODELS = (128, 256), ("plain", "bottleneck", "alone")
CODEC = "rotated(bits = 4)"
NUM_STAGES, NUM_MICROBATCHES, BATCH, CONTEXT = 4, 4, 16, 64
# The steps that set the target, and those after which another model gives up.
PLAIN_STEPS, MAX_STEPS = 300, 900
SPACING = Spacing(first=100, usual=100, least=5, most=100, is_relative=False)
TEXT = """
scheme bottleneck
model transformer {{
  layers = {layers}; width = {width}; heads = {heads}; context = {context}; mlp = gelu
  {boundary}
}}
data text {{ batch = {batch} }}
train {{
  optimizer = {optimizer}
  average = ema(decay = {decay}); steps = {steps}; seed = {seed}
  precision = {precision}
}}
{stages}
"""


class Trial(NamedTuple):
    """One training. `codec` applies to the model with a bottleneck alone."""

    model: str
    width: int
    optimizer: str
    codec: str
    lr: float
    momentum: float = 0.9
    seed: int = 0

    def make_scheme(self, *, is_on_wire: bool = False) -> diamond.Scheme:
        """Returns the scheme to train, or with `is_on_wire` the one whose bytes count.

        Only a codec makes the numbers depend on the pipeline, so the other trials train
        on one device, which is faster. Bytes are counted in stages, and under bf16.
        """
        is_narrow = self.model == "bottleneck"
        is_coded = is_narrow and self.codec != "none"
        codec = f", compression = {self.codec}" if is_coded else ""
        stages = (
            f"mesh {{ site = {NUM_STAGES} }}\nparallelism {{ "
            f"pipeline(microbatches = {NUM_MICROBATCHES}{codec}) over site }}"
        )
        rate = (
            f"warmup_linear(peak = {self.lr}, warmup = {WARMUP_STEPS}, end = {self.lr})"
        )
        text = TEXT.format(
            layers=1 if self.model == "alone" else NUM_STAGES,
            width=self.width,
            heads=self.width // 64,
            context=CONTEXT,
            boundary=f"boundary = bottleneck(width = {self.width // 8})" * is_narrow,
            batch=BATCH,
            optimizer=OPTIMIZERS[self.optimizer].format(rate, self.momentum),
            decay=AVERAGE_DECAY,
            steps=MAX_STEPS,
            seed=self.seed,
            precision="bf16" if is_on_wire else "fp32",
            stages=stages * (is_on_wire or is_coded),
        )
        return load_text(text)[0]


# Returns a trial's held-out losses, until a target or a number of steps is reached.
Train = Callable[[Trial, Target, int], list[Point]]


def train(trial: Trial, target: Target, steps: int) -> list[Point]:
    """Trains a trial, and returns its held-out losses."""
    scheme = trial.make_scheme()
    data, program = diamond.open_data(scheme), diamond.compile(scheme)
    windows = {name: rows[::JUDGED] for name, rows in data.held_out().items()}

    def judge(state: diamond.State) -> float:
        return program.evaluate(state, windows)["loss"]

    def iter_judges() -> Iterator[Judge]:
        state = program.init(jax.random.key(trial.seed))
        for step in range(steps):
            state, _ = program.step(state, data.batch_at(step))
            yield partial(judge, state)

    return [(s, round(x, 4)) for s, x in follow(iter_judges(), target, SPACING)]


def remember(journal: Journal, run: Train | None) -> Train:
    """Returns a trainer that calls `run` only for what the journal does not have."""

    def recall(trial: Trial, target: Target, steps: int) -> list[Point]:
        key = (*trial, None if target == NO_TARGET else target.value, steps)
        if (points := journal.get(key)) is None:
            if run is None:
                raise NotMeasuredError
            journal.put(key, points := run(trial, target, steps))
        return [(step, loss) for step, loss in points]

    return recall


def measure_loss(trial: Trial, run: Train) -> float:
    """Returns the held-out loss after `PLAIN_STEPS`, or infinity after a divergence."""
    _, loss = run(trial, NO_TARGET, PLAIN_STEPS)[-1]
    return loss if math.isfinite(loss) else math.inf


def tune(first: Trial, run: Train) -> Trial:
    """Returns the best of six trials, each of which changes the best one so far."""
    best = first
    for factor, momentum in ((2, 0), (1, 0.8), (1, 0.6), (1.5, 0), (0.7, 0)):
        trial = best._replace(
            lr=round(best.lr * factor, 8), momentum=momentum or best.momentum
        )
        best = min(best, trial, key=partial(measure_loss, run=run))
    return best


def widen(best: Trial, width: int, run: Train) -> Trial:
    """Returns the best of three rates at a larger width, given the narrow winner."""
    rates = (round(best.lr * factor, 8) for factor in (0.5, 0.7, 1))
    trials = (best._replace(width=width, lr=lr) for lr in rates)
    return min(trials, key=partial(measure_loss, run=run))


def count_bytes(trial: Trial) -> tuple[float, int]:
    """Returns the bytes of a token across a boundary, both ways, and those of the ends.

    The latter are the gradients that a stage hands to the all-reduce of each step.
    """
    if trial.model == "alone":
        return 0.0, 0
    [flow] = diamond.compile(trial.make_scheme(is_on_wire=True)).plan.traffic
    sent = [m.operand_bytes for m in flow.messages if m.kind == "collective-permute"]
    summed = sum(m.operand_bytes for m in flow.messages if m.kind == "all-reduce")
    # A codec may give the two directions messages of different sizes.
    return (max(sent) + min(sent)) * NUM_MICROBATCHES / (BATCH * CONTEXT), summed


def iter_rows(width: int, optimizer: str, codec: str, run: Train) -> Iterator[str]:
    """Yields a row of the table for each model."""
    narrow, lr = WIDTHS[0], FIRST_LR[optimizer]
    for model in MODELS:
        own_codec = codec if model == "bottleneck" else "none"
        best = tune(Trial(model, narrow, optimizer, own_codec, lr), run)
        best = best if width == narrow else widen(best, width, run)
        if model == "plain":
            targets = [measure_loss(best._replace(seed=s), run) for s in FRESH_SEEDS]
            steps = [float(PLAIN_STEPS)] * len(targets)
        else:
            steps = [
                count_steps_to(x, run(best._replace(seed=seed), Target(x), MAX_STEPS))
                for seed, x in zip(FRESH_SEEDS, targets, strict=True)
            ]
        ratio = statistics.fmean(steps) / PLAIN_STEPS
        token_bytes, end_bytes = count_bytes(best)
        cells = (
            f"{width} | {optimizer} | {model} | {best.lr:g}, {best.momentum:g}",
            ", ".join(f"{x:.3f}" for x in targets),
            ", ".join(f"{x:.0f}" if x < math.inf else f">{MAX_STEPS}" for x in steps),
            f"{ratio:.2f}" if ratio < math.inf else "not reached",
            f"{token_bytes:.1f} | {end_bytes:,}",
        )
        yield f"| {' | '.join(cells)} |"


def main() -> None:
    """Trains what the journal lacks, and prints the table."""
    parser = argparse.ArgumentParser("python -m benchmarks.thin_links.bottleneck")
    parser.add_argument("--width", type=int, choices=WIDTHS, help="by default, both")
    parser.add_argument("--optimizer", choices=("adamw", "muon"), help="likewise")
    parser.add_argument("--codec", default=CODEC, help="as the language writes it")
    parser.add_argument("--journal", type=Path, default=JOURNAL)
    parser.add_argument("--report", action="store_true", help="train nothing")
    arguments = parser.parse_args()
    keep_memory()
    journal = Journal([arguments.journal], print, needs_header=False)
    run = remember(journal, None if arguments.report else train)
    print(
        "| width | optimizer | model | rate, momentum | targets | steps | times the "
        "steps | bytes of a token | bytes of the ends in a step |\n" + "|---" * 9 + "|"
    )
    widths = [arguments.width] if arguments.width else WIDTHS
    optimizers = [arguments.optimizer] if arguments.optimizer else ("adamw", "muon")
    for width, optimizer in itertools.product(widths, optimizers):
        try:
            for row in iter_rows(width, optimizer, arguments.codec, run):
                print(row, flush=True)
        except NotMeasuredError:
            print(f"| {width} | {optimizer} | the rest is not measured yet |")


if __name__ == "__main__":
    main()
