"""Serializes a scheme to `.diamond` text, and parses single terms back from text.

A scheme is the checked training configuration, and a term is one of its values, such as
`int8(block = 64)`. `emit` inverts `load.load_text`: it rebuilds a syntax tree and
passes it to the formatter. `parse_term` inverts `printer.format_term`, for terms that
were stored as strings, e.g. in checkpoint metadata.
"""

from collections.abc import Iterable
from dataclasses import MISSING
from functools import lru_cache, partial
from typing import Any

from diamond.dsl.check.context import Context, Target
from diamond.dsl.check.terms import read_value
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.formatter import format_tree
from diamond.dsl.syntax.parser import parse_statement
from diamond.dsl.syntax.printer import NO_SPAN, build_node, build_settings
from diamond.dsl.vocabulary.arguments import ArgumentSpec, Field
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.training import Train


def emit(scheme: Scheme, *, with_defaults: bool = False) -> str:
    """Formats a scheme as `.diamond` text, in the layout of `diamondc fmt`.

    Args:
        scheme: A scheme that was loaded from text or built in Python.
        with_defaults: Also write arguments that have their default value. Defaults of
            None are always omitted, because the language has no literal for None.

    Returns:
        Text that loads to an equal scheme, except that `with_defaults` makes the
        optimizer's default arguments explicit.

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
    to_settings = partial(build_settings, with_defaults=with_defaults)

    def add_block(
        word: str,
        statements: Iterable[tree.Statement],
        label: tree.Name | None = None,
        over: tree.Name | None = None,
    ) -> None:
        blocks.append(tree.Block(_name(word), label, over, tuple(statements), NO_SPAN))

    for word in ("model", "data"):
        term = getattr(scheme, word)
        if term is not None:
            add_block(word, to_settings(term), label=_name(term_name(term)))
    if with_defaults or scheme.train != Train():
        add_block("train", to_settings(scheme.train))
    if scheme.hardware or scheme.interruptions:
        links = []
        for link in scheme.hardware:
            # A link's values are positional: `link site = 1 Gbit/s, 30 ms`.
            values = [s.value for s in to_settings(link) if s.name.text != "axis"]
            links.append(tree.LinkSetting(_name(link.axis), tuple(values), NO_SPAN))
        add_block("hardware", [*links, *build_settings(Hardware(scheme.interruptions))])
    if scheme.mesh:
        sizes = [(_name(axis.name), build_node(axis.size)) for axis in scheme.mesh]
        add_block("mesh", [tree.Setting(*size, NO_SPAN) for size in sizes])
    # Strategies and shard rules share the `parallelism` block.
    strategies: list[tree.Statement] = []
    for parallel in scheme.parallelism:
        strategy = build_node(parallel.strategy, with_defaults=with_defaults)
        assert isinstance(strategy, tree.Name | tree.CallNode)
        axis = _name(parallel.axis)
        strategies.append(tree.StrategySetting(strategy, axis, NO_SPAN))
    for rule in scheme.shards:
        pattern = tree.String(rule.pattern, NO_SPAN)
        dims = tuple(map(_name, rule.dims))
        strategies.append(tree.ShardRule(pattern, dims, NO_SPAN))
    if strategies:
        add_block("parallelism", strategies)
    for replicas in scheme.replicas:
        # The axis goes in the block's header: `replicas over site { ... }`.
        clauses = [s for s in to_settings(replicas) if s.name.text != "axis"]
        add_block("replicas", clauses, over=_name(replicas.axis))
    for word, term in (("distill", scheme.distill), ("policy", scheme.policy)):
        if term is not None:
            add_block(word, to_settings(term))
    return format_tree(tree.File(_name(scheme.name), tuple(blocks), NO_SPAN))


def _name(text: str) -> tree.Name:
    return tree.Name(text, NO_SPAN)


@lru_cache(maxsize=1024)
def parse_term(family: str, text: str) -> Any:
    """Parses and checks a single term.

    Args:
        family: The expected category of term: a key of `FAMILIES`, or `"optimizer"`.
        text: A term, or a schedule of terms (`X for N steps, then Y`).

    Returns:
        An instance of the term's class, a `Scheduled`, or a `Call` for an optimizer.

    Raises:
        SchemeError: If `text` is not a valid term of `family`.

    Example:
        >>> parse_term("compression", "int8(block = 64)")
        Int8(block=64, feedback=True, exclude=())
    """
    item, syntax_errors = parse_statement(text)
    ctx, value = Context(diagnostics=list(syntax_errors)), None
    if isinstance(item, tree.Let):
        # The checker reads every value against a declared argument, so synthesize one.
        spec = ArgumentSpec(family=family, schedulable=True)
        field = Field(family, spec, hint=object, default=MISSING)
        value = read_value(item.value, field, Target("term", family, (family,)), ctx)
    if ctx.diagnostics or value is None:
        raise SchemeError(tuple(ctx.diagnostics), Source("<term>", text))
    return value
