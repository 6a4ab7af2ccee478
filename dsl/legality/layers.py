"""Legality rules for settings that refer to a model's layers and tensors.

`local(fragments = P)` exchanges the model in P groups of layers, and a codec's
`exclude` patterns select tensors by path. The layers of a built-in model can be counted
from the scheme alone. `check_tensors` covers any model, once it is built.
"""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.finding import Finding, PathLabel, format_names
from diamond.dsl.legality.timeline import iter_phases, iter_zero_codecs
from diamond.dsl.vocabulary.compression import Compression
from diamond.dsl.vocabulary.consistency import Local
from diamond.dsl.vocabulary.models import (
    Clicks,
    ConvNet,
    Mlp,
    Model,
    ResNet,
    Transformer,
)
from diamond.dsl.vocabulary.plugins import PluginRule
from diamond.dsl.vocabulary.scheme import Scheme

# Bounds the linear search for a fragment count to suggest.
MAX_SUGGESTED_FRAGMENTS = 1000
MAX_LAYERS_SHOWN = 8


def get_layer_name(path: str) -> str:
    """Returns the layer that a `/`-separated parameter path belongs to.

    Repeated layers are numbered (`blocks/0`, `block_3`), so the layer is the prefix up
    to the first component with a digit. Without a digit, it is the first component.

    Example:
        >>> get_layer_name("blocks/0/mlp/w"), get_layer_name("head/w")
        ('blocks/0', 'head')
    """
    names = path.split("/")
    for depth, name in enumerate(names, start=1):
        if any(letter.isdigit() for letter in name):
            return "/".join(names[:depth])
    return names[0]


def find_layer_problem(blocks_path: str) -> str:
    """Returns why the blocks at a path are not one layer each, or "" if they are.

    `offload` fetches whole layers, so it cannot take such blocks one at a time.

    Example:
        >>> find_layer_problem("gpt2/h")
        'the name of their list, `gpt2/h`, has a digit'
    """
    if get_layer_name(f"{blocks_path}/0") == f"{blocks_path}/0":
        return ""
    return f"the name of their list, `{blocks_path}`, has a digit"


class LayerCount(NamedTuple):
    """The layers of a built-in model, which are the units that fragments consist of.

    Attributes:
        depth_argument: Model argument to raise for more layers.
        total: Number of layers.
        description: Breakdown of `total`, for error messages.
    """

    depth_argument: str
    total: int
    description: str


def count_layers(model: Model) -> LayerCount:
    """Counts the layers of a built-in model without building it.

    The count must match the number of distinct `get_layer_name`s of its parameters.

    Example:
        >>> count_layers(Mlp(layers=3)).total
        4
    """
    if isinstance(model, Mlp):
        if model.norm != "none":
            text = f"{model.layers} hidden layers, their norms and the head"
            return LayerCount("layers", 2 * model.layers + 1, text)
        text = f"{model.layers} hidden layers and the head"
        return LayerCount("layers", model.layers + 1, text)
    if isinstance(model, Clicks):
        text = f"the table, {model.layers} hidden layers, the shortcut and the head"
        return LayerCount("layers", model.layers + 3, text)
    if isinstance(model, ConvNet):
        if model.norm != "none":
            text = f"{model.stages} stages, their norms, the dense layer and the head"
            return LayerCount("stages", 2 * model.stages + 2, text)
        text = f"{model.stages} stages, the dense layer and the head"
        return LayerCount("stages", model.stages + 2, text)
    if isinstance(model, ResNet):
        num_blocks = model.stages * model.blocks
        text = f"{num_blocks} blocks, the first layer and the head"
        return LayerCount("blocks", num_blocks + 2, text)
    assert isinstance(model, Transformer)
    others = ["embedding"]
    others += ["positions"] if model.positions == "learned" else []
    total = model.layers + len(others) + 2
    if model.boundary:
        others.append("each boundary")
        total += (model.layers - 1) // model.boundary.every
    text = f"{model.layers} blocks, {', '.join(others)}, norm and head"
    return LayerCount("layers", total, text)


def check_fragment_counts(scheme: Scheme) -> Iterator[Finding]:
    """Requires a built-in model to have at least as many layers as fragments."""
    if scheme.model is not None:
        count = count_layers(scheme.model)
        caption = f"{count.total} layers: {count.description}"
        label = (("model", count.depth_argument), caption)
        advice = f", or raise `{count.depth_argument}` of `model`"
        yield from _check_fragments_fit(scheme, count.total, advice, label)


def _check_fragments_fit(
    scheme: Scheme, num_layers: int, advice: str, *labels: PathLabel
) -> Iterator[Finding]:
    """Yields a finding for each rule with more fragments than the model has layers."""
    for phase, local in iter_phases(scheme, Local):
        if local.fragments <= num_layers:
            continue
        # Suggest the largest count that fits the model and divides the period.
        counts = range(min(num_layers, local.every, MAX_SUGGESTED_FRAGMENTS), 0, -1)
        suggestion = next(count for count in counts if local.every % count == 0)
        yield Finding(
            "D087",
            f"`fragments = {local.fragments}` over `{phase.axis}`, but the model has "
            f"only {format_count(num_layers, 'layer')}",
            (*phase.path, "fragments"),
            expected=f"at most {num_layers}",
            help=f"write `fragments = {suggestion}`{advice}",
            labels=labels,
        )


def check_tensors(scheme: Scheme, paths: Sequence[str]) -> Iterator[Finding]:
    """Checks `fragments` and codec `exclude` patterns against a built model.

    Args:
        scheme: Scheme to check.
        paths: `/`-joined paths of all model parameters.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Int8, Replicas
        >>> site = Replicas("site", compression=Int8(exclude=("hed/*",)))
        >>> scheme = Scheme("a", mesh=(Axis("site", 2),), replicas=(site,))
        >>> [finding] = check_tensors(scheme, ["hidden/w", "head/w"])
        >>> finding.code, finding.path
        ('D088', ('replicas', 'site', 'compression', 'exclude', '0'))
    """
    layers = tuple(dict.fromkeys(map(get_layer_name, paths)))
    advice = f"; its layers are {format_names(layers, MAX_LAYERS_SHOWN)}"
    yield from _check_fragments_fit(scheme, len(layers), advice)
    codecs = [phase for phase, _ in iter_phases(scheme, Compression)]
    codecs += [phase for _, phase in iter_zero_codecs(scheme)]
    # The compiler checks these axes, once it knows the names in a rule's message.
    own_axes = {phase.axis for phase, _ in iter_phases(scheme, PluginRule)}
    for phase in codecs:
        if phase.axis in own_axes:
            continue
        for index, pattern in enumerate(getattr(phase.term, "exclude", ())):
            if not any(fnmatchcase(path, pattern) for path in paths):
                yield Finding(
                    "D088",
                    f"`exclude` of `{phase.name}` over `{phase.axis}`: "
                    f'"{pattern}" matches no tensor of the model',
                    (*phase.path, "exclude", str(index)),
                    expected="a glob that matches tensor names, such as `*/bias` or "
                    "`head/*`",
                    help=f"names are {format_names(paths, similar_to=pattern)}",
                )
