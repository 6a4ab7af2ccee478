"""Lists everything that docs/reference/public.md calls public, as facts about subjects.

An argument's fact includes its position, so reordering loses a fact as removal does.
"""

import dataclasses
import inspect
from pathlib import Path

import click

import diamond
from diamond.dsl.diagnostics.codes import read_sections
from diamond.dsl.vocabulary.base import units
from diamond.dsl.vocabulary.base.arguments import list_fields
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS, SCHEDULES
from diamond.dsl.vocabulary.queries.block_forms import BLOCK_NAMES, find_block_form
from diamond.dsl.vocabulary.registry import FAMILIES
from diamond.runtime import failures
from diamond.runtime.cli.command import diamondc
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.training.result import TrainingResult
from diamond.runtime.devices import keep_memory

REQUIRED = " requires"


def list_python():
    public = {f"diamond.{name}": getattr(diamond, name) for name in dir(diamond)}
    exchange = [name for name in dir(diamond.exchange) if name[0] != "_"]
    public |= {f"exchange.{name}": getattr(diamond.exchange, name) for name in exchange}
    public |= {"diamond.TrainingResult": TrainingResult, "keep_memory": keep_memory}
    yield "diamond", dir(diamond)
    yield "exchange", exchange
    yield "import *", getattr(diamond, "__all__", ())
    for name, value in public.items():
        if callable(value):
            yield from _list_arguments(name, value)
        if isinstance(value, type):
            yield from _list_members(name, value)
    yield from _list_members("Dataset", Dataset)
    for name, value in vars(failures).items():
        is_failure = isinstance(value, type) and issubclass(value, failures.Failure)
        if is_failure and not name.startswith("_"):
            yield f"failures.{name}", [f"exit code {value.exit_code}"]


def _list_members(name, cls):
    members = {
        member: value
        for base in reversed(cls.__mro__)
        if base.__module__.startswith("diamond")
        for member, value in vars(base).items()
    }
    fields = getattr(cls, "__dataclass_fields__", {})
    yield f"{name}.", sorted(each for each in {*members, *fields} if each[0] != "_")
    for member, value in members.items():
        if member[0] != "_" and inspect.isfunction(value):
            yield from _list_arguments(f"{name}.{member}", value)


def _list_arguments(name, function):
    try:
        signature = inspect.signature(function)
    except ValueError:  # An exception that takes what its built-in base takes.
        return
    named = [
        each
        for each in signature.parameters.values()
        if each.name != "self"
        and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    ]
    yield (
        f"{name}()",
        [
            each.name if each.kind is each.KEYWORD_ONLY else f"{index}:{each.name}"
            for index, each in enumerate(named)
        ],
    )
    yield name + REQUIRED, [each.name for each in named if each.default is each.empty]


def list_flags():
    for name in diamondc.list_commands(None):
        command = diamondc.get_command(None, name)
        params = [each for each in command.params if not getattr(each, "hidden", False)]
        arguments = [each for each in params if isinstance(each, click.Argument)]
        facts = [f"argument {index}" for index in range(len(arguments))]
        required = [
            f"argument {i}" for i, each in enumerate(arguments) if each.required
        ]
        for option in (each for each in params if isinstance(each, click.Option)):
            facts += [*option.opts, *option.secondary_opts]
            choices = getattr(option.type, "choices", ())
            facts += [f"{option.opts[0]}={choice}" for choice in choices]
            required += option.opts[:1] if option.required else []
        yield f"diamondc {name}", facts
        yield f"diamondc {name}{REQUIRED}", required


def list_words():
    yield "blocks", BLOCK_NAMES
    yield "diagnostics", read_sections()
    yield "units", [unit for quantity in units.UNITS.values() for unit in quantity]
    presets = Path(diamond.__file__).parent.glob("dsl/presets/*.diamond")
    yield "presets", sorted(path.stem for path in presets)
    for name in BLOCK_NAMES:
        if dataclasses.is_dataclass(term := find_block_form(name).term):
            yield f"block {name}", _list_settings(term)
    for family, rows in FAMILIES.items():
        for row in rows:
            yield f"{family} {row.name}", _list_settings(row.term)
    for row in (*OPTIMIZERS, *SCHEDULES):
        names = (name for each in row.parameters for name in (each.name, each.alias))
        yield f"optax {row.name}", list(filter(None, names))


def _list_settings(term):
    for field in list_fields(term):
        yield field.name
        yield from (f"{field.name}={choice}" for choice in field.spec.choices)


def list_keys(name, data):
    """Yields the keys of each object in JSON data, and the kinds of syntax nodes."""
    if isinstance(data, list):
        for item in data:
            yield from list_keys(f"{name}[]", item)
    elif isinstance(data, dict):
        name = f"node {data['node']}" if "node" in data else name
        yield name, list(data)
        for key, value in data.items():
            yield from list_keys(f"{name}.{key}", value)


def merge_facts(pairs):
    """Returns the distinct facts of each subject."""
    surface = {}
    for subject, facts in pairs:
        surface[subject] = list(dict.fromkeys([*surface.get(subject, ()), *facts]))
    return surface


def format_surface(surface):
    lines = (
        " | ".join([subject, *facts]) for subject, facts in sorted(surface.items())
    )
    return "".join(f"{line}\n" for line in lines)
