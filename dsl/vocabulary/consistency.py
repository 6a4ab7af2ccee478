"""Consistency rules: the choices for `consistency` in a `replicas` block.

A rule determines whether the model replicas along a mesh axis exchange gradients or
parameters, and at which steps. `Local` takes an outer optimizer and a drift correction
as arguments, so those are defined here too:

    replicas over site { consistency = local(every = 500, outer = nesterov) }

The algorithms are implemented in `compiler/exchange/`.
"""

from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.optax.call import Call
from diamond.dsl.vocabulary.optax.objects import name_transformation

# `...` cites the paper whenever the argument has a non-default value.
_CITE_STREAMING_DILOCO = ((..., "douillard2025streaming"),)


def _momentum_arg(doc: str, default: float | None) -> Any:
    """Declares a momentum coefficient in `[0, 1)`."""
    return arg(doc, default=default, minimum=0.0, exclusive_maximum=1.0)


def _moment_period_arg(moment: str) -> Any:
    return arg(
        f"steps between means of the inner optimizer's {moment} moment",
        default=None,
        unit="steps",
        minimum=1,
        cites=((..., "iacob2025desloc"),),
    )


class Consistency(Term):
    """Base class of consistency rules."""


class Outer(Term):
    """Base class of the outer optimizers of `Local`.

    An outer optimizer consumes the pseudo-gradient: the parameters after the previous
    exchange minus the replicas' current mean.
    """


@record
class Average(Outer):
    """Replaces each replica's parameters with the mean (local SGD, FedAvg)."""


@record
class Nesterov(Outer):
    """Nesterov momentum on the pseudo-gradient (DiLoCo; Douillard et al., 2023).

    With `lr = 1` and `momentum = 0`, this is plain averaging.
    """

    lr: float = arg("outer learning rate", default=0.7, minimum=0.0)
    momentum: float = _momentum_arg("outer momentum", default=0.9)


@record
class SlowMo(Outer):
    """Heavy-ball momentum on the pseudo-gradient (SlowMo; Wang et al., 2020)."""

    lr: float = arg("slow learning rate", default=1.0, minimum=0.0)
    momentum: float = _momentum_arg("slow momentum", default=0.5)


@record
class Bmuf(Outer):
    """Blockwise model-update filtering (Chen and Huo, 2016).

    A block is the run of local steps between two exchanges.
    """

    lr: float = arg("block learning rate", default=1.0, minimum=0.0)
    momentum: float | None = _momentum_arg(
        "block momentum; defaults to 1 - 1/N for N replicas", default=None
    )
    nesterov: bool = arg("use Nesterov block momentum", default=True)


class Correction(Term):
    """Base class of corrections for the drift of `Local` replicas on non-IID data."""


@record
class Scaffold(Correction):
    """SCAFFOLD: cancels drift with control variates (Karimireddy et al., 2020).

    After each step, a replica subtracts its estimated drift from the mean. The estimate
    is updated at each exchange, without extra communication.
    """


@record
class Proximal(Correction):
    """FedProx: penalizes distance from the last exchange (Li et al., 2020).

    Adds `mu * (params - params_at_last_exchange)` to each gradient.
    """

    mu: float = arg("weight of the penalty", default=0.01, minimum=0.0)


class AdaptivePeriod(Term):
    """Base class of the rules by which `Local` chooses among declared periods."""


def _longer_arg() -> Any:
    doc = "periods besides `every`, each a multiple of the one before"
    return arg(doc, unit="steps", minimum=2)


@record
class ByRate(AdaptivePeriod):
    """Lengthens the period as the learning rate falls (Gu et al., 2024).

    The period is the longest that is at most `every * (growth * peak / rate)^2`.

    Under `--engine actors`, the rule counts the steps that a replica has taken.
    Replicas take extra steps while others are missing, so the period then changes
    earlier in the learning rate schedule.

    Example:
        >>> rule = Local(every=4, adaptive=ByRate(longer=(8, 16, 32)))
    """

    longer: tuple[int, ...] = _longer_arg()
    growth: float = arg(
        "share of the peak rate below which the period grows",
        default=1.0,
        exclusive_minimum=0.0,
        maximum=1e6,
    )


@record
class ByLoss(AdaptivePeriod):
    """Shortens the period as the loss falls (AdaComm; Wang and Joshi, 2019).

    The period starts as the longest, and follows the square root of the training loss.
    It also shortens whenever that loss has not fallen.

    After a `--change` of the periods, the rule starts anew. If noisy losses shorten the
    period early, raise its `window`.

    At each decision, `by_loss` also gathers 8 bytes of losses from every batch shard,
    which `sent_bytes` omits.
    """

    longer: tuple[int, ...] = _longer_arg()
    window: int | None = arg(
        "steps between decisions; defaults to the longest period",
        default=None,
        unit="steps",
        minimum=1,
    )


@record
class Synchronous(Consistency):
    """Averages gradients at every step, as in standard data parallelism."""


@record
class Pipelined(Consistency):
    """Pipe-SGD: applies the mean gradient `delay` steps late (Li et al., 2018).

    Communication can overlap with the following steps, and the replicas stay identical.
    A delay lowers the largest stable learning rate.
    """

    delay: int = arg(
        "steps of delay", default=1, unit="steps", minimum=1, allows_auto=True
    )


@record
class Delays(Term):
    """A seeded distribution of simulated delays, clipped at the rule's bound."""

    distribution: str = arg(
        "distribution of the delays",
        default="uniform",
        choices=("uniform", "geometric", "constant"),
    )
    mean: float = arg("mean delay", default=1.0, unit="steps", minimum=0.0, maximum=1e6)
    seed: int = arg("seed of the distribution", default=0, minimum=0)


