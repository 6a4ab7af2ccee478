"""Generates `docs/reference/settings.md` from the declarations in `dsl/vocabulary/`."""

import inspect
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from diamond.dsl.check.presets import PRESETS, load_preset
from diamond.dsl.check.suggestions import describe_family
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.syntax.printer import (
    build_node,
    format_node,
    format_statement,
    format_term,
)
from diamond.dsl.vocabulary import Table
from diamond.dsl.vocabulary.base.arguments import Field, Unlisted, list_fields
from diamond.dsl.vocabulary.base.check_value import describe_expected
from diamond.dsl.vocabulary.base.units import QUANTITIES, UNITS
from diamond.dsl.vocabulary.optax.signatures import (
    COUPLED_DECAY,
    OPTIMIZERS,
    SCHEDULES,
    Parameter,
    Signature,
)
from diamond.dsl.vocabulary.queries.block_forms import BLOCKS, SITE_BLOCK, BlockForm
from diamond.dsl.vocabulary.registry import FAMILIES, TermEntry
from docs.generate.markdown import Cells, format_page, table

# A family -> its heading, and where its members stand.
PLACES = {
    "model": (
        "Models",
        "The name follows `model`, and the arguments are the block's settings.",
    ),
    "rope_scaling": ("Scaled rotary positions", "`rope_scaling` of `transformer`."),
    "boundary": ("Boundaries", "`boundary` of `transformer`."),
    "adapter": ("Adapters", "`adapt` of `train`."),
    "group": ("Groups of parameters", "A list, as `groups` of `train`."),
    "data": (
        "Data",
        "The name follows `data`, and the arguments are the block's settings.",
    ),
    "partition": ("Partitions", "`partition` of `data`."),
    "source": ("Sources", "A list, as `sources` or `held_out` of `text`."),
    "variable": ("Variables of a template", "A list, as `variables` of `chats`."),
    "augmentation": ("Augmentations", "A list, as `augment` of `images`."),
    "condition": ("Conditions", "A list, as `where` of `table`."),
    "transform": ("Transforms", "A list, as `terms` of a regression."),
    "summary": ("Summaries", "A list, as `also` of a regression."),
    "order": ("Orders", "A list, as `levels` of `table`."),
    "column": (
        "Columns of a site",
        "A list, as `columns` of "
        "[`site`](../guides/federated_learning.md#describe-a-sites-own-data).",
    ),
    "code": ("Codes of a site", "A list, as `codes` of `column`."),
    "loss": (
        "Losses",
        "`loss` of `train`. Classes are numbered from 0, and their targets may be "
        "integers, floats with whole values, or one-hot vectors. An evaluation reports "
        "the accuracy for classes and the perplexity for tokens.",
    ),
    "metric": ("Metrics", "A list, as `metrics` of `train`."),
    "keep": ("Checkpoints to keep", "`keep` of `train`."),
    "stop": ("Stopping early", "`stop` of `train`."),
    "average": ("Averages of parameters", "`average` of `train`."),
    "privacy": ("Privacy", "`privacy` of `train`."),
    "optimizer": ("Optimizers", "`optimizer` of `train`."),
    "centralization": ("Centralization", "`centralization` of `replicas`."),
    "topology": (
        "Topologies",
        "`topology` of [`gossip`](../algorithms/gossip.md) takes a built-in graph's "
        "name, or [a plugin's term](own_code.md#topologies).",
    ),
    "consistency": ("Consistency", "`consistency` of `replicas`."),
    "outer": ("Outer steps", "`outer` of `local`."),
    "correction": ("Corrections", "`correction` of `local`."),
    "adaptive": (
        "Adaptive periods",
        "`adaptive` of `local`. "
        "See [Search](../guides/hyperparameter_search.md#a-period-that-adapts).",
    ),
    "delays": (
        "Distributions of delays",
        "`delays` of `stale_synchronous` and of `asynchronous`: "
        "`delays = delays(distribution = uniform, mean = 2)`.",
    ),
    "compression": ("Compression", "`compression` of `replicas` and of `zero`."),
    "strategy": ("Strategies", "Over an axis, in the block `parallelism`."),
    "pipeline_compression": (
        "Pipeline codecs",
        "`compression` of [`pipeline`](../algorithms/pipeline.md), where `feedback` "
        "and `exclude` have no effect.",
    ),
    "redundancy": ("Redundancy", "`redundancy` of `replicas`."),
    "device": (
        "Devices",
        "`device` of `hardware`, for one that [has no name](hardware.md#devices).",
    ),
    "interruptions": (
        "Interruptions",
        "`interruptions` of `hardware`: "
        "`interruptions = hosts(every = 6 h, absence = 5 min)`. See "
        "[what a lost host costs](actor_engine.md#what-a-lost-host-costs).",
    ),
}
INTRODUCTION = (
    "These are the blocks, settings and terms of [the language](language.md). "
    "The arguments of an algorithm are on its own page.\n\n"
    "In the tables, a *string* needs quotes and a *name* does not. A *fraction* is "
    "written as `0.01` or `1 %`. A *length* is a whole number of steps, epochs, tokens "
    "or rounds. Sizes, times, bandwidths and prices need [units](#units)."
)
OPTIMIZER_NOTES = """\
`mask` selects the parameters that decay, by patterns of their paths with spaces between
them, as in `mask = "*kernel embed*"`, or by [role](roles.md), as in `"role:matrix"`.
Without it, biases and the scales of norms decay too.

`muon` orthogonalizes the parameters whose [role](roles.md) is `matrix`. All other
parameters get Adam, and `explain --show equations` lists which is which.
`consistent_rms = 0.2` gives its updates about the size of Adam's, so that one rate
serves both. Otherwise, set `adam_learning_rate`. Each replica orthogonalizes all
matrices, whereas `zero(stage = 1)` divides that work at the cost of two all-to-alls."""
OPTAX = "https://optax.readthedocs.io/en/latest/api"
# These shorten a diagnostic's description of valid values to what a table needs.
ABBREVIATIONS = {
    r", such as `[^`]*`((, | or )`[^`]*`)*": "",
    r"whole number of steps, epochs, tokens or rounds": "length",
    r"whole number of steps": "steps",
    r"whole number": "integer",
    r"a name, or a string in quotes": "name or string",
    r" in quotes|, without quotes|\ba ": "",
    r"`true` or `false`": "boolean",
    r", at least": " ≥",
    r", above": " >",
    r", below": ", <",
    r", at most": ", ≤",
    r", from": " from",
}
SETTINGS = ("setting", "takes", "default", "meaning")
ARGUMENTS = ("argument", "takes", "default", "meaning")
# The statements of a block that are not of the form `setting = value`.
STATEMENTS = {
    "axes": [("`AXIS = SIZE`", "integer ≥ 1", "", "devices along it")],
    "links": [
        (
            "`link AXIS = BANDWIDTH, LATENCY`",
            "bandwidth, time",
            "",
            "the network along an axis, for each device; the latency may be left out. "
            "[A link](language.md#links) may end with `down = BANDWIDTH` and "
            "`shared = true`, and each figure may be a list with one for each site",
        ),
        (
            "`link coordinator = BANDWIDTH, LATENCY`",
            "bandwidth, time",
            "",
            "the coordinator's connection, which all sites share; by default unlimited",
        ),
    ],
    "strategies": [
        ("`STRATEGY over AXIS`", "[strategy](#strategies)", "", "shards a replica"),
        (
            '`shard "PATTERN" (DIMS)`',
            "[names of dims](language.md#names-of-dims)",
            "",
            "names the dims of the parameters that match",
        ),
    ],
}
COMPILER = Path(__file__).parents[2] / "compiler"
# A family -> the folder with one file for each of its algorithms.
FOLDERS = {
    "centralization": "exchange/centralization",
    "consistency": "exchange/consistency",
    "outer": "exchange/outer",
    "correction": "exchange/correction",
    "compression": "exchange/compression",
    "redundancy": "exchange/redundancy",
    "strategy": "parallelism",
    "boundary": "parallelism",
    "pipeline_compression": "parallelism/stages",
}


