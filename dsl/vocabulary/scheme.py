"""`Scheme`: a complete training configuration as one immutable value.

A scheme is the output of the front end and the input of the compiler. It is loaded from
a `.diamond` file or built directly in Python. Each mesh axis gets one role: it either
holds model replicas (`Replicas`) or follows a parallelism strategy (`Parallel`).

Constructors validate individual arguments only. Whether the parts are compatible is
checked separately, by the rules in `dsl/legality/`.
"""

from collections.abc import Callable
from dataclasses import fields, replace
from importlib import import_module
from typing import Any, get_args

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg, freeze_list, list_fields
from diamond.dsl.vocabulary.base.constraints import find_name_violation
from diamond.dsl.vocabulary.base.type_hints import find_item_type, matches_hint
from diamond.dsl.vocabulary.centralization import AllReduce
from diamond.dsl.vocabulary.centralization import Centralization as Centralization
from diamond.dsl.vocabulary.compression import Compression as Compression
from diamond.dsl.vocabulary.compression import NoCompression
from diamond.dsl.vocabulary.consistency import Consistency as Consistency
from diamond.dsl.vocabulary.consistency import Synchronous
from diamond.dsl.vocabulary.data import _IGNORED, Chats, Data
from diamond.dsl.vocabulary.hardware import Device, Hardware, Hosts, Price, pick_device
from diamond.dsl.vocabulary.losses import CrossEntropy
from diamond.dsl.vocabulary.models import Model, OwnModel
from diamond.dsl.vocabulary.parallelism import Strategy, Zero
from diamond.dsl.vocabulary.phases import Auto, DataLength, Scheduled, list_phases
from diamond.dsl.vocabulary.plugins import PluginData, PluginLoss
from diamond.dsl.vocabulary.policy import Policy
from diamond.dsl.vocabulary.redundancy import Redundancy
from diamond.dsl.vocabulary.training import Call, Distill, Group, Train
from diamond.dsl.vocabulary.vary import Choice, Range


@record
class Axis(Term):
    """A named axis of the device mesh."""

    name: str = arg("name of the axis", is_identifier=True)
    size: int = arg("devices along the axis", minimum=1)


@record
class Link(Term):
    """The network along a mesh axis, for estimating communication time.

    In Python, `bandwidth` and `down` are in bits per second and `latency` is in
    seconds. With `down`, `bandwidth` is only the rate of uploads. Each may be a list
    with a value for each position on the axis. If the mesh has no axis `coordinator`,
    that name means the link of the machine that relays the messages of all sites.

    If each stage of a pipeline has its own host, the link joins a host to the
    coordinator. A relayed message between two stages thus crosses two such links.

    Example:
        >>> wan = Link("site", bandwidth=1e9, latency=0.03)
    """

    axis: str = arg("name of the axis", is_identifier=True)
    bandwidth: float | tuple[float, ...] = arg(
        "bandwidth available to one device, or to a whole site if `shared`",
        unit="bits_per_second",
        minimum=1.0,
    )
    latency: float | tuple[float, ...] = arg(
        "latency of a message", default=0.0, unit="seconds", minimum=0.0
    )
    down: float | tuple[float, ...] | None = arg(
        "bandwidth of downloads", default=None, unit="bits_per_second", minimum=1.0
    )
    shared: bool = arg("all devices of a site share these rates", default=False)


@record
class Parallel(Term):
    """Assigns a parallelism strategy, such as `Zero()` or `Tensor()`, to an axis."""

    strategy: Strategy = arg(
        "parallelism strategy", family="strategy", allows_auto=True
    )
    axis: str = arg("name of the axis", is_identifier=True)


@record
class Shard(Term):
    """Gives logical names to parameter dims, so tensor parallelism can shard them.

    Example:
        >>> column_parallel = Shard("*/up/kernel", dims=("embed", "mlp"))
    """

    pattern: str = arg("glob over parameter paths; `*` also matches `/`")
    dims: tuple[str, ...] = arg("logical name of each dim; `_` leaves it unsharded")

    def __post_init__(self) -> None:
        Term.__post_init__(self)
        if not self.dims:
            raise ValueError("`dims` of `Shard` must not be empty")


