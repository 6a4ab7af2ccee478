"""A finding about a scheme, and where in the scheme it is."""

import difflib
from collections.abc import Iterable, Sequence
from typing import Literal, TypeAlias

from diamond.dsl.diagnostics.diagnostic import Diagnostic, Label, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.records import record
from diamond.dsl.vocabulary.phases import Scheduled
from diamond.dsl.vocabulary.scheme import Replicas

# DimNames from the outermost part of a scheme to an inner one, such as
# `("replicas", "site", "consistency")`.
SchemePath: TypeAlias = tuple[str, ...]
# Another part of the scheme that a diagnostic points at, with a message.
PartLabel: TypeAlias = tuple[SchemePath, str]
CLAUSES = ("centralization", "consistency", "compression")


@record
class Finding:
    """One broken rule, and the part of the scheme that breaks it.

    The scheme may have been built in Python, so parts are identified by paths. The
    checker converts paths to places in the text.

    Attributes:
        code: A section of `diagnostics/codes.md`.
        message: What is wrong, with the numbers.
        path: The part of the scheme that is wrong.
        expected: What would be accepted.
        help: What to do about it.
        labels: Other parts that the diagnostic points at.
        depends_on: Other parts that the rule depends on. The checker drops the finding
            if one of them could not be read.
        severity: Errors stop the compiler, warnings do not.
    """

    code: str
    message: str
    path: SchemePath
    expected: str | None = None
    help: str | None = None
    labels: tuple[PartLabel, ...] = ()
    depends_on: tuple[SchemePath, ...] = ()
    severity: Literal["error", "warning"] = "error"

    def to_diagnostic(
        self, span: Span | None = None, labels: tuple[Label, ...] = ()
    ) -> Diagnostic:
        """Returns the finding as a diagnostic, with places in a text, if given."""
        return Diagnostic(
            self.code,
            self.message,
            span,
            self.expected,
            self.help,
            labels,
            self.severity,
        )


class LegalityError(SchemeError):
    """A scheme breaks legality rules, whose findings have paths but no places.

    It contains the findings, so that the loader of the text can add places.
    """

    def __init__(self, findings: tuple[Finding, ...]) -> None:
        self.findings = findings
        super().__init__(tuple(finding.to_diagnostic() for finding in findings))

    def __str__(self) -> str:
        """Returns the findings with their fixes, one per line."""
        return "\n".join(
            f"{finding.code} {finding.message}"
            + (f"; {finding.help}" if finding.help else "")
            for finding in self.findings
        )

    def __reduce__(self) -> tuple[type["LegalityError"], tuple[tuple[Finding, ...]]]:
        return LegalityError, (self.findings,)


def raise_errors(findings: Iterable[Finding], prefix: str = "") -> None:
    """Raises a `ValueError` with all errors among the findings; ignores warnings.

    For Python functions, whose callers have no source text.

    Raises:
        ValueError: With the prefix, then each error's code, reason and fix on a line.

    Example:
        >>> raise_errors(
        ...     [Finding("D055", "no", ("replicas",), help="use another codec")]
        ... )
        Traceback (most recent call last):
        ValueError: D055: no; use another codec
    """
    lines = []
    for finding in findings:
        if finding.severity == "error":
            expected = finding.expected and f"expected {finding.expected}"
            parts = (f"{finding.code}: {finding.message}", expected, finding.help)
            lines.append("; ".join(part for part in parts if part))
    if lines:
        raise ValueError(prefix + "\n".join(lines))


def phase_path(replicas: Replicas, clause: str, index: int) -> SchemePath:
    """Returns the path of a phase of a clause.

    A clause without a schedule has one phase, with the path of the clause.
    """
    path = ("replicas", replicas.axis, clause)
    scheduled = isinstance(getattr(replicas, clause), Scheduled)
    return (*path, str(index)) if scheduled else path


def format_near_multiples(number: int, divisor: int) -> str:
    """Formats the nearest multiples of a divisor below and above a number.

    Example:
        >>> format_near_multiples(50, 12), format_near_multiples(3, 8)
        ('48 or 60', '8 or 16')
    """
    below = max(number - number % divisor, divisor)  # 0 would be no useful advice
    return f"{below} or {below + divisor}"


def suggest_multiple(number: int, divisor: int) -> str:
    """Describes the required multiples of a divisor, with the nearest ones.

    Example:
        >>> suggest_multiple(50, 12)
        'a multiple of 12, such as 48 or 60'
    """
    return f"a multiple of {divisor}, such as {format_near_multiples(number, divisor)}"


def warn_no_effect(
    message: str, path: SchemePath, expected: str, labels: tuple[PartLabel, ...] = ()
) -> Finding:
    """Returns the warning about a legal setting without effect."""
    return Finding(
        "D066", message, path, expected=expected, labels=labels, severity="warning"
    )


def format_names(names: Sequence[str], limit: int = 5, *, similar_to: str = "") -> str:
    """Lists a few of many names, those most similar to a given one first.

    Example:
        >>> format_names(["embed/w", "head/w", "norm/w"], 2, similar_to="hed/w")
        '`head/w` and `embed/w`, 1 more'
    """
    similar = difflib.get_close_matches(similar_to, names, n=limit, cutoff=0.5)
    listed = tuple(dict.fromkeys([*similar, *names]))[:limit]
    rest = len(names) - len(listed)
    return join_words(listed, last="and") + (f", {rest} more" if rest > 0 else "")
