"""Groups a file's `auto` settings into joint decisions, and lists their options.

The settings of one axis's exchange are decided together, since a codec that pays off at
every step is a waste once rounds are rare. Options need not be legal: the checker
rejects those that are not.
"""

import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from diamond.compiler.cost.machine import crosses_hosts
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan import MeshAxis
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.holes import REPLICAS, Hole, find_implied_holes
from diamond.dsl.legality.training import get_batch_size
from diamond.dsl.vocabulary import Axis, Clicks, Pipeline, Scheme, Transformer
from diamond.dsl.vocabulary.external_models.imported import Imported
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.queries.experts import find_own_experts
from diamond.dsl.vocabulary.queries.stages import get_bottleneck
from diamond.dsl.vocabulary.vary import Range
from diamond.runtime.tools.autoconfig import pipelines
from diamond.runtime.tools.autoconfig.priors import list_exchanges

# The text of a value for each hole, by its path.
Values = Mapping[str, str]

ACCUMULATE = "train.accumulate"
# This suits any batch. `_adapt_options` puts a better guess in its place.
_PIPELINE = pipelines.write(1)
# Those that train the same model on the same batches. The search starts from the first
# that is legal, so the one that needs the least memory leads.
STRATEGIES = (
    "zero(stage = 3)",
    REPLICAS,
    "zero(stage = 2)",
    "tensor",
    _PIPELINE,
    "sequence",
)
# The first guess of a pipeline has up to so many microbatches for each stage: few
# within a host, and many on a network, where they hide the messages.
_BUS_MICROBATCHES, _NETWORK_MICROBATCHES = 8, 32
# Below so many bits a second, that guess has a codec.
_THIN_BANDWIDTH = 1e9
# Further ones for a model that may have embedding tables.
TABLE_STRATEGIES = ("rows", "rows(store = host)")
# As with strategies, the one that needs the least memory leads. `full` and `offload`
# are left to the user, since they differ from `block` only on some meshes and devices.
REMATS = ("block", "products", "none")
# Short rounds must fit a link closely, since a step more is a large share of them.
_PERIODS = (1, 2, 3, 4, 5, 6, 8, 12, *(2**n for n in range(4, 10)))
# These apply only as long as the size of a batch is not known.
_MICROBATCHES = (*(2**n for n in range(1, 11)), 1)
NUMBERS = {
    "every": _PERIODS,
    # The longest delay that a rule allows hides the most: its period, or one less.
    "delay": sorted({every - less for every in _PERIODS for less in (0, 1)}),
    "rank": [16, 8, 4, 2, 1],
    "density": [f"{100 / 2**n} %" for n in range(2, 9)],
    "bits": [16, 8, 4, 2, 1],
    "stage": [3, 2, 1],
    "microbatches": _MICROBATCHES,
}
# So many values are taken from a range of `vary`.
NUM_POINTS = 9
# So many changes of several decisions may be illegal before the file counts as such.
MAX_STARTS = 200


class Decision(NamedTuple):
    """Holes that are filled together.

    Attributes:
        axis: The mesh axis that they concern, or None for a setting of `train`.
        is_layout: Whether they change how a replica computes, and not its exchanges.
        holes: The holes.
        options: The ways to fill them, from the one that changes training the least.
        guess: The settings of a pipeline that are likely to win, if any are open.
    """

    axis: str | None
    is_layout: bool
    holes: tuple[Hole, ...]
    options: tuple[Values, ...]
    guess: Values = MappingProxyType({})

    @property
    def is_cut(self) -> bool:
        """Whether it chooses the `blocks` of a pipeline's stages."""
        return self.holes[0].kind == "blocks"

    @property
    def is_free_strategy(self) -> bool:
        """Whether it is an `auto over AXIS` that `vary` does not limit."""
        return self.holes[0].kind == "strategy" and not self.holes[0].domain


def list_decisions(holes: Sequence[Hole], mesh: Sequence[Axis] = ()) -> list[Decision]:
    """Returns the decisions about some fillable holes.

    The sizes of `mesh` are offered as microbatches too, since `interleaved` needs a
    multiple of its stages.
    """
    counts = [*dict.fromkeys([*_MICROBATCHES, *(axis.size for axis in mesh)])]
    groups: dict[tuple[bool, str | None, bool], list[Hole]] = {}
    for hole in holes:
        is_layout = not hole.path.startswith("replicas.")
        # A pipeline's cut is decided by itself, which saves tracing every combination.
        # So is `accumulate`.
        key = is_layout, hole.axis, hole.kind in ("blocks", "accumulate")
        groups.setdefault(key, []).append(hole)
    return [
        Decision(axis, is_layout, tuple(group), _list_options(group, counts))
        for (is_layout, axis, _), group in groups.items()
    ]


