"""Loads a scheme: parses and checks a file or a text, with overrides."""

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeAlias

from diamond.dsl.check.checker import check, locate
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.legality import Finding, LegalityError, check_legality
from diamond.dsl.legality.finding import SchemePath
from diamond.dsl.overrides import apply_override
from diamond.dsl.syntax.parser import parse, shift_spans
from diamond.dsl.syntax.source_file import read_source
from diamond.dsl.vocabulary.scheme import Scheme

Loaded: TypeAlias = tuple[Scheme, tuple[Diagnostic, ...]]
OVERRIDE = "--set"


@dataclass(frozen=True, slots=True)
class SourceMap:
    """The source_map of a scheme's parts: in a file, and in its overrides.

    Spans index the concatenation of all texts, so that one syntax tree can have nodes
    of several. `localize` converts them to spans of one text.

    Attributes:
        file: The file.
        overrides: The overrides.
        spans: The span of each part of the scheme.
    """

    file: Source
    overrides: tuple[Source, ...] = ()
    spans: Mapping[SchemePath, Span] = field(default_factory=dict)

    def starts(self) -> list[int]:
        """Returns the index of the first character of the file and of each override."""
        starts = [0]
        for source in (self.file, *self.overrides):
            starts.append(starts[-1] + len(source.text) + 1)
        return starts[:-1]

    def index(self, span: Span) -> int:
        """Returns which text a span is in: 0 is the file, 1 the first override."""
        return sum(span.start >= start for start in self.starts()) - 1

    def localize(self, diagnostic: Diagnostic) -> Diagnostic:
        """Returns a diagnostic with its source, and with spans in this source."""
        if not self.overrides or diagnostic.span is None:
            return diagnostic
        starts, index = self.starts(), self.index(diagnostic.span)
        labels = []
        advice = [diagnostic.help] if diagnostic.help else []
        for label in diagnostic.labels:
            label_index = self.index(label.span)
            if label_index == index:
                labels.append(shift_spans(label, -starts[index]))
                continue
            # A diagnostic shows one text, so a label in another becomes part of the
            # help.
            line, column = self.file.locate(label.span.start - starts[label_index])
            where = f"{self.file.name}:{line}:{column}"
            if label_index:
                where = f"`{OVERRIDE} {self.overrides[label_index - 1].text}`"
            advice.append(f"{label.message}: {where}")
        return replace(
            diagnostic,
            span=shift_spans(diagnostic.span, -starts[index]),
            labels=tuple(labels),
            help="; ".join(dict.fromkeys(advice)) or None,
            source=self.overrides[index - 1] if index else None,
        )

    def locate(self, finding: Finding) -> Diagnostic:
        """Returns a finding as a diagnostic, with its source_map."""
        return self.localize(locate(finding, self.spans))

    @contextlib.contextmanager
    def locate_errors(self) -> Iterator[None]:
        """Adds spans to the findings of a `LegalityError` raised in this context.

        Rules about a model's tensors run when it is built, after the text was read.

        Raises:
            SchemeError: Instead of a `LegalityError`, with the same findings.
        """
        try:
            yield
        except LegalityError as refusal:
            diagnostics = tuple(map(self.locate, refusal.findings))
            raise SchemeError(diagnostics, self.file) from refusal


def load_scheme(path: str | os.PathLike[str], overrides: Sequence[str] = ()) -> Loaded:
    """Loads the scheme of a file.

    Args:
        path: A `.diamond` file.
        overrides: Strings such as `train.steps=100`, checked like the file itself; a
            single string is one override.

    Returns:
        The scheme and the warnings.

    Raises:
        SchemeError: With every error of the file and of the overrides.

    Example:
        >>> scheme, warnings = load_scheme("examples/digits.diamond")  # doctest: +SKIP
    """
    return load_source(read_source(path), overrides)[:2]


def load_text(text: str, name: str = "<text>", overrides: Sequence[str] = ()) -> Loaded:
    """Loads a scheme from text.

    Raises:
        SchemeError: With every error of the text and of the overrides.

    Example:
        >>> text = "mesh { host = 2 }; replicas over host { }"
        >>> scheme, _ = load_text(text, overrides=["mesh.host=4"])
        >>> scheme.mesh
        (Axis(name='host', size=4),)
    """
    return load_source(Source(name, text), overrides)[:2]


def load_source(
    source: Source, overrides: Sequence[str] = ()
) -> tuple[Scheme, tuple[Diagnostic, ...], SourceMap]:
    """Loads a scheme from a source; see `load_scheme`.

    Returns:
        The scheme, the warnings, and the source_map of its parts.
    """
    scheme, diagnostics, source_map = _check_source(source, overrides)
    if scheme is None:
        raise SchemeError(diagnostics, source)
    return scheme, diagnostics, source_map


def diagnose(
    source: Source, overrides: Sequence[str] = ()
) -> tuple[Scheme | None, tuple[Diagnostic, ...]]:
    """Returns the scheme of a source, or None if it has errors, and its diagnostics.

    Example:
        >>> scheme, diagnostics = diagnose(Source("a.diamond", "mesh { host = 0; }"))
        >>> diagnostics[0].message
        'the size of axis `host` must be at least 1, not 0'
    """
    scheme, diagnostics, _ = _check_source(source, overrides)
    return scheme, diagnostics


def _check_source(
    source: Source, overrides: Sequence[str]
) -> tuple[Scheme | None, tuple[Diagnostic, ...], SourceMap]:
    texts = [overrides] if isinstance(overrides, str) else overrides
    source_map = SourceMap(source, tuple(Source(OVERRIDE, text) for text in texts))
    file, problems = parse(source)
    if file is None:
        return None, problems, source_map
    # Computed before the overrides add theirs, since a refused one does not change the
    # tree.
    damage = tuple(diagnostic.span or Span(0, 0) for diagnostic in problems)
    for text, start in zip(texts, source_map.starts()[1:], strict=True):
        try:
            file = apply_override(file, text, start)
        except SchemeError as refusal:
            problems += refusal.diagnostics
    scheme, diagnostics, spans = check(file, source, damage)
    source_map = replace(source_map, spans=spans)
    relevant = [d for d in diagnostics if not _follows_from_short_run(d, source_map)]
    ordered = sorted([*problems, *relevant], key=lambda d: d.span or Span(0, 0))
    return (
        (None if problems else scheme),
        tuple(map(source_map.localize, ordered)),
        source_map,
    )


def _follows_from_short_run(warning: Diagnostic, source_map: SourceMap) -> bool:
    """Whether a warning is only due to an override that shortens the run.

    `--set train.steps=2` is a test run: the user knows that checkpoints and schedules
    are meant for longer runs.
    """
    if warning.code not in ("D053", "D066") or not warning.labels or not warning.span:
        return False
    return (
        source_map.index(warning.span) == 0 < source_map.index(warning.labels[0].span)
    )


def verify_scheme(scheme: Scheme) -> tuple[Diagnostic, ...]:
    """Checks a scheme that was built in Python, with the same rules as text.

    Returns:
        The warnings.

    Raises:
        SchemeError: With every error, without source_map.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> verify_scheme(Scheme("a", mesh=(Axis("host", 2),)))
        Traceback (most recent call last):
        diamond.SchemeError: D042 axis `host` of size 2 has no role
    """
    diagnostics = tuple(finding.to_diagnostic() for finding in check_legality(scheme))
    if any(diagnostic.severity == "error" for diagnostic in diagnostics):
        raise SchemeError(diagnostics)
    return diagnostics
