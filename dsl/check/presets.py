"""The registry of presets, and help lines for algorithm names used as terms.

A preset is a published algorithm stored in `dsl/presets/` as a `replicas` block, which
a file pulls in with `include NAME`. Terms, such as `local(every = 50)`, are the
building blocks of those algorithms, grouped into families by the setting that accepts
them. If a user confuses the two, as in `consistency = diloco`, the `suggest_*`
functions provide the correct spelling.
"""

import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import find_nearest
from diamond.dsl.records import record
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse, parse_statement
from diamond.dsl.syntax.printer import format_node
from diamond.dsl.vocabulary.arguments import find_field
from diamond.dsl.vocabulary.scheme import Replicas
from diamond.dsl.vocabulary.tables import find_term


@record
class Preset:
    """A preset's file name (without extension) and its summary for the docs."""

    name: str
    doc: str


PRESETS = (
    Preset("ddp", "gradients are averaged at every step"),
    Preset("fedavg", "replicas train separately and are averaged periodically"),
    Preset("post_local_sgd", "averaged gradients first, then local SGD"),
    Preset("diloco", "infrequent exchanges with an outer Nesterov optimizer"),
    Preset("streaming_diloco", "DiLoCo in fragments, delayed, in 4 bits"),
    Preset("easgd", "replicas and a centre are pulled towards each other"),
    Preset("sgp", "gossip of parameters with push-sum weights"),
    Preset("pipe_sgd", "averaged gradients, applied one step later"),
    Preset("async_ps", "stale gradients at a sharded parameter server"),
    Preset("powersgd", "gradients as low-rank factors"),
    Preset("deep_gradient_compression", "sends one gradient value in a thousand"),
    Preset("onebit_adam", "Adam whose momentum is sent as signs"),
)
PRESET_NAMES = [preset.name for preset in PRESETS]


@cache
def load_preset(name: str) -> tree.Block | None:
    """Returns the parsed `replicas` block of a preset, or None if it is unknown.

    Example:
        >>> load_preset("diloco").statements[0].name.text
        'consistency'
    """
    if name not in PRESET_NAMES:
        return None
    path = Path(__file__).parent.with_name("presets") / f"{name}.diamond"
    file, errors = parse(Source(f"{name}.diamond", path.read_text(encoding="utf-8")))
    assert file is not None and not errors, errors
    [block] = file.items
    assert isinstance(block, tree.Block)
    return block


# Maps `(family, name in the literature or other frameworks)` to the equivalent term.
EQUIVALENT_TERMS = {
    ("consistency", "allreduce"): "synchronous",
    ("consistency", "average"): "local(every = 50)",
    ("consistency", "bsp"): "synchronous",
    ("consistency", "ddp"): "synchronous",
    ("consistency", "diloco"): "local(every = 500, outer = nesterov)",
    ("consistency", "fedavg"): "local(every = 50)",
    ("consistency", "local_sgd"): "local(every = 50)",
    ("consistency", "nesterov"): "local(every = 500, outer = nesterov)",
    ("compression", "bf16"): "cast(to = bf16)",
    ("compression", "fp16"): "cast(to = fp16)",
    ("compression", "fp8"): "cast(to = fp8_e4m3)",
    ("outer", "sgd"): "average",
}
# Takes precedence if the user passed arguments: `average` could not accept an `lr`.
EQUIVALENT_TERMS_WITH_ARGUMENTS = {
    ("outer", "sgd"): "nesterov(lr = 1.0, momentum = 0.0)"
}
NUMERIC_ARGUMENT = re.compile(r"(?<== )[0-9.]+")


def suggest_term(
    word: str, family: str, arguments: Sequence[tree.Setting] = ()
) -> str | None:
    """Returns a help line with the term equivalent to `word`, or None if unknown.

    The user's `arguments` are carried over into the suggestion if possible.

    Example:
        >>> suggest_term("DiLoCo", "consistency")
        'write `local(every = 500, outer = nesterov)`, or `include diloco` first in ...'
    """
    key = (family, word.lower())
    text = EQUIVALENT_TERMS.get(key)
    if arguments:
        text = EQUIVALENT_TERMS_WITH_ARGUMENTS.get(key, text)
    if text is None:
        return None
    alternative = ""
    if suggest_preset(word, family) and not arguments:
        alternative = f", or `include {word.lower()}` first in the block"
    return f"write `{_add_arguments(text, family, arguments)}`{alternative}"


def suggest_preset(word: str, family: str, fuzzy: bool = False) -> str | None:
    """Returns a help line that suggests `include` if `word` names a preset, or None.

    Args:
        word: The name that was used as a term.
        family: The expected family. Presets only apply to the settings of `replicas`.
        fuzzy: Also match misspelled preset names.

    Example:
        >>> suggest_preset("sgp", "consistency")
        '`sgp` is a preset: write `include sgp` first in the block'
    """
    if find_field(Replicas, family) is None:
        return None
    name = word.lower()
    if name in PRESET_NAMES:
        return f"`{name}` is a preset: write `include {name}` first in the block"
    if fuzzy and (nearest := find_nearest(word, PRESET_NAMES)):
        return f"did you mean the preset `{nearest}`, written `include {nearest}`?"
    return None


def _add_arguments(text: str, family: str, arguments: Sequence[tree.Setting]) -> str:
    """Merges the user's arguments into the text of a suggested term.

    If the term does not accept all of them, its numeric arguments are replaced by `...`
    for the user to fill in.
    """
    if not arguments:
        return text
    item, _ = parse_statement(text)
    assert isinstance(item, tree.Let)
    assert isinstance(item.value, tree.Name | tree.CallNode)
    name, suggested = tree.split_call(item.value)
    entry = find_term(name.text, family)
    assert entry is not None
    if not all(find_field(entry.term, argument.name.text) for argument in arguments):
        return NUMERIC_ARGUMENT.sub("...", text)
    # The user's arguments come last, so they replace suggested ones of the same name.
    merged = {argument.name.text: argument for argument in (*suggested, *arguments)}
    return format_node(tree.CallNode(name, tuple(merged.values()), item.span))