def complete_decisions(
    written: list[Decision], source: Source, overrides: Sequence[str], scheme: Scheme
) -> list[Decision]:
    """Returns all that is open in a file, in the order in which to settle it.

    `scheme` is that of the file, with any legal values in its holes.
    """
    # Other models have no `remat`, and their activations rarely fill a device.
    has_blocks = isinstance(scheme.model, Transformer | Imported)
    implied = find_implied_holes(source, overrides) if has_blocks else []
    decisions = written + list_decisions([x for x in implied if x.axis is None])
    decisions = [_adapt_options(each, scheme, decisions) for each in decisions]
    networks = [axis.name for axis in make_mesh_axes(scheme) if crosses_hosts(axis)]
    return sort_decisions(decisions, [axis.name for axis in scheme.mesh], networks)


def list_exchange_options(axis: str | None) -> tuple[Values, ...]:
    """Returns the exchanges for the replicas over an axis, the exact one first."""
    paths = [f"{REPLICAS}.{axis}.{name}" for name in ("consistency", "compression")]
    return tuple(dict(zip(paths, x, strict=True)) for x in list_exchanges())


def _adapt_options(
    decision: Decision, scheme: Scheme, decisions: Sequence[Decision]
) -> Decision:
    """Returns one of `decisions` with the options that suit the model and the mesh."""
    if not decision.is_layout or decision.axis is None:
        return decision
    others = {axis.name: axis for axis in make_mesh_axes(scheme)}
    axis = others.pop(decision.axis)
    # The microbatches must divide the batch, whatever the other open axes become.
    free = {each.axis for each in decisions if each.is_free_strategy}
    sizes = (x.size for x in others.values() if x.splits_batch or x.name in free)
    batch = get_batch_size(scheme) or 0
    rows = batch // math.gcd(batch, scheme.train.accumulate * math.prod(sizes))
    counts = pipelines.list_microbatches(rows)
    if isinstance(axis.strategy, Pipeline) and axis.strategy.schedule == "interleaved":
        # This schedule takes the microbatches in groups, with one for each stage.
        groups = pipelines.list_microbatches(rows // axis.size) or sorted(_MICROBATCHES)
        counts = [axis.size * count for count in groups]
    count, codec = _guess_pipeline(scheme, axis, counts)
    if not decision.is_free_strategy:
        likely = {}
        for hole in decision.holes:
            if hole.kind == "pipeline_compression" and not hole.domain:
                likely[hole.path] = codec
            elif hole.path.endswith(".microbatches") and count > 1 and not hole.domain:
                likely[hole.path] = str(count)
        several = [x for x in counts if x > 1]
        listed = _list_options(decision.holes, several)
        return decision._replace(options=listed, guess=likely)
    texts = list(STRATEGIES)
    texts += ["expert"] if find_own_experts(scheme.model) else ()
    texts += TABLE_STRATEGIES if isinstance(scheme.model, Clicks | PluginModel) else ()
    if crosses_hosts(axis):
        # Once the two that send the least are priced, bounds often rule out the rest.
        texts.sort(key=lambda text: (text != _PIPELINE, text != REPLICAS))
    guess = {_PIPELINE: pipelines.write(count, codec)}
    options = ({decision.holes[0].path: guess.get(text, text)} for text in texts)
    return decision._replace(options=tuple(options))


def _guess_pipeline(
    scheme: Scheme, axis: MeshAxis, counts: Sequence[int]
) -> tuple[int, str]:
    """Returns the number of microbatches and the codec that usually suit an axis."""
    most = _NETWORK_MICROBATCHES if crosses_hosts(axis) else _BUS_MICROBATCHES
    count = max((x for x in counts if x <= most * axis.size), default=1)
    is_thin = crosses_hosts(axis) and (axis.bandwidth or 0) < _THIN_BANDWIDTH
    if not is_thin or get_bottleneck(scheme):
        return count, "none"
    leanest = pipelines.make_leanest(
        axis.size, is_tuning=pipelines.tunes_adapters(scheme)
    )
    return count, pipelines.format_codec(leanest)


def sort_decisions(
    decisions: Sequence[Decision], axes: Sequence[str], networks: Sequence[str] = ()
) -> list[Decision]:
    """Returns the order in which to settle decisions, given the mesh's axes.

    Layouts go from the inside out, so that the fastest links get the first pick. A
    pipeline's cut comes after its other settings. `remat` follows, and uses the memory
    that they leave. Then exchanges go from the outside in, since the slowest link
    decides the most. For the same reason, an open strategy over one of the `networks`
    comes before all else, as it includes an exchange.
    """
    order = [None, *axes]
    inwards = sorted(decisions, key=lambda x: (order.index(x.axis), not x.is_cut))
    layouts = [each for each in reversed(inwards) if each.is_layout]
    layouts.sort(key=lambda x: not (x.is_free_strategy and x.axis in networks))
    return [*layouts, *(each for each in inwards if not each.is_layout)]


def _list_options(holes: Sequence[Hole], counts: Sequence[int]) -> tuple[Values, ...]:
    """Returns the ways to fill holes. `counts` has the microbatches, if known."""
    kinds = {hole.kind for hole in holes}
    is_free = not any(hole.domain for hole in holes)
    if is_free and {"consistency", "compression"} <= kinds:
        return list_exchange_options(holes[0].axis)
    choices = [[(x.path, y) for y in _list_values(x, counts)] for x in holes]
    options = map(dict, itertools.product(*choices))
    return tuple(x for x in options if not is_free or _has_short_delay(x))


def _has_short_delay(values: Values) -> bool:
    """Sorts out delays beyond their period early, since pricing would reject them."""
    timing = {path.rpartition(".")[2]: text for path, text in values.items()}
    every, delay = timing.get("every", ""), timing.get("delay", "")
    return not (every.isdigit() and delay.isdigit()) or int(delay) <= int(every)


def _list_values(hole: Hole, microbatches: Sequence[int]) -> Sequence[str]:
    if isinstance(domain := hole.domain, Range):
        shares = (n / (NUM_POINTS - 1) for n in range(NUM_POINTS))
        return [*dict.fromkeys(domain.format(domain.locate(x)) for x in shares)]
    if domain is not None:
        return domain.values
    match hole.kind:
        case "strategy":
            return STRATEGIES
        case "pipeline_compression":
            return pipelines.CODECS
        case "number" if re.fullmatch(r"parallelism\..*\.bits", hole.path):
            return pipelines.BITS
        case "number" if microbatches and hole.path.endswith(".microbatches"):
            return [str(count) for count in microbatches]
        case "accumulate":  # The search raises it as far as the memory demands.
            return ["1"]
        case "blocks":  # The cuts depend on the model, so the planner adds them later.
            return ["[]"]
        case "remat":
            return REMATS
        case "consistency":
            return list(dict.fromkeys(rule for rule, _ in list_exchanges()))
        case "compression":
            return list(dict.fromkeys(codec for _, codec in list_exchanges()))
    return [str(number) for number in NUMBERS[hole.path.rpartition(".")[2]]]


def iter_combinations(decisions: Sequence[Decision]) -> Iterator[Values]:
    """Yields values for all holes, among which to find a legal start.

    Those that depart from the first options in the fewest decisions come first.
    """
    first = {k: v for each in decisions for k, v in each.options[0].items()}
    departures = (
        options
        for count in range(len(decisions) + 1)
        for changed in itertools.combinations(decisions, count)
        for options in itertools.product(*(each.options[1:] for each in changed))
    )
    num_single = sum(len(each.options) for each in decisions)
    for options in itertools.islice(departures, num_single + MAX_STARTS):
        yield first | {k: v for option in options for k, v in option.items()}


def find_family(values: Values) -> tuple[str, ...]:
    """Returns what options share that differ only in timing, cut or `accumulate`.

    Example:
        >>> find_family({"a": "local(every = 8, delay = 7)", "b": "int8"})
        ('local(every, delay)', 'int8')
    """
    timing = re.compile(r"\b(every|delay|microbatches) = \d+|, blocks = \[.*\]")
    ignored = ".blocks", ACCUMULATE
    kept = (values[path] for path in sorted(values) if not path.endswith(ignored))
    return tuple(timing.sub(r"\1", text) for text in kept)


def describe_values(decisions: Sequence[Decision], values: Values) -> list[str]:
    """Returns a phrase for each decision that `values` settles."""
    phrases = []
    for decision in decisions:
        words = [
            f"{hole.path.rpartition('.')[2]} = {values[hole.path]}"
            if hole.kind in ("number", "remat", "blocks", "accumulate")
            else values[hole.path]
            for hole in decision.holes
            if hole.path in values
        ]
        if decision.is_free_strategy:
            clauses = f"{REPLICAS}.{decision.axis}."
            words += [text for path, text in values.items() if path.startswith(clauses)]
        words = ["uncompressed" if word == "none" else word for word in words]
        if words:
            place = f" over {decision.axis}" if decision.axis else ""
            phrases.append(", ".join(words) + place)
    return phrases
