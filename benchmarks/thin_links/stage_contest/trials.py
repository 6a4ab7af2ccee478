"""Who takes part in the contest, what each of them trains, and how it is tuned."""

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from benchmarks.thin_links.frontier.contenders import (
    AVERAGE_DECAY,
    OPTIMIZERS,
    WARMUP_STEPS,
)

CONTENDERS = ("diamond", "subspace", "plain")
# The links' rates, as `tc` writes them, and the delay between any two hosts.
RATES, DELAY_MS = ("2mbit", "500kbit"), 30
NUM_STAGES, WIDTH, BATCH, CONTEXT = 4, 256, 64, 64
# PyTorch's other schedules need several stages on each host, and so more boundaries.
ORDERS = ("gpipe", "1f1b")
# Another schedule must shorten a step by this share, since timings vary by as much.
MIN_GAIN = 0.02
# A run gives up after so many steps.
MAX_STEPS = 500
# The values of a token that cross a boundary. Tuning begins with the first.
NARROW_WIDTHS = (32, 16, 64)
TEXT = """
scheme contest
model transformer {{
  layers = {layers}; width = {width}; heads = 4; context = {context}; mlp = gelu
  {boundary}
}}
data text {{ batch = {batch} }}
train {{
  optimizer = {optimizer}
  average = ema(decay = {decay})
  steps = {steps}; checkpoint = {steps}; evaluate = {steps}; seed = {seed}
}}
"""
STAGES = """
mesh {{ site = {stages} }}
parallelism {{
  pipeline(microbatches = {microbatches}, compression = rotated(bits = 4)) over site
}}
"""


class Trial(NamedTuple):
    """One training. `narrow` counts the values of a token that cross a boundary."""

    contender: str
    narrow: int
    lr: float = 1.5e-3
    momentum: float = 0.8
    seed: int = 0

    def write_scheme(self, num_microbatches: int | None = None) -> str:
        """Returns the text of the scheme, with stages if it is given microbatches.

        PyTorch's side reads its first weights, batches and rates from it.
        """
        rate = (
            f"warmup_linear(peak = {self.lr}, warmup = {WARMUP_STEPS}, end = {self.lr})"
        )
        boundary = f"boundary = bottleneck(width = {self.narrow})"
        text = TEXT.format(
            layers=NUM_STAGES,
            width=WIDTH,
            context=CONTEXT,
            boundary=boundary if self.contender == "diamond" else "",
            batch=BATCH,
            optimizer=OPTIMIZERS["adamw"].format(rate, self.momentum),
            decay=AVERAGE_DECAY,
            steps=MAX_STEPS,
            seed=self.seed,
        )
        if num_microbatches is None:
            return text
        return text + STAGES.format(stages=NUM_STAGES, microbatches=num_microbatches)


class Schedule(NamedTuple):
    """How a batch passes through the stages. Diamond has only the first choice."""

    num_microbatches: int
    order: str = "own"
    is_compiled: bool = True


class Run(NamedTuple):
    """A training by the clock, from its first step until it has reached the target.

    Attributes:
        steps: The steps, interpolated between two evaluations.
        seconds: The time that they took.
        uploads: The bytes that each host's link counted in a step, on average.
    """

    steps: float
    seconds: float
    uploads: list[float]


# Returns the steps that a trial needs, or infinity if they exceed the second argument.
CountSteps = Callable[[Trial, float], float]


def tune(contender: str, count_steps: CountSteps) -> Iterator[tuple[Trial, float]]:
    """Runs six trials, and yields the best one at each width with its steps.

    Four trials choose the rate and the momentum. The other two try the other widths,
    among which the links then decide. The plain pipeline has no width to choose, and
    tries two further rates.
    """
    is_plain = contender == "plain"
    first = best = Trial(contender, WIDTH if is_plain else NARROW_WIDTHS[0])
    steps = count_steps(best, math.inf)

    def attempt(factor: float, momentum: float | None = None) -> None:
        nonlocal best, steps
        lr = round(best.lr * factor, 8)
        trial = best._replace(lr=lr, momentum=momentum or best.momentum)
        if (needed := count_steps(trial, steps)) < steps:
            best, steps = trial, needed

    attempt(2)
    attempt(0.7 if best == first else 2)
    attempt(1, momentum=0.6)
    for factor in (1.4, 0.85) if is_plain else ():
        attempt(factor)
    yield best, steps
    for narrow in () if is_plain else NARROW_WIDTHS[1:]:
        trial = best._replace(narrow=narrow)
        yield trial, count_steps(trial, math.inf)


def choose_schedule(
    first: Schedule, time_step: Callable[[Schedule], float]
) -> Schedule:
    """Doubles or halves the microbatches for as long as that shortens a step."""
    best = first
    for factor in (2, 0.5):
        while NUM_STAGES <= (count := int(best.num_microbatches * factor)) <= BATCH:
            other = best._replace(num_microbatches=count)
            if time_step(other) > (1 - MIN_GAIN) * time_step(best):
                break
            best = other
    return best
