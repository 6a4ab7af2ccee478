"""Consistency: what the copies over an axis exchange, and when."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg

_STREAMING = ((..., "douillard2025streaming"),)


class Consistency(Term):
    """A rule: what `consistency` takes."""


class Outer(Term):
    """An outer optimizer: what `outer` of `local` takes."""


@record
class Average(Outer):
    """Outer step: replace the copies by their average (local SGD)."""


@record
class Nesterov(Outer):
    """Outer step: Nesterov momentum on the averaged displacement (DiLoCo)."""

    lr: float = arg("outer learning rate", default=0.7, minimum=0.0)
    momentum: float = arg(
        "outer momentum", default=0.9, minimum=0.0, exclusive_maximum=1.0
    )


@record
class SlowMo(Outer):
    """Outer step: slow momentum on the averaged pseudo-gradient."""

    lr: float = arg("slow learning rate", default=1.0, minimum=0.0)
    momentum: float = arg(
        "slow momentum", default=0.5, minimum=0.0, exclusive_maximum=1.0
    )


@record
class Bmuf(Outer):
    """Outer step: block-wise model update filtering."""

    lr: float = arg("block learning rate", default=1.0, minimum=0.0)
    momentum: float | None = arg(
        "block momentum; by default, 1 - 1/N",
        default=None,
        minimum=0.0,
        exclusive_maximum=1.0,
    )
    nesterov: bool = arg(
        "add the momentum's next step to the start of each block", default=True
    )


class Correction(Term):
    """Against the drift of copies with unequal data: what `correction` takes."""


@record
class Scaffold(Correction):
    """Removes from each step what the copy drifted from the others before."""


@record
class Proximal(Correction):
    """Adds a penalty on the distance from the last exchange to the loss (FedProx)."""

    mu: float = arg("weight of the penalty", default=0.01, minimum=0.0)


@record
class Synchronous(Consistency):
    """Averages gradients over the axis at every step."""


@record
class Pipelined(Consistency):
    """Averages gradients, and applies them `delay` steps later (Pipe-SGD)."""

    delay: int = arg("steps of delay", default=1, unit="steps", minimum=1)


@record
class Delays(Term):
    """A distribution of simulated delays, with a seed."""

    distribution: str = arg(
        "distribution of the delays",
        default="uniform",
        choices=("uniform", "geometric", "constant"),
    )
    mean: float = arg("mean delay", default=1.0, unit="steps", minimum=0.0, maximum=1e6)
    seed: int = arg("seed of the distribution", default=0, minimum=0)


@record
class StaleSynchronous(Consistency):
    """No copy runs more than `bound` steps ahead of the slowest (SSP)."""

    bound: int = arg(
        "maximum number of steps ahead", default=3, unit="steps", minimum=0
    )
    delays: Delays = arg(
        "distribution of the delays", default=Delays(), family="delays"
    )


@record
class Asynchronous(Consistency):
    """Gradients are applied as they arrive, up to `max_staleness` steps old."""

    max_staleness: int = arg("maximum age in steps", default=4, unit="steps", minimum=0)
    compensation: str = arg(
        "how stale gradients are corrected",
        default="none",
        choices=("none", "damped", "dc"),
        cites=(("damped", "zhang2016staleness"), ("dc", "zheng2017asynchronous")),
    )
    strength: float = arg("strength of `dc`", default=0.04, minimum=0.0)
    delays: Delays = arg(
        "distribution of the delays", default=Delays(), family="delays"
    )


@record
class Hogwild(Consistency):
    """Simulates updates without locks, coordinate by coordinate."""

    max_staleness: int = arg("maximum age in steps", default=2, unit="steps", minimum=0)


@record
class Local(Consistency):
    """Copies take `every` steps alone, then are averaged (local SGD, DiLoCo)."""

    every: int = arg("steps between two exchanges", unit="steps", minimum=1)
    outer: Outer = arg(
        "how the copies' mean is applied", default=Average(), family="outer"
    )
    state: str = arg(
        "what happens to the optimizer's state at an exchange",
        default="keep",
        choices=("keep", "average", "reset"),
    )
    fragments: int = arg(
        "number of parts of the model, which are exchanged in turn",
        default=1,
        minimum=1,
        cites=_STREAMING,
    )
    delay: int = arg(
        "steps from sending to merging",
        default=0,
        unit="steps",
        minimum=0,
        cites=_STREAMING,
    )
    merge: float = arg(
        "weight of the local value at merging",
        default=0.0,
        minimum=0.0,
        maximum=1.0,
        cites=_STREAMING,
    )
    progress: str = arg(
        "what happens to a copy's updates between sending and merging: weighted like "
        "the rest, or kept in full",
        default="merge",
        choices=("merge", "keep"),
        cites=(("keep", "shen2019cocod"),),
    )
    correction: Correction | None = arg(
        "what keeps copies with unequal data from drifting apart",
        default=None,
        family="correction",
    )


@record
class Elastic(Consistency):
    """Pulls the copies and a centre towards each other every few steps (EASGD)."""

    every: int = arg("steps between two pulls", default=10, unit="steps", minimum=1)
    rho: float = arg("total pull on the centre", default=0.9, minimum=0.0)
