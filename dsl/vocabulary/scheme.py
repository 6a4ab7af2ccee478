"""The scheme: everything that a `.diamond` file declares, as one immutable value."""

import math
from dataclasses import replace
from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary import arguments
from diamond.dsl.vocabulary.arguments import Term, arg, find_name_violation
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.centralization import Centralization as Centralization
from diamond.dsl.vocabulary.compression import Compression as Compression
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import Consistency as Consistency
from diamond.dsl.vocabulary.consistency import Synchronous
from diamond.dsl.vocabulary.data import Data
from diamond.dsl.vocabulary.hardware import Hosts
from diamond.dsl.vocabulary.models import Model
from diamond.dsl.vocabulary.parallelism import (
    Redundancy,
    Strategy,
)
from diamond.dsl.vocabulary.phases import Auto, Epochs, Scheduled
from diamond.dsl.vocabulary.plugins import PluginData, PluginLoss, PluginModel
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.training import Distill, Train


@record
class Axis(Term):
    """A named dim of the device mesh."""

    name: str = arg("name of the axis", identifier=True)
    size: int = arg("devices along the axis", minimum=1)


@record
class Link(Term):
    """The network that an axis crosses."""

    axis: str = arg("name of the axis", identifier=True)
    bandwidth: float = arg(
        "bandwidth of one member's link along the axis, its share of a wire that "
        "members share",
        unit="bits_per_second",
        minimum=1.0,
    )
    latency: float = arg(
        "latency of a message", default=0.0, unit="seconds", minimum=0.0
    )


@record
class Parallel(Term):
    """A strategy laid over an axis."""

    strategy: Strategy = arg("how the model is cut up", family="strategy")
    axis: str = arg("name of the axis", identifier=True)


@record
class Shard(Term):
    """What the dims of some parameters mean, for a tensor axis to cut them."""

    pattern: str = arg("paths of parameters; `*` also stands for a `/`")
    dims: tuple[str, ...] = arg("a logical name for each dim, `_` where it stays whole")

    def __post_init__(self) -> None:
        Term.__post_init__(self)
        if not self.dims:
            raise ValueError("`dims` of `Shard` must name a dim at least")


@record
class Replicas(Term):
    """Copies of the model over an axis, and how they agree."""

    axis: str = arg("name of the axis", identifier=True)
    centralization: Centralization | Auto | Scheduled[Centralization] = arg(
        "who talks to whom",
        default=AllReduce(),
        family="centralization",
        schedulable=True,
    )
    consistency: Consistency | Auto | Scheduled[Consistency] = arg(
        "what is exchanged, and when",
        default=Synchronous(),
        family="consistency",
        schedulable=True,
    )
    compression: Compression | Auto | Scheduled[Compression] = arg(
        "in what form values cross",
        default=NoCompression(),
        family="compression",
        schedulable=True,
    )
    redundancy: Redundancy | None = arg(
        "what helps against members that are late", default=None, family="redundancy"
    )


@record
class Scheme:
    """A training scheme: what is trained, and how the work is spread.

    Axes stand from the outermost (slowest links) to the innermost (fastest).
    `model` and `data` are None where the Python caller brings its own.

    Raises:
        ValueError: If the name is no name of letters, digits and underscores.
        TypeError: If a part has the wrong type.

    Example:
        >>> Scheme("tiny", mesh=(Axis("host", 2),)).mesh[0].size
        2
    """

    name: str
    model: Model | None = None
    data: Data | None = None
    train: Train = Train()
    mesh: tuple[Axis, ...] = ()
    hardware: tuple[Link, ...] = ()
    parallelism: tuple[Parallel, ...] = ()
    replicas: tuple[Replicas, ...] = ()
    distill: Distill | None = None
    shards: tuple[Shard, ...] = ()
    policy: Policy | None = None
    interruptions: Hosts | None = None

    def __post_init__(self) -> None:
        problem = find_name_violation(self.name)
        if problem:
            raise ValueError(f"`name` of a scheme {problem}")
        for name, hint in SINGLE_PARTS.items():
            value = getattr(self, name)
            if not arguments.matches_hint(value, hint):
                actual = type(value).__name__
                raise TypeError(f"`{name}` of a scheme must be a {name}, not {actual}")
        for name, kind in REPEATED_PARTS.items():
            arguments.freeze_list(self, name)
            parts = getattr(self, name)
            if not (
                isinstance(parts, tuple) and all(isinstance(p, kind) for p in parts)
            ):
                raise TypeError(
                    f"`{name}` of a scheme must be a tuple of {kind.__name__}"
                )


