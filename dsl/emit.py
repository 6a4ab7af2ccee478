"""Serializes a scheme to `.diamond` text, and parses single terms back from text.

A scheme is the checked training configuration, and a term is one of its values, such as
`int8(block = 64)`. `emit_scheme` inverts `load.load_text`: it rebuilds a syntax tree
and passes it to the formatter. `parse_term` inverts `printer.format_term`, for terms
that were stored as strings, e.g. in checkpoint metadata.
"""

from collections.abc import Iterable, Iterator
from dataclasses import MISSING
from functools import lru_cache, partial
from itertools import groupby
from typing import Any

from diamond.dsl.check.context import Context, Target
from diamond.dsl.check.terms import read_value
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.formatter import format_blocks
from diamond.dsl.syntax.parser import parse_value
from diamond.dsl.syntax.printer import build_node, build_settings
from diamond.dsl.syntax.spans import replace_spans
from diamond.dsl.vocabulary import Chats, Expert, Transformer
from diamond.dsl.vocabulary.base.arguments import Field
from diamond.dsl.vocabulary.base.constraints import ArgumentSpec
from diamond.dsl.vocabulary.hardware import Hardware
from diamond.dsl.vocabulary.queries.experts import MIXTURE_SETTINGS, find_own_experts
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Link, Replicas, Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.dsl.vocabulary.vary import Domain, Range


def emit_scheme(scheme: Scheme, *, with_defaults: bool = False) -> str:
    """Formats a scheme as `.diamond` text, in the layout of `diamondc fmt`.

    Args:
        scheme: A scheme that was loaded from text or built in Python.
        with_defaults: Also write arguments that have their default value. Defaults of
            None are always omitted, because the language has no literal for None. So
            are the defaults of experts in a block that does not declare any.

    Returns:
        Text that loads to an equal scheme, except that `with_defaults` makes the
        optimizer's default arguments explicit.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> print(emit_scheme(Scheme("a", mesh=(Axis("host", 2),))))
        scheme a
        <BLANKLINE>
        mesh {
          host = 2
        }
        <BLANKLINE>
    """
    blocks = format_blocks(_build_blocks(scheme, with_defaults))
    return "\n\n".join([f"scheme {scheme.name}", *blocks]) + "\n"


def _build_blocks(scheme: Scheme, with_defaults: bool) -> Iterator[tree.Block]:
    """Yields a syntax tree for each part of the scheme that is set."""
    build_body = partial(_build_body, with_defaults=with_defaults)
    for word, term in (("model", scheme.model), ("data", scheme.data)):
        if term is not None:
            body = build_body(term)
            if isinstance(term, Transformer):
                body = _adjust_defaults(body, term, scheme)
            yield _build_block(word, body, label=tree.Name(term_name(term)))
    if with_defaults or scheme.train != Train():
        yield _build_block("train", build_body(scheme.train))
    if hardware := list(_build_hardware(scheme, with_defaults)):
        yield _build_block("hardware", hardware)
    if scheme.mesh:
        axes = [
            tree.Setting(tree.Name(axis.name), build_node(axis.size))
            for axis in scheme.mesh
        ]
        yield _build_block("mesh", axes)
    if scheme.parallelism or scheme.shards:
        yield _build_block("parallelism", _build_parallelism(scheme, with_defaults))
    for replicas in scheme.replicas:
        axis = tree.Name(replicas.axis)
        yield _build_block("replicas", build_body(replicas), over=axis)
    for word, settings in (("distill", scheme.distill), ("policy", scheme.policy)):
        if settings is not None:
            yield _build_block(word, build_body(settings))
    if scheme.vary:
        yield _build_block("vary", map(_build_domain, scheme.vary))


def _adjust_defaults(
    body: list[tree.Setting], model: Transformer, scheme: Scheme
) -> list[tree.Setting]:
    """Adds the defaults that a transformer must state, and drops those it must not."""
    # Beside chats, an omitted `context` has another default.
    needed = ["context"] if isinstance(scheme.data, Chats) else []
    if model.experts is None:
        body = _drop_expert_defaults(body, model)
    elif scheme.train.pretrained is not None:
        needed.append("balance")  # If it is omitted, `config.json` decides.
    written = {setting.name.text for setting in body}
    return body + [
        tree.Setting(tree.Name(name), build_node(getattr(model, name)))
        for name in needed
        if name not in written
    ]


