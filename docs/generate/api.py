"""Generates `docs/reference/api.md` from the public names and their docstrings.

A test compares the page with the result, and rewrites it under `--update-golden`.
"""

import dataclasses
import functools
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

import diamond
from diamond.dsl.vocabulary.base.arguments import Term, list_fields
from diamond.dsl.vocabulary.registry import FAMILIES
from diamond.runtime import failures
from diamond.runtime.core.data import Dataset
from diamond.runtime.devices import keep_memory
from docs.generate.markdown import escape, format_page, table
from docs.generate.settings import PLACES, format_link, has_page

INTRODUCTION = (
    "These are the [public](public.md) names of Python. "
    "The [guide](../guides/python.md) shows them in use."
)
# These sections of a docstring become tables, whose first column gets this heading.
LISTS = {"Args": "argument", "Attributes": "attribute", "Raises": "raises"}
_SECTION = re.compile(r"^(\w+):\n((?:    .*\n|\n)+)", re.MULTILINE)
_ENTRY = re.compile(r"^([\w*.]+): (.*(?:\n .*)*)", re.MULTILINE)


def format_api() -> str:
    """Returns the page: functions, classes, terms, exchanges and exceptions."""
    terms = {row.term.__name__ for rows in FAMILIES.values() for row in rows}
    own = {
        f"diamond.{name}": getattr(diamond, name)
        for name in dir(diamond)
        if name not in terms and name != "exchange"
    }
    functions = {name: one for name, one in own.items() if inspect.isfunction(one)}
    sections = {
        "Functions": functions | {"diamond.runtime.devices.keep_memory": keep_memory},
        "Classes": {name: own[name] for name in own if name not in functions}
        | {"Dataset": Dataset},
        "Exchanges for your own loop": {
            f"diamond.exchange.{name}": getattr(diamond.exchange, name)
            for name in dir(diamond.exchange)
            if not name.startswith("_")
        },
    }
    # Otherwise `ruff format` would change the code of the page.
    parts = ["<!-- fmt:off -->", INTRODUCTION]
    for heading, objects in sections.items():
        parts.append(f"## {heading}")
        for name, value in objects.items():
            parts += _describe(name, value)
    parts += ["## Terms", _format_terms(), "## Exceptions", _format_failures()]
    return format_page("Python API", __name__, parts)


def _describe(name: str, value: Any, level: str = "###") -> Iterator[str]:
    """Yields the heading, signature and docstring of an object, and of its methods."""
    yield f"{level} `{name}`"
    if inspect.isfunction(value) or _has_constructor(value):
        yield f"```python\n{_format_signature(name, value)}\n```"
    yield from _format_docstring(inspect.getdoc(value) or "")
    if not isinstance(value, type):
        return
    if issubclass(value, Term):
        rows = [(f"`{one.name}`", escape(one.spec.doc)) for one in list_fields(value)]
        yield table(("argument", "meaning"), rows)
    for member, attribute in vars(value).items():
        is_property = isinstance(attribute, property | functools.cached_property)
        if member[0] != "_" and (inspect.isfunction(attribute) or is_property):
            yield from _describe(f"{value.__name__}.{member}", attribute, "####")


def _has_constructor(value: Any) -> bool:
    """Whether a user builds objects of a class, as opposed to getting them."""
    is_record = isinstance(value, type) and dataclasses.is_dataclass(value)
    return is_record and value.__module__.startswith("diamond.dsl.vocabulary")


def _format_signature(name: str, function: Callable[..., Any]) -> str:
    """Returns a signature without its types, whose text varies with Python and JAX."""
    words = []
    for one in inspect.signature(function).parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(w[0] == "*" for w in words):
            words.append("*")
        if one.name != "self":
            words.append(_format_parameter(one))
    call = f"{name}({', '.join(words)})"
    return textwrap.fill(call, 80, subsequent_indent="    ", break_long_words=False)


def _format_parameter(parameter: inspect.Parameter) -> str:
    """Returns a parameter with its default, or with `...` unless that is a literal."""
    bare = parameter.replace(annotation=parameter.empty)
    is_literal = (
        isinstance(bare.default, str | int | float | None) or bare.default == ()
    )
    if bare.default is bare.empty or is_literal:
        return str(bare)
    return f"{bare.name}=..."


def _format_docstring(text: str) -> Iterator[str]:
    """Yields the paragraphs, tables and examples of a docstring in Google's style."""
    pieces = _SECTION.split(text + "\n")
    yield from _format_prose(pieces[0])
    for title, body, rest in zip(pieces[1::3], pieces[2::3], pieces[3::3], strict=True):
        body = textwrap.dedent(body).strip("\n")
        if title in LISTS:
            rows = [
                (f"`{name}`", escape(" ".join(meaning.split())))
                for name, meaning in _ENTRY.findall(body)
            ]
            yield table((LISTS[title], "meaning"), rows)
        elif title.startswith("Example"):
            yield f"```pycon\n{body}\n```"
        else:
            yield f"**{title}:** {escape(' '.join(body.split()))}"
        yield from _format_prose(rest)


def _format_prose(text: str) -> Iterator[str]:
    for paragraph in filter(None, text.strip("\n").split("\n\n")):
        if paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield escape(paragraph)


def _format_terms() -> str:
    rows = [
        (
            f"`diamond.{row.term.__name__}`",
            f"[`{row.name}`](../algorithms/{row.name}.md)"
            if has_page(family, row)
            else format_link(f"`{row.name}`", family, "settings.md"),
            PLACES[family][0].lower(),
        )
        for family, entries in FAMILIES.items()
        for row in entries
    ]
    text = "Each term of the language is a class with the same arguments."
    return f"{text}\n\n{table(('class', 'term', 'family'), rows)}"


def _format_failures() -> str:
    rows = [
        (
            f"`{name}`",
            ", ".join(f"`{base.__name__}`" for base in cls.__bases__),
            cls.__doc__.partition("\n")[0],
        )
        for name, cls in vars(failures).items()
        if isinstance(cls, type) and issubclass(cls, failures.Failure)
        if not name.startswith("_")
    ]
    text = f"These are in `{failures.__name__}`."
    return f"{text}\n\n{table(('exception', 'is a', 'meaning'), rows)}"
