"""Taking a term or an argument out of this release for the time of a test."""

from collections.abc import Iterator
from contextlib import contextmanager

from diamond.dsl.vocabulary.arguments import find_field
from diamond.dsl.vocabulary.constraints import ArgumentSpec
from diamond.dsl.vocabulary.tables import TermEntry, find_term


@contextmanager
def without(family: str, word: str, argument: str | None = None) -> Iterator[None]:
    """Marks a member of a family, or one of its arguments, as not built."""
    row = find_term(word, family)
    assert row is not None
    part: TermEntry | ArgumentSpec = row
    if argument is not None:
        field = find_field(row.term, argument)
        assert field is not None
        part = field.spec
    built = part.is_implemented
    object.__setattr__(part, "is_implemented", False)
    try:
        yield
    finally:
        object.__setattr__(part, "is_implemented", built)
