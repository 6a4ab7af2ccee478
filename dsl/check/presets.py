"""The table of presets, and suggestions for names from other tools.

A preset is a known algorithm as a file in `dsl/presets/`, with a `replicas` block.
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
from diamond.dsl.vocabulary.arguments import field_of
from diamond.dsl.vocabulary.scheme import Replicas
from diamond.dsl.vocabulary.tables import find_term


@record
class Preset:
    """A known algorithm: its name, and one line for the reference page."""

    name: str
    doc: str


PRESETS = (
    Preset("ddp", "gradients are averaged at every step"),
    Preset("fedavg", "copies train separately and are averaged periodically"),
    Preset("post_local_sgd", "averaged gradients first, then local SGD"),
    Preset("diloco", "infrequent exchanges with an outer Nesterov optimizer"),
    Preset("streaming_diloco", "DiLoCo in fragments, delayed, in 4 bits"),
    Preset("easgd", "copies and a centre are pulled towards each other"),
    Preset("sgp", "gossip of parameters with push-sum weights"),
    Preset("pipe_sgd", "averaged gradients, applied one step later"),
    Preset("async_ps", "stale gradients at a sharded parameter server"),
    Preset("powersgd", "gradients as low-rank factors"),
    Preset("deep_gradient_compression", "sends one gradient value in a thousand"),
    Preset("onebit_adam", "Adam whose momentum is sent as signs"),
)


@cache
def load_preset(name: str) -> tree.Block | None:
    """Returns the `replicas` block of a preset, if there is one of this name.

    Example:
        >>> load_preset("diloco").statements[0].name.text
        'consistency'
    """
    if all(preset.name != name for preset in PRESETS):
        return None
    path = Path(__file__).parent.with_name("presets") / f"{name}.diamond"
    file, problems = parse(Source(f"{name}.diamond", path.read_text(encoding="utf-8")))
    assert file is not None and not problems, problems
    [block] = file.items
    assert isinstance(block, tree.Block)
    return block


# Names from other tools, as terms of each family.
RECIPES = {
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
# Words that mean another term if they have arguments.
RECIPES_WITH_ARGUMENTS = {("outer", "sgd"): "nesterov(lr = 1.0, momentum = 0.0)"}
NUMBER = re.compile(r"(?<== )[0-9.]+")


def suggest_term(
    word: str, family: str, arguments: Sequence[tree.Setting] = ()
) -> str | None:
    """Suggests the term for an algorithm's name from other tools, with its arguments.

    Example:
        >>> suggest_term("DiLoCo", "consistency")
        'write `local(every = 500, outer = nesterov)`, or `include diloco` first in ...'
    """
    key = (family, word.lower())
    text = (arguments and RECIPES_WITH_ARGUMENTS.get(key)) or RECIPES.get(key)
    if text is None:
        return None
    alternative = ""
    if suggest_preset(word, family) and not arguments:
        alternative = f", or `include {word.lower()}` first in the block"
    return f"write `{_add_arguments(text, family, arguments)}`{alternative}"


def suggest_preset(word: str, family: str, or_similar: bool = False) -> str | None:
    """Suggests `include` for a preset's name that was used as a term.

    Args:
        word: The word.
        family: The family of the terms.
        or_similar: Whether the word may also be a misspelt name.

    Example:
        >>> suggest_preset("sgp", "consistency")
        '`sgp` is a preset: write `include sgp` first in the block'
    """
    if field_of(Replicas, family) is None:
        return None
    names = [preset.name for preset in PRESETS]
    if word.lower() in names:
        name = word.lower()
        return f"`{name}` is a preset: write `include {name}` first in the block"
    nearest = find_nearest(word, names) if or_similar else None
    return (
        nearest and f"did you mean the preset `{nearest}`, written `include {nearest}`?"
    )


def _add_arguments(text: str, family: str, arguments: Sequence[tree.Setting]) -> str:
    """Adds the arguments of a word to the suggested term.

    If the suggested term does not have all of them, its numbers become `...`, to be
    filled in by the user.
    """
    if not arguments:
        return text
    item, _ = parse_statement(text, "let it = ")
    assert isinstance(item, tree.Let)
    value = item.value
    row = find_term(text.partition("(")[0], family)
    fits = row and all(field_of(row.term, argument.name.text) for argument in arguments)
    if not (fits and isinstance(value, tree.CallNode)):
        return NUMBER.sub("...", text)
    merged = {a.name.text: a for a in (*value.arguments, *arguments)}
    return format_node(tree.CallNode(value.name, tuple(merged.values()), value.span))
