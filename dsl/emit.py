"""Schemes as canonical text, and terms read back from text."""

from collections.abc import Iterable
from dataclasses import MISSING
from functools import lru_cache
from typing import Any

from diamond.dsl.check.context import Context, Where
from diamond.dsl.check.terms import read_value
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.formatter import format_tree
from diamond.dsl.syntax.parser import parse_statement
from diamond.dsl.syntax.printer import NOWHERE, build_node, build_settings
from diamond.dsl.vocabulary import units
from diamond.dsl.vocabulary.arguments import ArgumentSpec, Field, Unit
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.training import Train


def emit(scheme: Scheme, *, with_defaults: bool = False) -> str:
    """Formats a scheme as text, in the layout of `fmt`; the text loads back equal.

    Args:
        scheme: The scheme.
        with_defaults: Includes default values, except None, which the language
            cannot express. The scheme then loads back equal, except that the optimizer
            has all of its arguments.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> print(emit(Scheme("a", mesh=(Axis("host", 2),))))
        scheme a
        <BLANKLINE>
        mesh {
          host = 2
        }
        <BLANKLINE>
    """
    blocks: list[tree.Block] = []

    def add(
        word: str,
        statements: Iterable[tree.Statement],
        label: tree.Name | None = None,
        over: tree.Name | None = None,
    ) -> None:
        blocks.append(tree.Block(_name(word), label, over, tuple(statements), NOWHERE))

    for word in ("model", "data"):
        term = getattr(scheme, word)
        if term is not None:
            settings = build_settings(term, with_defaults=with_defaults)
            add(word, settings, label=_name(term_name(term)))
    if with_defaults or scheme.train != Train():
        add("train", build_settings(scheme.train, with_defaults=with_defaults))
    if scheme.hardware or scheme.interruptions:
        links = []
        for link in scheme.hardware:
            values = [_quantity(link.bandwidth, "bits_per_second")]
            if link.latency or with_defaults:
                values.append(_quantity(link.latency, "seconds"))
            links.append(tree.LinkSetting(_name(link.axis), tuple(values), NOWHERE))
        add("hardware", [*links, *build_settings(Hardware(scheme.interruptions))])
    if scheme.mesh:
        sizes = [(_name(axis.name), build_node(axis.size)) for axis in scheme.mesh]
        add("mesh", [tree.Setting(*size, NOWHERE) for size in sizes])
    strategies: list[tree.Statement] = []
    for parallel in scheme.parallelism:
        strategy = build_node(parallel.strategy, with_defaults=with_defaults)
        assert isinstance(strategy, tree.Name | tree.CallNode)
        axis = _name(parallel.axis)
        strategies.append(tree.StrategySetting(strategy, axis, NOWHERE))
    for rule in scheme.shards:
        pattern = tree.String(rule.pattern, NOWHERE)
        dims = tuple(map(_name, rule.dims))
        strategies.append(tree.ShardRule(pattern, dims, NOWHERE))
    if strategies:
        add("parallelism", strategies)
    for replicas in scheme.replicas:
        settings = build_settings(replicas, with_defaults=with_defaults)
        clauses = [setting for setting in settings if setting.name.text != "axis"]
        add("replicas", clauses, over=_name(replicas.axis))
    if scheme.distill is not None:
        add("distill", build_settings(scheme.distill, with_defaults=with_defaults))
    if scheme.policy is not None:
        add("policy", build_settings(scheme.policy, with_defaults=with_defaults))
    return format_tree(tree.File(_name(scheme.name), tuple(blocks), NOWHERE))


def _name(text: str) -> tree.Name:
    return tree.Name(text, NOWHERE)


def _quantity(value: float, unit: Unit) -> tree.Number:
    number, _, unit_name = units.format_quantity(value, unit).partition(" ")
    return tree.Number(float(number), unit_name, number, NOWHERE)


@lru_cache(maxsize=1024)
def parse_term(family: str, text: str) -> Any:
    """Reads a term that `format_term` wrote.

    Args:
        family: A family of `FAMILIES`, or `optimizer`.
        text: The term, or a schedule of terms.

    Raises:
        SchemeError: If the text is not a term of the family.

    Example:
        >>> parse_term("compression", "int8(block = 64)")
        Int8(block=64, feedback=True, exclude=())
    """
    item, problems = parse_statement(text, "let it = ")
    ctx, value = Context(diagnostics=list(problems)), None
    if isinstance(item, tree.Let):
        field = Field(
            family, ArgumentSpec("", family=family, schedulable=True), object, MISSING
        )
        value = read_value(item.value, field, Where("term", family, (family,)), ctx)
    if ctx.diagnostics or value is None:
        raise SchemeError(tuple(ctx.diagnostics), Source("<term>", text))
    return value
