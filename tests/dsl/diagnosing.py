"""Loading a source that may be invalid."""

from collections.abc import Sequence

from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_source
from diamond.dsl.vocabulary.scheme import Scheme


def diagnose(
    source: Source, overrides: Sequence[str] = ()
) -> tuple[Scheme | None, tuple[Diagnostic, ...]]:
    """Returns the scheme, or None if there are errors, and all diagnostics."""
    try:
        scheme, warnings, _ = load_source(source, overrides)
    except SchemeError as error:
        return None, error.diagnostics
    return scheme, warnings
