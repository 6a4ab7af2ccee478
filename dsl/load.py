"""Entry points of the front end: turns a `.diamond` file into a checked `Scheme`.

A scheme is the user's training configuration as an immutable Python value. Loading
parses the text, merges the syntax tree with those of its bases, applies any
`--set path=value` overrides, computes the arithmetic, and checks the result. Each stage
continues after an error, so that all errors are reported together.

Some rules can only run later, once the model is built. They produce findings, which
identify a part of the scheme by path. A `SourceMap` maps findings back to the text.
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from diamond.dsl.bases import check_ambiguous_paths, parse_with_bases
from diamond.dsl.check.checker import check_file
from diamond.dsl.check.include import check_preset_optimizers
from diamond.dsl.check.pretrained import is_root_stated
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.domains import read_domains
from diamond.dsl.legality import check_legality
from diamond.dsl.merge import sort_constants
from diamond.dsl.overrides import apply_override, sets_preset
from diamond.dsl.source_map import ParsedSource as ParsedSource
from diamond.dsl.source_map import SourceMap as SourceMap
from diamond.dsl.source_map import label_constants
from diamond.dsl.syntax.arithmetic import compute_file
from diamond.dsl.syntax.lexer import MAX_ERRORS
from diamond.dsl.syntax.source_file import read_source
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.vary import Domain

type SchemeAndWarnings = tuple[Scheme, tuple[Diagnostic, ...]]
OVERRIDE_FLAG = "--set"
OVERRIDE_ARGUMENT = "overrides"  # of `diamond.load`
# Warnings about a schedule that outlasts the run, and about a setting without effect.
RUN_LENGTH_CODES = ("D053", "D066")
UNUSED_CONSTANT_CODE = "D060"


class LoadResult(NamedTuple):
    """A valid scheme, with its warnings and the positions of its parts."""

    scheme: Scheme
    warnings: tuple[Diagnostic, ...]
    source_map: SourceMap


def load_scheme(
    path: str | os.PathLike[str], overrides: Sequence[str] = ()
) -> SchemeAndWarnings:
    """Loads and checks a `.diamond` file.

    Args:
        path: Path of the file.
        overrides: Assignments such as `"train.steps=100"`, applied in order before
            checking. A single string counts as one override.

    Returns:
        A tuple `(scheme, warnings)`.

    Raises:
        SchemeError: With all errors in the file and the overrides.

    Example:
        >>> scheme, warnings = load_scheme("examples/digits.diamond")  # doctest: +SKIP
    """
    scheme, warnings, _ = load_source(read_source(path), overrides)
    return scheme, warnings


def load_text(
    text: str, name: str = "<text>", overrides: Sequence[str] = ()
) -> SchemeAndWarnings:
    """Like `load_scheme`, but reads a string. `name` is the file name in diagnostics.

    The text may come from another machine, so it can have no base.

    Example:
        >>> text = "mesh { host = 2 }; replicas over host { }"
        >>> scheme, _ = load_text(text, overrides=["mesh.host=4"])
        >>> scheme.mesh
        (Axis(name='host', size=4),)
    """
    scheme, warnings, _ = load_source(Source(name, text), overrides)
    return scheme, warnings


def load_stored(text: str, name: str = "<text>") -> Scheme:
    """Reads a scheme that a run stored, to learn what that run did.

    The release that trained it has judged it by the legality rules of its time. Today's
    are not applied, so that a new rule never locks an old run.

    Raises:
        SchemeError: If the text has words or values that this release does not know.

    Example:
        >>> load_stored("mesh { idle = 2 }").mesh
        (Axis(name='idle', size=2),)
    """
    source = Source(name, text)
    file, _, errors, _ = parse_with_overrides(source, ())
    if errors:
        raise SchemeError(errors, source)
    scheme, diagnostics, _ = check_file(
        file, source, is_stored=True, read_domains=read_domains
    )
    if scheme is None:
        raise SchemeError(diagnostics, source)
    return scheme


def load_source(
    source: Source,
    overrides: Sequence[str | Source] = (),
    vary: tuple[Domain, ...] = (),
) -> LoadResult:
    """Like `load_scheme`, but takes a source and also returns its source map.

    `vary` from an earlier load saves reading the file again for each of its values.
    An override from another option than `--set` is a `Source` with that option's name.
    """
    return check_parsed(parse_with_overrides(source, overrides), vary)


def parse_with_overrides(
    source: Source, overrides: Sequence[str | Source]
) -> ParsedSource:
    """Does the first half of `load_source`. Raises only if there is no tree at all."""
    texts = [overrides] if isinstance(overrides, str) else overrides
    named = tuple(
        Source(OVERRIDE_FLAG, text) if isinstance(text, str) else text for text in texts
    )
    file, source_map, errors, gaps = parse_with_bases(SourceMap(source, named))
    placed = list(zip(named, source_map.start_offsets()[1:], strict=False))
    # A preset replaces its whole block, and would undo the overrides before it.
    placed.sort(key=lambda pair: not sets_preset(pair[0].text))
    for override, start in placed:
        try:
            file = apply_override(file, override.text, start)
        except SchemeError as error:
            # A rejected override leaves the tree unchanged, and so leaves no gap.
            errors += error.diagnostics
    file, mistakes, uncomputed = compute_file(
        sort_constants(file) if source_map.bases else file
    )
    # A syntax error may have hidden the definition of an unknown constant.
    errors += tuple(x for x in mistakes[:MAX_ERRORS] if not gaps or x.code != "D031")
    if len(uncomputed) > MAX_ERRORS:
        raise SchemeError(tuple(map(source_map.to_local_spans, errors)), source)
    return ParsedSource(file, source_map, errors, (*gaps, *uncomputed))


def check_parsed(parsed: ParsedSource, vary: tuple[Domain, ...] = ()) -> LoadResult:
    """Does the second half of `load_source`, and raises the errors of both."""
    file, source_map, errors, gaps = parsed
    source = source_map.file
    read = (lambda file, ctx: vary) if vary else read_domains
    scheme, diagnostics, spans = check_file(file, source, gaps, read_domains=read)
    source_map = replace(source_map, spans=spans)
    relevant = [d for d in diagnostics if _is_relevant(d, source_map)]
    ordered = sorted([*errors, *relevant], key=lambda d: d.span or Span(0, 0))
    if len(source_map.sources) > 1:
        ordered = list(label_constants(ordered, file, source_map))
    if errors or scheme is None:
        # Deferred, so that a valid scheme does not load the table of foreign names.
        from diamond.dsl.fixes.advice import add_advice

        texts = [each.text for each in source_map.sources]
        ordered = add_advice(file, texts, ordered)
    diagnostics = tuple(map(source_map.to_local_spans, ordered))
    if errors or scheme is None:
        raise SchemeError(diagnostics, source)
    if source_map.bases and not is_root_stated():
        findings = check_ambiguous_paths(scheme, source_map)
        if ambiguous := tuple(map(source_map.locate, findings)):
            raise SchemeError((*diagnostics, *ambiguous), source)
    return LoadResult(scheme, diagnostics, source_map)


def _is_relevant(diagnostic: Diagnostic, source_map: SourceMap) -> bool:
    """Whether a diagnostic is more than a result of using bases or overrides."""
    # A child may replace every setting that uses a constant of its base.
    if diagnostic.code == UNUSED_CONSTANT_CODE and diagnostic.span:
        return not source_map.is_in_base(diagnostic.span)
    return not _is_due_to_shortened_run(diagnostic, source_map)


def _is_due_to_shortened_run(warning: Diagnostic, source_map: SourceMap) -> bool:
    """Whether a warning only arises because an override shortens the run.

    `--set train.steps=2` is a smoke test. The user already knows that the file's
    checkpoint intervals and schedules are meant for a longer run.
    """
    if warning.code not in RUN_LENGTH_CODES or not warning.labels or not warning.span:
        return False
    is_in_file = not source_map.is_in_override(warning.span)
    # The first label points at the setting that causes the warning.
    cause = source_map.source_index(warning.labels[0].span)
    # Other options, such as `compare --steps`, ask for results that are to be trusted.
    names = OVERRIDE_FLAG, OVERRIDE_ARGUMENT
    is_from_set = cause > 0 and source_map.sources[cause].name in names
    return is_in_file and is_from_set


def verify_scheme(
    scheme: Scheme, *, has_own_optimizer: bool = False
) -> tuple[Diagnostic, ...]:
    """Applies the legality rules to a scheme that was built in Python.

    `has_own_optimizer` says that the caller replaces the optimizer of `train`.

    Returns:
        The warnings.

    Raises:
        SchemeError: With all errors. The diagnostics have no spans.

    Example:
        >>> from diamond.dsl.vocabulary import Axis
        >>> verify_scheme(Scheme("a", mesh=(Axis("host", 2),)))
        Traceback (most recent call last):
        diamond.SchemeError: D042 axis `host` of size 2 has no role
    """
    findings = list(check_legality(scheme))
    if not has_own_optimizer:
        findings += check_preset_optimizers(scheme)
    diagnostics = tuple(finding.to_diagnostic() for finding in findings)
    if any(diagnostic.severity == "error" for diagnostic in diagnostics):
        raise SchemeError(diagnostics)
    return diagnostics