@record
class StaleSynchronous(Consistency):
    """Stale synchronous parallel (SSP; Ho et al., 2013).

    A replica applies its gradients immediately, but they reach the other replicas up to
    `bound` steps later, so the replicas differ.
    """

    bound: int = arg(
        "maximum number of steps ahead", default=3, unit="steps", minimum=0
    )
    delays: Delays = arg(
        "distribution of the delays", default=Delays(), family="delays"
    )


@record
class Asynchronous(Consistency):
    """Asynchronous SGD: gradients are computed at parameters from earlier steps.

    On a device mesh, the staleness is sampled from `delays`, so runs are reproducible.

    Example:
        >>> rule = Asynchronous(max_staleness=8, delays=Delays("geometric", mean=2))
    """

    max_staleness: int = arg("maximum age in steps", default=4, unit="steps", minimum=0)
    compensation: str = arg(
        "staleness correction: `damped` divides a gradient by its age, and `dc` adds a "
        "first-order delay compensation",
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
    """Simulates lock-free updates (Hogwild; Niu et al., 2011).

    Each parameter coordinate is read with an independent, uniformly random staleness.
    """

    max_staleness: int = arg("maximum age in steps", default=2, unit="steps", minimum=0)


@record
class Local(Consistency):
    """Local SGD: replicas train independently and exchange every `every` steps.

    At an exchange, `outer` applies the replicas' mean change in parameters (the
    pseudo-gradient). `fragments`, `delay` and `merge` enable Streaming DiLoCo
    (Douillard et al., 2025). With `unsent = keep`, replicas agree only on the
    parameters that a sparse codec sent, and train on with their own elsewhere. With
    `adaptive`, `every` is the shortest of several periods. A `buffer` gives FedBuff
    (Nguyen et al., 2022).

    `outer` may be any optimizer, as in `outer = adam(lr = 0.01)`, and from Python an
    optax transformation. Its schedules count rounds. `first_moment_every` and
    `second_moment_every` also average the inner optimizer's moments, uncompressed and
    at multiples of `every` (DES-LOC; Iacob et al., 2025).

    Example:
        >>> fedavg = Local(every=50)
        >>> diloco = Local(every=500, outer=Nesterov(lr=0.7, momentum=0.9))
    """

    every: int = arg(
        "steps between exchanges, or epochs over each client's own examples",
        unit="steps",
        minimum=1,
        allows_auto=True,
        allows_client_epochs=True,
    )
    outer: Outer | Call = arg(
        "outer optimizer, which may also be any `optimizer` of `train`",
        default=Average(),
        family="outer",
    )
    state: str = arg(
        "handling of the inner optimizer's state at an exchange; a schedule follows "
        "the run's steps even under `reset`",
        default="keep",
        choices=("keep", "average", "reset"),
    )
    fragments: int = arg(
        "number of model fragments, exchanged at staggered steps",
        default=1,
        minimum=1,
        cites=_CITE_STREAMING_DILOCO,
    )
    delay: int = arg(
        "steps between sending a fragment and merging the result; with "
        "`progress = keep` and one fragment, up to 16 times `every`",
        default=0,
        unit="steps",
        minimum=0,
        cites=_CITE_STREAMING_DILOCO,
        allows_auto=True,
    )
    merge: float = arg(
        "weight of the replica's local parameters when merging",
        default=0.0,
        minimum=0.0,
        maximum=1.0,
        cites=_CITE_STREAMING_DILOCO,
    )
    progress: str = arg(
        "handling of local updates made during `delay`: weight them by `merge`, or "
        "`keep` them in full",
        default="merge",
        choices=("merge", "keep"),
        cites=(("keep", "shen2019cocod"),),
    )
    correction: Correction | None = arg(
        "drift correction for non-IID data", default=None, family="correction"
    )
    unsent: str = arg(
        "handling of the parameters that no replica sent under `tile_topk` or "
        "`randomk`: `reset` them to the last agreed values, or `keep` each replica's "
        "own",
        default="reset",
        choices=("reset", "keep"),
    )
    adaptive: AdaptivePeriod | None = arg(
        "rule that chooses between `every` and longer periods during training",
        default=None,
        family="adaptive",
    )
    first_moment_every: int | None = _moment_period_arg("first")
    second_moment_every: int | None = _moment_period_arg("second")
    buffer: int | None = arg(
        "number of updates, which may be late, for which the outer step waits; by "
        "default it waits for all replicas",
        default=None,
        minimum=1,
        cites=((..., "nguyen2022federated"),),
    )

    def __post_init__(self) -> None:
        if hasattr(self.outer, "init") and hasattr(self.outer, "update"):
            object.__setattr__(self, "outer", Call(name_transformation(self.outer)))
        Consistency.__post_init__(self)


@record
class Elastic(Consistency):
    """Elastic averaging SGD (EASGD; Zhang et al., 2015).

    Each of N replicas periodically moves `rho / N` of the way to a shared centre
    variable, while the centre moves `rho` of the way to the replicas' mean.
    """

    every: int = arg("steps between updates", default=10, unit="steps", minimum=1)
    rho: float = arg("moving rate of the centre", default=0.9, minimum=0.0)
    offset: str = arg(
        "whether a replica's offset from the centre is measured `after` the step's "
        "update, or `before` it, as in the paper",
        default="after",
        choices=("after", "before"),
    )