def _drop_expert_defaults(
    settings: Iterable[tree.Setting], term: Transformer | Expert
) -> list[tree.Setting]:
    """Omits the defaults of experts, which only the block that has them may state."""
    unset = {x for x in MIXTURE_SETTINGS if getattr(term, x) == getattr(type(term), x)}
    return [setting for setting in settings if setting.name.text not in unset]


def _build_domain(domain: Domain) -> tree.Setting:
    value: tree.Value
    if isinstance(domain, Range):
        low, high = (parse_value(domain.format(x)) for x in (domain.low, domain.high))
        value = tree.Range(low, high, domain.is_log)
    else:
        value = tree.List(tuple(map(parse_value, domain.values)))
    return tree.Setting(tree.Name(domain.path), replace_spans(value, tree.NO_SPAN))


def _build_body(term: object, with_defaults: bool) -> list[tree.Setting]:
    """Returns the settings of a block or link that are not part of its header."""
    settings = build_settings(term, with_defaults=with_defaults)
    # These write their axis in the header: `link site`, `replicas over site`.
    if isinstance(term, Link | Replicas):
        return [setting for setting in settings if setting.name.text != "axis"]
    return list(settings)


def _build_hardware(scheme: Scheme, with_defaults: bool) -> Iterator[tree.Statement]:
    """Yields the `link` statements, followed by the settings."""
    for link in scheme.hardware:
        # Two values are unnamed: `link site = 1 Gbit/s, 30 ms, down = 2 Gbit/s`.
        values = tuple(
            x.value if x.name.text in ("bandwidth", "latency") else x
            for x in _build_body(link, with_defaults)
            if x.name.text != "shared" or link.shared
        )
        yield tree.LinkSetting(tree.Name(link.axis), values)
    settings = Hardware(
        scheme.interruptions,
        scheme.device,
        scheme.price,
        scheme.spot,
        scheme.trusted_network,
    )
    yield from build_settings(settings)


def _build_parallelism(scheme: Scheme, with_defaults: bool) -> Iterator[tree.Statement]:
    """Yields the `strategy over axis` statements, followed by the `shard` rules."""
    has_own = find_own_experts(scheme.model) is not None
    # A scheme keeps the clauses of `zero` together, so they become one statement.
    for term, clauses in groupby(scheme.parallelism, lambda clause: clause.strategy):
        strategy = build_node(term, with_defaults=with_defaults)
        assert isinstance(strategy, tree.Name | tree.Call)
        if has_own and isinstance(term, Expert) and isinstance(strategy, tree.Call):
            arguments = _drop_expert_defaults(strategy.arguments, term)
            strategy = tree.Call(strategy.name, tuple(arguments))
        axis, *more_axes = (tree.Name(clause.axis) for clause in clauses)
        yield tree.StrategySetting(strategy, axis, more_axes=tuple(more_axes))
    for rule in scheme.shards:
        dims = tuple(tree.Name(dim) for dim in rule.dims)
        yield tree.ShardRule(tree.String(rule.pattern), dims)


def _build_block(
    word: str,
    statements: Iterable[tree.Statement],
    label: tree.Name | None = None,
    over: tree.Name | None = None,
) -> tree.Block:
    return tree.Block(tree.Name(word), label, over, tuple(statements))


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
    # The checker reads every value against a declared argument, so synthesize one.
    spec = ArgumentSpec(family=family, allows_schedule=True)
    field = Field(family, spec, hint=object, default=MISSING)
    ctx = Context()
    value = read_value(parse_value(text), field, Target("term", family, (family,)), ctx)
    if any(diagnostic.severity == "error" for diagnostic in ctx.diagnostics):
        raise SchemeError(tuple(ctx.diagnostics), Source("<term>", text))
    return value