def format_settings() -> str:
    """Returns the tables as Markdown: blocks, units, and every term.

    Example:
        >>> "| `epsilon` | number from 0.01 to 100 |" in format_settings()
        True
    """
    families = [_family(name, rows) for name, rows in FAMILIES.items()]
    parts = [_blocks(), _units(), *families, _presets(), _optimizers(), _schedules()]
    return format_page("Settings", __name__, [INTRODUCTION, *parts])


def _blocks() -> str:
    return "\n\n".join(["## Blocks", *map(_block, (*BLOCKS, SITE_BLOCK))])


def _block(form: BlockForm) -> str:
    doc = f"{form.doc[0].upper()}{form.doc[1:]}: `{form.example}`"
    fields = list_fields(form.term) if form.term else ()
    rows = STATEMENTS.get(form.body, []) + [
        (f"`{field.name}`", *_described(field))
        for field in fields
        if not field.spec.is_identifier
    ]
    if form is SITE_BLOCK:
        rows = _merge_known(rows, dict.fromkeys(arguments_of(Table), "table"))
    settings = [table(SETTINGS, rows)] if rows else []
    if form.header == "term":
        settings.append(
            f"Its settings are those of its {format_link('kind', form.word)}."
        )
    details = _list_details(form.term) if form.term else []
    return "\n\n".join([f"### The `{form.word}` block", doc, *settings, *details])


