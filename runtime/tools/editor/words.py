"""Describes the words of Diamond's language, for an editor to offer and explain.

A *term* is a named choice with arguments, such as `adamw(lr = 1e-3)`. Terms that can
stand in the same place form a *family*, such as the optimizers. A *field* is one
argument of a term, or one setting of a block. The functions here read the checker's
tables of terms each time they are called, so new terms and those of plugins appear
without a change here.
"""

import inspect
from collections.abc import Iterator
from dataclasses import MISSING, replace
from typing import Literal

from diamond.dsl.check.messages import describe_allowed
from diamond.dsl.check.presets import PRESETS, load_preset
from diamond.dsl.check.suggestions import describe_family
from diamond.dsl.records import record
from diamond.dsl.syntax.printer import build_node, format_node, format_statement
from diamond.dsl.vocabulary.base.arguments import Field, is_listed, list_fields
from diamond.dsl.vocabulary.base.constraints import ArgumentSpec
from diamond.dsl.vocabulary.base.units import QUANTITIES, UNITS
from diamond.dsl.vocabulary.optax.check_call import EXPECTED_SCHEDULE
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, SCHEDULES, Parameter
from diamond.dsl.vocabulary.queries.block_forms import BlockForm
from diamond.dsl.vocabulary.registry import FAMILIES

# `FAMILIES` lists the terms of each family, except that optimizers and learning rate
# schedules have tables of their own. A constant that is defined with `let` may hold a
# term of any family, so `CONSTANT` describes it as a field for which all terms are
# offered.
SIGNATURES = {"optimizer": OPTIMIZERS, "schedule": SCHEDULES}
ANY_FAMILY = "any"
CONSTANT = Field("let", ArgumentSpec(family=ANY_FAMILY), object, MISSING)


@record
class Word:
    """A word that an editor can offer as a completion, or explain.

    Attributes:
        text: How it is written.
        kind: Its kind in the Language Server Protocol, which selects the editor's icon.
        detail: One line of plain text that is shown beside it, such as its default.
        doc: Its explanation, in Markdown.
        fields: The arguments of a term.
    """

    text: str
    kind: Literal["Keyword", "Module", "Function", "Property", "Value", "Variable"]
    detail: str = ""
    doc: str = ""
    fields: tuple[Field, ...] = ()


def describe_block(form: BlockForm) -> Word:
    """Returns the opening word of a block."""
    return Word(form.word, "Module", "block", f"{form.doc}\n\n{_quote(form.example)}")


def describe_field(field: Field) -> Word:
    """Returns the word for a setting or an argument, with what it accepts."""
    is_schedule = field.spec.family == "schedule"
    takes = EXPECTED_SCHEDULE if is_schedule else describe_allowed(field)
    if field.item_field and field.spec.family:
        takes = f"a list of {takes}"
    doc = "\n\n".join(filter(None, (field.spec.doc, f"Takes {takes}.")))
    return Word(field.name, "Property", _describe_default(field), doc)


def list_terms(family: str) -> Iterator[Word]:
    """Yields the terms of a family, each with its arguments.

    Example:
        >>> [word.text for word in list_terms("redundancy")]
        ['quorum', 'coded']
    """
    if family == ANY_FAMILY:
        for name in (*FAMILIES, *SIGNATURES):
            yield from list_terms(name)
    for entry in FAMILIES.get(family, ()):
        # The docstring's example is in Python, and is of no use in a scheme.
        doc = inspect.cleandoc(entry.term.__doc__ or "").partition("Example:")[0]
        yield _describe_term(entry.name, family, doc, list_fields(entry.term))
    for row in SIGNATURES.get("optimizer" if family == "outer" else family, ()):
        doc = row.doc or (f"`{row.module}.{row.name}`" if row.module else "")
        fields = tuple(map(_to_field, row.parameters))
        yield _describe_term(row.name, family, doc, fields)


def list_values(field: Field) -> Iterator[Word]:
    """Yields the words that a setting takes."""
    spec = field.spec
    if spec.family:
        yield from list_terms(spec.family)
    texts = [*spec.choices, *map(str, spec.allowed_numbers)]
    if bool in field.scalar_types:
        texts += ["true", "false"]
    yield from (Word(text, "Value", field.name, spec.doc) for text in texts)
    if spec.allows_auto:
        yield Word("auto", "Keyword", doc="`diamondc plan` chooses it.")


def list_units(field: Field) -> Iterator[Word]:
    """Yields the units that may follow a number."""
    for quantity, units in UNITS.items():
        if quantity in field.spec.quantities:
            noun = QUANTITIES[quantity].noun
            yield from (Word(unit, "Value", f"unit of {noun}") for unit in units)


def list_presets() -> Iterator[Word]:
    """Yields what may follow `include`, each with the settings that it stands for."""
    for name, preset in PRESETS.items():
        block = load_preset(name)
        assert block is not None
        text = "\n".join(map(format_statement, block.statements))
        yield Word(name, "Module", "preset", f"{preset.summary}\n\n{_quote(text)}")


def _describe_term(name: str, family: str, doc: str, fields: tuple[Field, ...]) -> Word:
    rows = [
        f"- `{field.name}` ({_describe_default(field)}) {field.spec.doc}".rstrip()
        for field in fields
    ]
    doc = "\n".join([doc.strip(), "", *rows]).strip()
    return Word(name, "Function", describe_family(family), doc, fields)


def _describe_default(field: Field) -> str:
    if field.is_required:
        return "required"
    if field.default is None or not is_listed(field.default):
        return "optional"
    return f"default {format_node(build_node(field.default, field))}"


def _to_field(parameter: Parameter) -> Field:
    field = parameter.field
    if parameter.kind != "schedule":
        return field
    return replace(field, spec=replace(field.spec, family="schedule"))


def _quote(text: str) -> str:
    return f"```diamond\n{text}\n```"
