"""The result type of legality rules, and helpers for wording their messages.

Rules inspect a `Scheme` (the parsed training configuration), which may have been built
in Python and have no source text. They therefore report a `Finding`, which identifies
the offending setting by path. If there is a source file, the loader later converts the
paths to spans and the finding to a `Diagnostic`.
"""

import difflib
from collections.abc import Container, Iterable, Sequence
from typing import Literal

from diamond.dsl.diagnostics.diagnostic import NOT_BUILT, Diagnostic, Label, SchemeError
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.records import record
from diamond.dsl.vocabulary.registry import TermEntry
from diamond.dsl.vocabulary.scheme import Axis

# Keys from the root of a scheme to a setting, e.g.
# `("replicas", "site", "consistency")`.
type SchemePath = tuple[str, ...]
# A secondary location of a finding, with the caption to show there.
type PathLabel = tuple[SchemePath, str]
# A finding's code, and all the places that it points at.
type FindingKey = tuple[str, tuple[SchemePath, ...]]
RUN_LENGTH_LABEL: PathLabel = (("train", "steps"), "the run's length")
# The clauses of a `replicas` block.
CLAUSES = ("centralization", "consistency", "compression")


@record
class Fix:
    """A change to a scheme that may remove a finding. `fixes.py` makes these.

    Attributes:
        text: The advice to make the change.
        edits: The places that change, each with its new value.
    """

    text: str
    edits: tuple[tuple[SchemePath, object], ...]


@record
class Finding:
    """A violation of a legality rule.

    Attributes:
        code: Diagnostic code such as `D055`, documented in `dsl/diagnostics/codes.md`.
        message: Description of the problem, including the offending values.
        path: Primary location in the scheme.
        expected: Description of an acceptable value.
        help: Suggested fix.
        labels: Related locations, each with a caption.
        depends_on: Further settings that the rule read. If one of them was invalid, the
            finding is suppressed as a follow-on error.
        severity: Errors stop compilation, whereas warnings do not.
        is_unbuilt: Whether the combination has a meaning, and only lacks support. Then
            `help` names the nearest one that works.
        fixes: Ways out, the best one first. `rules.advise` replaces `help` by those
            that bring no other error.
    """

    code: str
    message: str
    path: SchemePath
    expected: str | None = None
    help: str | None = None
    labels: tuple[PathLabel, ...] = ()
    depends_on: tuple[SchemePath, ...] = ()
    severity: Literal["error", "warning"] = "error"
    is_unbuilt: bool = False
    fixes: tuple[Fix, ...] = ()

    @staticmethod
    def at(path: SchemePath, problem: Diagnostic) -> Finding:
        """Places a diagnostic about a single value, which has no location yet."""
        return Finding(
            code=problem.code,
            message=problem.message,
            path=path,
            expected=problem.expected,
            help=problem.help,
            severity=problem.severity,
        )

    @property
    def key(self) -> FindingKey:
        """What tells a finding from others, even after a fix has changed its words."""
        return self.code, (self.path, *(path for path, _ in self.labels))

    @property
    def title(self) -> str:
        """The message as users read it."""
        return self.message + NOT_BUILT * self.is_unbuilt

    def to_diagnostic(
        self, span: Span | None = None, labels: tuple[Label, ...] = ()
    ) -> Diagnostic:
        """Converts the finding to a `Diagnostic` with the given source locations."""
        return Diagnostic(
            self.code,
            self.title,
            span,
            self.expected,
            self.help,
            labels,
            self.severity,
            is_unbuilt=self.is_unbuilt,
        )


class LegalityError(SchemeError):
    """Raised when a rule fails after loading, e.g. one that needs the built model.

    Attributes:
        findings: The violations. A caller that has the source text can catch the error
            and attach locations to them.
    """

    def __init__(self, findings: tuple[Finding, ...]) -> None:
        self.findings = findings
        super().__init__(tuple(finding.to_diagnostic() for finding in findings))

    def __str__(self) -> str:
        """Returns the findings with their fixes, one per line."""
        return "\n".join(
            f"{finding.code} {finding.title}"
            + (f"; {finding.help}" if finding.help else "")
            for finding in self.findings
        )

    def __reduce__(self) -> tuple[type[LegalityError], tuple[tuple[Finding, ...]]]:
        # Unpickling must call the constructor with findings, not with `self.args`.
        return LegalityError, (self.findings,)


def raise_findings(findings: Iterable[Finding]) -> None:
    """Raises a `LegalityError` if there are any findings."""
    if findings := tuple(findings):
        raise LegalityError(findings)


def raise_errors(findings: Iterable[Finding], prefix: str = "") -> None:
    """Raises if any finding is an error, for Python APIs that have no source text.

    Args:
        findings: Results of legality rules. Warnings are ignored.
        prefix: Text to put at the start of the exception message.

    Raises:
        ValueError: With the code, message and fix of each error on a separate line.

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
            parts = f"{finding.code}: {finding.title}", expected, finding.help
            lines.append("; ".join(filter(None, parts)))
    if lines:
        raise ValueError(prefix + "\n".join(lines))


def label_size(axis: Axis, unit: str = "devices") -> PathLabel:
    """Returns the label that points at the size of a mesh axis."""
    return ("mesh", axis.name), f"{axis.size} {unit}"


def format_near_multiples(number: int, divisor: int) -> str:
    """Formats the two positive multiples of `divisor` that are closest to `number`.

    Example:
        >>> format_near_multiples(50, 12), format_near_multiples(3, 8)
        ('48 or 60', '8 or 16')
    """
    below = max(number - number % divisor, divisor)  # Never suggest 0.
    return f"{below} or {below + divisor}"


def suggest_multiple(number: int, divisor: int) -> str:
    """Returns the `expected` text for a `number` that `divisor` does not divide.

    Example:
        >>> suggest_multiple(50, 12)
        'a multiple of 12, such as 48 or 60'
    """
    return f"a multiple of {divisor}, such as {format_near_multiples(number, divisor)}"


def warn_no_effect(
    message: str, path: SchemePath, expected: str, labels: tuple[PathLabel, ...] = ()
) -> Finding:
    """Builds warning D066, for a setting that is legal but has no effect."""
    return Finding(
        "D066", message, path, expected=expected, labels=labels, severity="warning"
    )


def report_violation(
    message: str, path: SchemePath, expected: str, setting: str
) -> Finding:
    """Builds error D147 at `path`, which also points at the policy's `setting`."""
    label: PathLabel = (("policy", setting), "the policy")
    return Finding("D147", message, path, expected, labels=(label,))


def join_term_names(family: Iterable[TermEntry], classes: Container[type]) -> str:
    """Formats the names of those terms of a family that are among `classes`."""
    return join_words(row.name for row in family if row.term in classes)


def format_names(names: Sequence[str], limit: int = 5, *, similar_to: str = "") -> str:
    """Formats up to `limit` names, starting with the best matches for `similar_to`.

    Example:
        >>> format_names(["embed/w", "head/w", "norm/w"], 2, similar_to="hed/w")
        '`head/w` and `embed/w`, 1 more'
    """
    matches = difflib.get_close_matches(similar_to, names, n=limit, cutoff=0.5)
    shown_names = tuple(dict.fromkeys([*matches, *names]))[:limit]
    num_omitted = len(names) - len(shown_names)
    text = join_words(shown_names, last="and")
    return f"{text}, {num_omitted} more" if num_omitted else text
