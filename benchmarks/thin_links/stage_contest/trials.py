"""Who takes part in the contest, what each of them trains, and what each may choose."""

from typing import NamedTuple

from benchmarks.thin_links.frontier.contenders import (
    AVERAGE_DECAY,
    FRESH_SEEDS,
    OPTIMIZERS,
    WARMUP_STEPS,
)

# `lone` is the last stage alone, which a boundary that carried nothing would leave.
MODELS = ("plain", "subspace", "diamond", "lone")
# The links' rates, as `tc` writes them, and the delay between any two hosts.
RATES = ("2mbit", "500kbit")
DELAY_MS = 30
NUM_STAGES = 4
BATCH, CONTEXT = 16, 64
HEAD_DIM = 32
# Each model tries these rates on the seed 0, and drops the worst after each of these
# numbers of steps. A short trial alone would favour a rate that is too high later on.
LEARNING_RATES = {"muon": (0.006, 0.012, 0.024), "adamw": (0.0015, 0.003, 0.006)}
# AdamW is only a variation, and gets no longer trials.
TUNING_STEPS = {"muon": (200, 600), "adamw": (200, 200)}
MOMENTUM = 0.8
# The targets of a seed are the plain model's losses after so many steps.
FIRST_TARGET, SECOND_TARGET = 600, 1200
# A run gives up after so many steps.
MAX_STEPS = 1800
# Diamond's codec scales each message on its own, so its steps depend on this number.
COUNTED_MICROBATCHES = 4
BITS = 4
TOKENIZER = "tokenizer.json"
TEXT = """
scheme contest
model transformer {{
  layers = {layers}; width = {width}; heads = {heads}; context = {context}; mlp = gelu
  {boundary}
}}
data text {{
  batch = {batch}
  {source}
}}
train {{
  optimizer = {optimizer}
  average = ema(decay = {decay})
  steps = {steps}; checkpoint = {steps}; evaluate = {steps}; seed = {seed}
}}
"""
BOUNDARY = "boundary = bottleneck(width = {narrow}, every = {every}, gated = true)"
STAGES = """
mesh {{ site = {stages} }}
parallelism {{
  pipeline(microbatches = {count}, compression = rotated(bits = {bits})) over site
}}
"""


class Shape(NamedTuple):
    """A model's width, the values of a token that cross, and the blocks of a stage."""

    width: int
    narrow: int
    num_blocks: int


# By what a token is. The head of a real vocabulary is costly, so its model is narrower.
SHAPES = {"bytes": Shape(128, 16, 1), "bpe": Shape(64, 8, 2)}


class Trial(NamedTuple):
    """One training of one of `MODELS`. `tokens` is a key of `SHAPES`."""

    model: str
    optimizer: str = "muon"
    tokens: str = "bytes"
    lr: float = 0.012
    seed: int = 0

    @property
    def shape(self) -> Shape:
        """The model's sizes. Without a narrow boundary, the whole width crosses."""
        shape = SHAPES[self.tokens]
        is_narrow = self.model in ("diamond", "subspace")
        return shape if is_narrow else shape._replace(narrow=shape.width)

    @property
    def num_stages(self) -> int:
        """The number of stages that the model has."""
        return 1 if self.model == "lone" else NUM_STAGES

    @property
    def is_main(self) -> bool:
        """Whether it belongs to the contest itself, and not to a variation of it."""
        return (self.optimizer, self.tokens) == ("muon", "bytes")

    @property
    def last_target(self) -> int:
        """The plain model's step whose loss is the lowest that this trial seeks."""
        goes_on = self.is_main and self.model in ("plain", "diamond")
        return SECOND_TARGET if goes_on else FIRST_TARGET

    def list_fresh(self) -> list[Trial]:
        """Returns the trial on each seed that is reported. A variation has only one."""
        seeds = FRESH_SEEDS if self.is_main else FRESH_SEEDS[:1]
        return [self._replace(seed=seed) for seed in seeds]

    def write_scheme(self, num_microbatches: int | None = None) -> str:
        """Returns the text of the scheme, with stages if it is given microbatches.

        PyTorch's side reads its first weights, batches and rates from it.
        """
        width, narrow, num_blocks = self.shape
        rate = (
            f"warmup_linear(peak = {self.lr}, warmup = {WARMUP_STEPS}, end = {self.lr})"
        )
        boundary = BOUNDARY.format(narrow=narrow, every=num_blocks)
        text = TEXT.format(
            layers=self.num_stages * num_blocks,
            width=width,
            heads=width // HEAD_DIM,
            context=CONTEXT,
            boundary=boundary if self.model == "diamond" else "",
            batch=BATCH,
            source=f'tokenizer = "{TOKENIZER}"' if self.tokens == "bpe" else "",
            optimizer=OPTIMIZERS[self.optimizer].format(rate, MOMENTUM),
            decay=AVERAGE_DECAY,
            steps=MAX_STEPS,
            seed=self.seed,
        )
        if num_microbatches is None:
            return text
        return text + STAGES.format(
            stages=NUM_STAGES, count=num_microbatches, bits=BITS
        )


# Each is compared with the plain model that has its optimizer and its tokens.
COUNTED = {
    "plain": Trial("plain"),
    "Diamond": Trial("diamond"),
    "subspace network": Trial("subspace"),
    "last stage alone": Trial("lone"),
    "Diamond, with AdamW": Trial("diamond", optimizer="adamw"),
    "Diamond, with BPE": Trial("diamond", tokens="bpe"),
}


class Schedule(NamedTuple):
    """How a batch passes through the stages.

    Attributes:
        num_microbatches: The parts of a batch.
        kind: A rival's order of passes, or the routes of Diamond's messages.
        is_compiled: Whether a rival uses `torch.compile`.
    """

    num_microbatches: int
    kind: str
    is_compiled: bool = False


class Contender(NamedTuple):
    """One of `MODELS` on hosts, with the schedules among which each rate chooses."""

    title: str
    model: str
    schedules: tuple[Schedule, ...]


# PyTorch waits a round trip for each microbatch, so only wide messages gain from many.
# Its 1F1B needs at least four, and its other orders need several stages on each host.
CONTENDERS = {
    "direct": Contender(
        "Diamond, direct", "diamond", tuple(Schedule(x, "direct") for x in (2, 4, 8))
    ),
    "relayed": Contender(
        "Diamond, relayed", "diamond", tuple(Schedule(x, "relayed") for x in (2, 4, 8))
    ),
    "subspace": Contender(
        "subspace network",
        "subspace",
        (Schedule(2, "gpipe"), Schedule(4, "gpipe"), Schedule(4, "1f1b")),
    ),
    "plain": Contender(
        "plain pipeline",
        "plain",
        (Schedule(8, "gpipe"), Schedule(16, "gpipe"), Schedule(4, "1f1b")),
    ),
}
# These also make whole runs by the clock, at some rates and on some seeds. Diamond has
# more of them, since its pace lacks the copies of checkpoints.
CLOCKED = {
    "direct": dict.fromkeys(RATES, FRESH_SEEDS),
    "subspace": {RATES[0]: FRESH_SEEDS[:1]},
}


class Pace(NamedTuple):
    """A mean step on the links, whose counters include headers and acknowledgements.

    Attributes:
        seconds: Its time.
        total_bytes: What all hosts have sent, with any coordinator.
        coordinator_bytes: The part of that which came from or went to the coordinator.
    """

    seconds: float
    total_bytes: int
    coordinator_bytes: int


class Run(NamedTuple):
    """A training from its first step to the target, between two evaluations."""

    steps: float
    seconds: float