@record
class Replicas(Term):
    """Replicates the model along a mesh axis and defines how replicas synchronize.

    The defaults give standard data parallelism: an uncompressed all-reduce of the
    gradients at every step.

    Example:
        >>> from diamond import Int8, Local
        >>> sites = Replicas("site", consistency=Local(every=50), compression=Int8())
    """

    axis: str = arg("name of the axis", is_identifier=True)
    centralization: Centralization | Auto | Scheduled[Centralization] = arg(
        "communication topology",
        default=AllReduce(),
        family="centralization",
        allows_schedule=True,
    )
    consistency: Consistency | Auto | Scheduled[Consistency] = arg(
        "consistency rule",
        default=Synchronous(),
        family="consistency",
        allows_schedule=True,
        allows_auto=True,
    )
    compression: Compression | Auto | Scheduled[Compression] = arg(
        "gradient compression: the codec of the gradients or updates that are sent",
        default=NoCompression(),
        family="compression",
        allows_schedule=True,
        allows_auto=True,
    )
    redundancy: Redundancy | None = arg(
        "straggler mitigation", default=None, family="redundancy"
    )
    clients: int | None = arg(
        "number of clients that the data is divided among, of which each round draws "
        "one for every replica",
        default=None,
        minimum=1,
        maximum=10**8,
    )
    epochs: float | None = arg(
        "passes over its own examples after which a client waits for the end of the "
        "round; `every = 2 epochs` sets this, and makes the round as long as the "
        "largest client needs",
        default=None,
        exclusive_minimum=0.0,
        maximum=1e6,
    )


# In a file, the axis is part of the syntax (`link site`, `replicas over site`), so only
# the remaining fields are read as values.
LINK_FIELDS = tuple(field for field in list_fields(Link) if field.name != "axis")
REPLICAS_FIELDS = tuple(
    field for field in list_fields(Replicas) if field.name != "axis"
)