LENGTHS = ("steps", "evaluate", "checkpoint")
SINGLE_PARTS: dict[str, Any] = {
    "model": Model | None,
    "data": Data | None,
    "train": Train,
    "distill": Distill | None,
    "policy": Policy | None,
    "interruptions": Hosts | None,
}
REPEATED_PARTS: dict[str, type] = {
    "mesh": Axis,
    "hardware": Link,
    "parallelism": Parallel,
    "replicas": Replicas,
    "shards": Shard,
}


def drop_plugins(scheme: Scheme) -> Scheme:
    """Returns a scheme whose plugins' parts are left to the caller, as they are judged.

    Example:
        >>> drop_plugins(Scheme("tiny")) == Scheme("tiny")
        True
    """
    if isinstance(scheme.model, PluginModel):
        scheme = replace(scheme, model=None)
    if isinstance(scheme.data, PluginData):
        scheme = replace(scheme, data=None)
    if isinstance(scheme.train.loss, PluginLoss):
        scheme = replace(scheme, train=replace(scheme.train, loss=Train().loss))
    return scheme


def has_epochs(scheme: Scheme) -> bool:
    """Whether a scheme has numbers of epochs, whose steps depend on the data."""
    return replace_epochs(scheme, 1) != scheme


def replace_epochs(scheme: Scheme, steps_per_epoch: float) -> Scheme:
    """Returns a scheme with numbers of steps in place of epochs, rounded up.

    Example:
        >>> scheme = Scheme("tiny", train=Train(steps=Epochs(3)))
        >>> replace_epochs(scheme, 2.5).train.steps
        8
    """

    def replace_in(term: Any) -> Any:
        values = {name: getattr(term, name) for name in LENGTHS if hasattr(term, name)}
        lengths = {
            name: math.ceil(int(value) * steps_per_epoch)
            for name, value in values.items()
            if isinstance(value, Epochs)
        }
        return replace(term, **lengths) if lengths else term

    distill = scheme.distill and replace_in(scheme.distill)
    return replace(scheme, train=replace_in(scheme.train), distill=distill)


def student_of(scheme: Scheme) -> Scheme:
    """Returns the scheme by which the student is trained: a copy on every device.

    Args:
        scheme: A scheme with `distill`.

    Raises:
        ValueError: If it has none.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> from diamond.dsl.vocabulary import Distill
        >>> from diamond.dsl.vocabulary import Ensemble
        >>> from diamond.dsl.vocabulary import Parallel
        >>> seats = Parallel(Ensemble(), "seat")
        >>> scheme = Scheme(
        ...     "a", mesh=(Axis("seat", 4),), parallelism=(seats,), distill=Distill()
        ... )
        >>> [replicas.axis for replicas in student_of(scheme).replicas]
        ['seat']
    """
    distill = scheme.distill
    if distill is None:
        raise ValueError(f"scheme `{scheme.name}` has no `distill`")
    return replace(
        scheme,
        name=f"{scheme.name}_student",
        model=distill.model or scheme.model,
        train=replace(scheme.train, steps=distill.steps, pretrained=None, adapt=None),
        parallelism=(),
        replicas=tuple(Replicas(axis.name) for axis in scheme.mesh),
        distill=None,
        shards=(),
    )