def _described(field: Field) -> Cells:
    return _takes(field), _default(field), field.spec.doc


def _takes(field: Field) -> str:
    family = field.spec.family
    if family is None:
        return _abbreviate(describe_expected(field))
    if family == "device":
        return "[name](hardware.md#devices), `measured`, [`gpu`](#devices), or a list"
    link = format_link(describe_family(family), family)
    if field.spec.choices:
        return f"{join_words(field.spec.choices)}, or your {link}"
    if field.item_field is not None:
        return f"list of {format_link(f'{describe_family(family)} terms', family)}"
    return f"{link}, may be scheduled" if field.spec.allows_schedule else link


def _abbreviate(expected: str) -> str:
    for pattern, replacement in ABBREVIATIONS.items():
        expected = re.sub(pattern, replacement, expected)
    return expected


def format_link(text: str, family: str, page: str = "") -> str:
    """Returns a link to the section of a family."""
    heading, _ = PLACES[family]
    return f"[{text}]({page}#{heading.lower().replace(' ', '-')})"


def _default(field: Field) -> str:
    if field.is_required:
        return "required"
    if field.default is None or isinstance(field.default, Unlisted):
        return ""
    return f"`{format_node(build_node(field.default, field))}`"


def _units() -> str:
    rows = [
        (
            measure.noun,
            "a currency's code and `/h`, such as `USD/h`"
            if unit == "price"
            else join_words(UNITS[unit]).replace(" or ", ", "),
            "no" if measure.allows_bare_number else "yes",
        )
        for unit, measure in QUANTITIES.items()
    ]
    return f"## Units\n\n{table(('measures', 'units', 'needed'), rows)}"


def _family(name: str, rows: Sequence[TermEntry]) -> str:
    """Returns a family's section, with links to terms that stand elsewhere."""
    heading, place = PLACES[name]
    links = {row.name: link for row in rows if (link := _link_elsewhere(name, row))}
    rows = [row for row in rows if row.name not in links]
    parts = [f"## {heading}", place]
    if links:
        parts.append(f"See {', '.join(links.values())}.")
    has_headings = any(_list_details(row.term) for row in rows)
    known: dict[Cells, str] = {}
    for row in rows:
        details = _list_details(row.term)
        summary = _list_paragraphs(row.term)[0] if details else _describe(row)
        title = f"### `{row.name}`\n\n" if has_headings else f"**`{row.name}`**: "
        parts.append(title + summary)
        if arguments := list(arguments_of(row.term)):
            parts.append(table(ARGUMENTS, _merge_known(arguments, known)))
        known = dict.fromkeys(arguments, row.name) | known
        parts += details
    return "\n\n".join(parts)


def _link_elsewhere(family: str, row: TermEntry) -> str:
    """Returns a link to a term that is described outside its family, or else ""."""
    first = _find_first_family(row)
    if has_page(first, row):
        return f"[`{row.name}`](../algorithms/{row.name}.md)"
    return f"[`{row.name}`](#{row.name})" if first != family else ""


def _merge_known(rows: list[Cells], known: dict[Cells, str]) -> list[Cells]:
    """Merges four or more rows that `known` maps to one term, which has them too."""
    for term in dict.fromkeys(known.values()):
        if len(same := [row for row in rows if known.get(row) == term]) >= 4:
            merged = ", ".join(row[0] for row in same), "", "", f"as in `{term}`"
            rows = [*(row for row in rows if row not in same), merged]
    return rows


def _find_first_family(row: TermEntry) -> str:
    """Returns the first family of a term, which may be in several."""
    return next(
        name
        for name, rows in FAMILIES.items()
        if any(other.term is row.term for other in rows)
    )


def has_page(family: str, row: TermEntry) -> bool:
    """Whether `docs/algorithms/` has a page with the arguments of a term."""
    return (
        family in FOLDERS and (COMPILER / FOLDERS[family] / f"{row.name}.py").exists()
    )