@record
class Scheme:
    """A training configuration: the task, and its distribution over devices.

    `str(scheme)` writes it in the language, which is also how a notebook shows it.

    Attributes:
        name: An ASCII identifier.
        model: The architecture, or None if the caller supplies a model.
        data: The data source, or None if the caller supplies the data.
        train: Optimizer, loss and other training settings.
        mesh: Mesh axes, from outermost (slowest links) to innermost (fastest).
        hardware: Network links of the axes.
        parallelism: The axes that have a parallelism strategy. The clauses of `Zero`
            are kept together, in the order of the mesh.
        replicas: The axes that hold model replicas.
        distill: Settings for distilling an ensemble into one model, if any.
        shards: Logical names of parameter dims, for tensor parallelism.
        policy: Limits on the traffic between sites, if any.
        interruptions: Host failure model for cost estimates, if any.
        device: The kind of accelerator that the scheme is meant for, or `"measured"`
            for the machine at hand, if any. A list has one for each site.
        price: What one device costs an hour, if known.
        spot: The same on hosts that suffer `interruptions`, if known.
        vary: The settings that a sweep or a population may change.
        trusted_network: Whether confidential data may cross the network between the
            processes without encryption, if the scheme says so.

    Raises:
        ValueError: If `name` is not a valid identifier.
        TypeError: If an attribute has the wrong type.

    Example:
        >>> scheme = Scheme("ddp", mesh=[Axis("host", 2)], replicas=[Replicas("host")])
        >>> scheme.mesh
        (Axis(name='host', size=2),)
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
    device: Device | tuple[Device, ...] | None = None
    price: Price | None = None
    spot: Price | None = None
    vary: tuple[Range | Choice, ...] = ()
    trusted_network: bool | None = None

    def __post_init__(self) -> None:
        violation = find_name_violation(self.name)
        if violation:
            raise ValueError(f"`name` of a scheme {violation}")
        # The fields are not declared with `arg`, so check them by their annotations.
        for field in fields(self):
            # Checking a `vary` block builds dozens of schemes, mostly of defaults.
            if getattr(self, field.name) is field.default:
                continue
            if item_cls := find_item_type(field.type):
                freeze_list(self, field.name)
                names = [cls.__name__ for cls in get_args(item_cls) or [item_cls]]
                expected = f"a tuple of {' or '.join(names)}"
            else:
                actual = type(getattr(self, field.name)).__name__
                expected = f"a `{field.name}` term, not {actual}"
            value = getattr(self, field.name)
            # `matches_hint` looks inside schedules, but no field here may be scheduled.
            if isinstance(value, Scheduled) or not matches_hint(value, field.type):
                raise TypeError(f"`{field.name}` of a scheme must be {expected}")
        Hardware(device=self.device)  # Checks the name.
        if len(self.parallelism) > 1:
            object.__setattr__(self, "parallelism", _join_zero_clauses(self))
        match self.data, self.train.loss:
            case Chats(), CrossEntropy(ignore=None) as loss:
                train = replace(self.train, loss=replace(loss, ignore=_IGNORED))
                object.__setattr__(self, "train", train)

    def __str__(self) -> str:
        # The printer is built on this module, so it can only be imported on first use.
        text: str = import_module("diamond.dsl.emit").emit_scheme(self)
        return text.rstrip("\n")

    def _repr_pretty_(self, printer: Any, is_cyclic: bool) -> None:
        """Shows the scheme in the language in IPython and in notebooks."""
        printer.text(str(self))

    @property
    def accelerator(self) -> Device | None:
        """The accelerator that `device` names, or of several the smallest, if any."""
        return pick_device(self.device)


def _join_zero_clauses(scheme: Scheme) -> tuple[Parallel, ...]:
    """Returns the clauses with all those of `zero` in the place of its first.

    They are one statement of the language, in which the order of axes has no meaning.
    """
    clauses = scheme.parallelism
    zeros = [clause for clause in clauses if isinstance(clause.strategy, Zero)]
    if len(zeros) < 2:
        return clauses
    others = [clause for clause in clauses if not isinstance(clause.strategy, Zero)]
    start = clauses.index(zeros[0])
    order = {axis.name: index for index, axis in enumerate(scheme.mesh)}
    zeros.sort(key=lambda clause: order.get(clause.axis, len(order)))
    return (*others[:start], *zeros, *others[start:])


def drop_plugins(scheme: Scheme) -> Scheme:
    """Resets a plugin-defined model, data source or loss to its default.

    The legality rules cannot inspect plugins, and so treat them as caller-supplied.
    Data with a `partition` stays, for the rules on sites.

    Example:
        >>> drop_plugins(Scheme("tiny")) == Scheme("tiny")
        True
    """
    if isinstance(scheme.model, OwnModel):
        scheme = replace(scheme, model=None)
    is_split = isinstance(getattr(scheme.data, "partition", None), Term)
    if isinstance(scheme.data, PluginData) and not is_split:
        scheme = replace(scheme, data=None)
    if isinstance(scheme.train.loss, PluginLoss):
        scheme = replace(scheme, train=replace(scheme.train, loss=Train().loss))
    return scheme


def list_data_lengths(scheme: Scheme) -> list[DataLength]:
    """Returns the durations that are given in other units than steps."""
    lengths: list[DataLength] = []

    def collect(length: DataLength) -> int:
        lengths.append(length)
        return length

    replace_data_lengths(scheme, collect)
    rules = (
        x.value for block in scheme.replicas for x in list_phases(block.consistency)
    )
    periods = (getattr(rule, "every", None) for rule in rules)
    return lengths + [every for every in periods if isinstance(every, DataLength)]


def replace_data_lengths(
    scheme: Scheme, count_steps: Callable[[DataLength], int]
) -> Scheme:
    """Replaces each duration in another unit by the result of `count_steps`.

    The period of a rule stays as it is, since its epochs are those of a client.

    Example:
        >>> from diamond import Epochs
        >>> scheme = Scheme("tiny", train=Train(steps=Epochs(3)))
        >>> replace_data_lengths(scheme, lambda epochs: 10 * epochs).train.steps
        30
    """

    def convert(value: Any) -> Any:
        if isinstance(value, DataLength):
            return count_steps(value)
        if isinstance(value, tuple):
            return tuple(map(convert, value))
        if not isinstance(value, Train | Distill | Group | Call):
            return value
        old = {field.name: getattr(value, field.name) for field in fields(value)}
        changes = {key: new for key in old if (new := convert(old[key])) != old[key]}
        return replace(value, **changes) if changes else value

    train, distill = convert((scheme.train, scheme.distill))
    return replace(scheme, train=train, distill=distill)


def student_of(scheme: Scheme) -> Scheme:
    """Returns the scheme that trains the student in ensemble distillation.

    The student uses the same mesh, with plain data parallelism along every axis.

    Raises:
        TypeError: If `scheme` is no `Scheme`.
        ValueError: If `scheme.distill` is None.

    Example:
        >>> from diamond import Ensemble
        >>> mesh, ensemble = [Axis("seat", 4)], [Parallel(Ensemble(), "seat")]
        >>> scheme = Scheme("a", mesh=mesh, parallelism=ensemble, distill=Distill())
        >>> [replicas.axis for replicas in student_of(scheme).replicas]
        ['seat']
    """
    if not isinstance(scheme, Scheme):
        raise TypeError("expected a `Scheme`: read a file with `diamond.load(path)`")
    distill = scheme.distill
    if distill is None:
        raise ValueError(f"scheme `{scheme.name}` has no `distill` block")
    return replace(
        scheme,
        name=f"{scheme.name}_student",
        model=distill.model or scheme.model,
        train=replace(
            scheme.train,
            steps=distill.steps,
            pretrained=None,
            adapt=None,
            groups=(),
            # The student's loss evaluates it, and an evaluation rounds no products.
            products="none",
        ),
        parallelism=(),
        replicas=tuple(Replicas(axis.name) for axis in scheme.mesh),
        distill=None,
        shards=(),
        vary=(),
    )
