"""Diagnostics: what is wrong with a scheme, where, and what to do about it."""

from typing import Literal

from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.records import record


@record
class Label:
    """Another place that a diagnostic points at, with a message."""

    span: Span
    message: str


@record
class Diagnostic:
    """An error or a warning, with its place in the text.

    Attributes:
        code: A section of `codes.md`, such as `D021`.
        message: What is wrong: lowercase, no full stop, names in backticks.
        span: The place; None if the scheme did not come from text.
        expected: What would be accepted.
        help: What to do about it.
        labels: Further places.
        severity: Errors stop the compiler, warnings do not.
        source: The text that the spans refer to, if it is an override and not the file.
    """

    code: str
    message: str
    span: Span | None = None
    expected: str | None = None
    help: str | None = None
    labels: tuple[Label, ...] = ()
    severity: Literal["error", "warning"] = "error"
    source: Source | None = None


class SchemeError(Exception):
    """A scheme has errors. Contains all diagnostics and the source.

    Its message lists only the errors, one per line with place and code.

    Example:
        >>> wrong = Diagnostic("D005", "unexpected `:`", Span(6, 7))
        >>> print(SchemeError((wrong,), Source("a.diamond", "train : 3")))
        a.diamond:1:7: D005 unexpected `:`
    """

    def __init__(
        self, diagnostics: tuple[Diagnostic, ...], source: Source | None = None
    ) -> None:
        self.diagnostics = diagnostics
        self.source = source
        super().__init__(diagnostics, source)

    def __str__(self) -> str:
        """Returns the errors, one per line."""
        errors = [d for d in self.diagnostics if d.severity == "error"]
        return "\n".join(_format_line(diagnostic, self.source) for diagnostic in errors)


def _format_line(diagnostic: Diagnostic, source: Source | None) -> str:
    location = source.name if source else ""
    if diagnostic.source:  # an override is short enough to be shown in full
        location = f"{diagnostic.source.name} {diagnostic.source.text}"
    elif source and diagnostic.span:
        line, column = source.locate(diagnostic.span.start)
        location = f"{source.name}:{line}:{column}"
    return (
        f"{location}: {diagnostic.code} {diagnostic.message}"
        if location
        else f"{diagnostic.code} {diagnostic.message}"
    )


class DiagnosticError(Exception):
    """A text cannot be read. Contains the diagnostic with the reason."""

    def __init__(self, diagnostic: Diagnostic) -> None:
        self.diagnostic = diagnostic
        super().__init__(diagnostic.message)