def _list_paragraphs(term: type) -> list[str]:
    # The example is Python, and this page is about the language.
    text = inspect.cleandoc(str(term.__doc__)).partition("Example:")[0]
    # An indented paragraph is a formula, which keeps its layout.
    return [
        paragraph if paragraph.startswith("    ") else " ".join(paragraph.split())
        for paragraph in text.strip().split("\n\n")
    ]


def _describe(row: TermEntry) -> str:
    return " ".join(_list_paragraphs(row.term))


def _list_details(term: type) -> list[str]:
    """Returns what follows a term's summary, if that has several paragraphs."""
    _, *details = _list_paragraphs(term)
    return details if len(details) > 1 else []


def arguments_of(term: type) -> Iterator[Cells]:
    """Yields name, what it takes, default and meaning of each argument of a term.

    Example:
        >>> from diamond.dsl.vocabulary import Elastic
        >>> next(arguments_of(Elastic))[0]
        '`every`'
    """
    for field in list_fields(term):
        yield f"`{field.name}`", *_described(field)


def _presets() -> str:
    rows = [
        (
            f"`{name}`",
            preset.method,
            join_words(preset.optimizers) if preset.optimizers else "your choice",
            preset.summary,
            _settings(name),
        )
        for name, preset in PRESETS.items()
    ]
    text = (
        "A preset stands at the start of a `replicas over` block, as in "
        "`include diloco`. It does not set the optimizer, so write the method's in "
        "`train`. [Published methods](methods.md) says what differs from each paper."
    )
    header = ("name", "method", "optimizer", "what", "settings")
    return f"## The presets\n\n{text}\n\n{table(header, rows)}"


def _settings(name: str) -> str:
    """Returns what a preset sets, as it is written in its file, on one line."""
    block = load_preset(name)
    assert block is not None
    written = (f"`{format_statement(one)}`" for one in block.statements)
    return ", ".join(written)


def _optimizers() -> str:
    heading, place = PLACES["optimizer"]
    return (
        f"## {heading}\n\n{place} The names and arguments are those of "
        f"[optax]({OPTAX}/optimizers.html) and [`optax.contrib`]({OPTAX}/contrib.html),"
        f" with `lr` for `learning_rate`:\n\n{_list_names(OPTIMIZERS)}\n\n"
        f"{join_words(COUPLED_DECAY, 'and')} also take `weight_decay`. As in PyTorch, "
        "that multiple of the weights is added to the gradient, after any clipping."
        f"\n\n{OPTIMIZER_NOTES}"
    )


def _list_names(signatures: Sequence[Signature]) -> str:
    return ", ".join(f"`{one.name}`" for one in signatures) + "."


def _schedules() -> str:
    own = [one for one in SCHEDULES if one.module == "diamond"]
    others = [one for one in SCHEDULES if one.module != "diamond"]
    return "\n\n".join(
        [
            "## Schedules of numbers",
            "Wherever an optimizer takes a number or a schedule. Diamond's own "
            "warm up from 0, and reach `end` at the end of the run:",
            table(("name", "arguments", "meaning"), map(_own, own)),
            f"These are [the schedules of optax]({OPTAX}/optimizer_schedules.html):",
            _list_names(others),
            "Valid ranges for the arguments of optimizers and schedules. A number "
            "outside its range is an error if it cannot train, such as `adam(b1 = 1)`, "
            "and otherwise a warning:",
            _ranges(),
        ]
    )


def _ranges() -> str:
    """Returns which numbers the arguments of optimizers and schedules take."""
    names: dict[str, list[str]] = {}
    for row in (*OPTIMIZERS, *SCHEDULES):
        for parameter in row.parameters:
            if parameter.kind not in ("boolean", "string"):
                word = f"`{parameter.short_name}`"
                if parameter.range_override:
                    word += f" of `{row.name}`"
                takes = _abbreviate(describe_expected(parameter.field))
                names.setdefault(takes, []).append(word)
    rows = [(what, ", ".join(dict.fromkeys(words))) for what, words in names.items()]
    return table(("takes", "arguments"), rows)


def _own(signature: Signature) -> Cells:
    arguments = ", ".join(map(_parameter, signature.parameters))
    return f"`{signature.name}`", arguments, signature.doc


def _parameter(parameter: Parameter) -> str:
    name = parameter.short_name
    if parameter.default is not None:
        return f"`{name} = {format_term(parameter.default)}`"
    return f"`{name}`"
