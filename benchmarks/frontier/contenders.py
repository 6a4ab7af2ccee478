"""Who takes part, what each trains with, and for how long its pace is taken."""

from typing import NamedTuple

from diamond.dsl.check import presets as known

# The links' rates, as `tc` writes them; None is no limit.
RATES = (None, "100mbit", "10mbit", "2mbit")


class Contender(NamedTuple):
    """One way of training the model.

    Attributes:
        name: What it is called on the command line.
        title: What it is called in tables.
        form: A scheme beside this file, a preset of Diamond's, or a hook of PyTorch's.
        by_torch: Whether PyTorch trains.
        learns_as: The contender whose curve it is credited with, if not its own: one
            that forms the same numbers, up to rounding.
        steps: The length of its run, over which the learning rate decays.
        period: Steps after which its exchanges repeat.
        timed: Periods that are timed at each of the `RATES`.
        settings: What it changes of its scheme, as after `--set`.
    """

    name: str
    title: str
    form: str
    by_torch: bool = False
    learns_as: str | None = None
    steps: int = 300
    period: int = 1
    timed: tuple[int, ...] = (8, 6, 3, 1)
    settings: tuple[str, ...] = ()


CONTENDERS = (
    Contender("torch", "PyTorch DDP", "none", by_torch=True, learns_as="ddp"),
    Contender("torch-fp16", "PyTorch, fp16", "fp16", by_torch=True, learns_as="ddp"),
    Contender(
        "torch-powersgd",
        "PyTorch, PowerSGD",
        "powersgd",
        by_torch=True,
        steps=600,
        timed=(8, 6, 6, 4),
    ),
    Contender("ddp", "Diamond `ddp`", "ddp"),
    Contender(
        "wide", "Diamond `wide`", "wide", steps=350, period=2, timed=(6, 6, 4, 2)
    ),
    Contender(
        "thin", "Diamond `thin`", "thin", steps=500, period=12, timed=(2, 2, 2, 4)
    ),
)

# The presets are judged by what a smaller model learns in as many steps.
SMALL = ("model.layers=3", "model.width=128", "model.heads=2", "model.context=64")
RULE, FORM = "replicas.host.consistency", "replicas.host.compression"
# What is made for runs a hundred times longer, in proportion.
SHORTENED = {
    "post_local_sgd": (f"{RULE}=synchronous for 100 steps, then local(every = 16)",),
    "diloco": (f"{RULE}.every=50",),
    "streaming_diloco": (f"{RULE}.every=18", f"{RULE}.fragments=3"),
    "powersgd": (f"{FORM}.start=10",),
    "deep_gradient_compression": (f"{FORM}.warmup=30",),
    "onebit_adam": (f"{FORM}.start=60",),
}
PRESETS = tuple(
    Contender(
        f"preset-{name}",
        f"`{name}`",
        name,
        settings=(*SMALL, *SHORTENED.get(name, ())),
    )
    for name in known.PRESETS
)
BY_NAME = {each.name: each for each in CONTENDERS + PRESETS}
