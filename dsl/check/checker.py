"""The checker: turns a syntax tree into a `Scheme`, the typed training configuration.

Checking has two passes. The first validates each value against its declaration in the
vocabulary and builds the scheme. The second runs the legality rules, which detect
incompatible combinations. Those rules yield findings, which refer to the scheme by path
(e.g. `("mesh", "host")`) and are mapped to source spans here.

To report all errors at once, invalid values are replaced by their defaults. Findings
that depend on such a value are dropped, since they may concern a default that the user
never wrote.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Mapping
from pathlib import PurePath
from typing import NamedTuple

from diamond.dsl.check.blocks import read_block, read_name
from diamond.dsl.check.context import MAX_DIAGNOSTICS, Context, ErrorLimitError
from diamond.dsl.check.include import check_preset_optimizers
from diamond.dsl.check.messages import check_unique
from diamond.dsl.check.pretrained import apply_pretrained_config, fetch_config
from diamond.dsl.diagnostics.diagnostic import Diagnostic, Label
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.legality import Finding, iter_findings
from diamond.dsl.legality.finding import SchemePath
from diamond.dsl.legality.parallelism.expert import check_one_declaration
from diamond.dsl.syntax import tree
from diamond.dsl.vocabulary.base.constraints import to_identifier
from diamond.dsl.vocabulary.data import Images
from diamond.dsl.vocabulary.external_models.imported import Imported
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.vary import Domain

# Suppressed after a syntax error: the missing definition or use may be in the text that
# could not be parsed.
MISSING_CODES = frozenset({"D025", "D031", "D038"})
UNUSED_CODE = "D060"
# Unknown terms and constants.
UNKNOWN_NAME_CODES = frozenset({"D023", "D031"})
# Legality rules that the first pass has already applied, with more precise spans.
ALREADY_CHECKED_CODES = frozenset({"D034"})
# Suppressed if the file has blocks, even if they left the scheme at its defaults.
EMPTY_SCHEME_CODE = "D067"


class CheckResult(NamedTuple):
    """The outcome of checking a file.

    Attributes:
        scheme: The scheme, or None if there are errors.
        diagnostics: Errors and warnings, in source order.
        spans: Source span of each scheme path.
    """

    scheme: Scheme | None
    diagnostics: tuple[Diagnostic, ...]
    spans: Mapping[SchemePath, Span]


def check_file(
    file: tree.File,
    source: Source,
    error_spans: tuple[Span, ...] = (),
    *,
    is_stored: bool = False,
    read_domains: Callable[[tree.File, Context], tuple[Domain, ...]] | None = None,
) -> CheckResult:
    """Builds a scheme from a syntax tree and collects all diagnostics.

    Args:
        file: The parsed file, with any overrides applied.
        source: The file's source. Its path provides the default scheme name and the
            directory in which pretrained weights are looked up.
        error_spans: Spans of syntax errors. Diagnostics that may merely be consequences
            of those errors are suppressed.
        is_stored: Whether to skip the legality rules; see `load.load_stored`.
        read_domains: Reads the `vary` block, which takes overrides of the other blocks.

    Example:
        >>> from diamond.dsl.syntax.parser import parse
        >>> source = Source("a", "mesh { host = 2 }; replicas over host { }")
        >>> scheme, _, spans = check_file(parse(source)[0], source)
        >>> scheme.mesh, spans["mesh", "host"]
        ((Axis(name='host', size=2),), Span(start=14, stop=15))
    """
    ctx = Context(is_stored=is_stored)
    name = file.name.text if file.name else PurePath(source.name).stem
    scheme: Scheme | None = None  # Stays None if the first pass hits the error limit.
    with contextlib.suppress(ErrorLimitError):
        declared = _read_file(file, Scheme(to_identifier(name)), ctx)
        if read_domains is not None:
            declared = dataclasses.replace(declared, vary=read_domains(file, ctx))
        if not is_stored:
            fetch_config(declared, source)
        scheme = apply_pretrained_config(declared, source, ctx)
        # Other sizes are compared with the folder's, but this one would pass for unset.
        is_default = isinstance(scheme.data, Images) and scheme.data.size == Images.size
        span = ctx.spans.get(("data", "size"))
        if span and is_default and isinstance(scheme.model, Imported):
            message = "`size` has no effect: an imported model has its own"
            ctx.report("D066", message, span, help="remove it", severity="warning")
    diagnostics = [
        d for d in ctx.diagnostics if not _is_follow_on_error(d, file, error_spans)
    ]
    for span in error_spans:
        # A syntax error inside a block may have hidden any of its settings. Outside a
        # block it may have hidden a whole block, so invalidate the root path `()`.
        paths = [block.path for block in file.blocks if block.span.contains(span.start)]
        ctx.invalid_paths.update(paths or [()])
    if scheme is not None and not is_stored:
        # Only the file tells a default that was written from one that was left out, and
        # a preset from its settings.
        found = (
            *iter_findings(scheme),
            *check_one_declaration(scheme, ctx.spans),
            *check_preset_optimizers(scheme, file),
        )
        findings = (f for f in found if _should_report(f, file, ctx))
        diagnostics += [locate_finding(finding, ctx.spans) for finding in findings]
    diagnostics = _sort_unique(diagnostics)
    # Limit the size of the report. Errors take priority over warnings.
    errors = [d for d in diagnostics if d.severity == "error"]
    if scheme is None or len(errors) > MAX_DIAGNOSTICS:
        reported = errors[:MAX_DIAGNOSTICS]
        last_span = reported[-1].span if reported else None
        too_many = Diagnostic("D017", "too many errors: fix these first", last_span)
        return CheckResult(None, (*reported, too_many), ctx.spans)
    warnings = [d for d in diagnostics if d.severity == "warning"]
    reported = _sort_unique(errors + warnings[: MAX_DIAGNOSTICS - len(errors)])
    return CheckResult(None if errors else scheme, tuple(reported), ctx.spans)


def read_unchecked(file: tree.File) -> tuple[Scheme, Context]:
    """Returns the valid parts of a scheme but for `vary`, and what was noted."""
    ctx, scheme = Context(), Scheme("holes")
    with contextlib.suppress(ErrorLimitError):
        scheme = _read_file(file, scheme, ctx)
    return scheme, ctx


def _read_file(file: tree.File, scheme: Scheme, ctx: Context) -> Scheme:
    """Adds all blocks to `scheme`, and reports duplicate and unused constants."""
    if file.name:
        read_name(file.name, "a scheme", ("scheme",), ctx)
    # Collect all constants first, to tell use before definition from an unknown name.
    for let in file.constants:
        name = let.name.text
        if check_unique(f"constant `{name}`", let.name, ctx.top_level_names, ctx):
            ctx.constants[name] = let
    for item in file.items:
        if isinstance(item, tree.Let):
            ctx.defined_constants.add(item.name.text)
        else:
            scheme = read_block(item, scheme, ctx)
    # An unknown word may be a misspelling of the unused constant.
    if any(d.code in UNKNOWN_NAME_CODES for d in ctx.diagnostics):
        return scheme
    used_names = {x.text for x in tree.walk(file.items) if isinstance(x, tree.Name)}
    for name, let in ctx.constants.items():
        if name not in used_names:
            ctx.report(
                "D060",
                f"constant `{name}` is never used",
                let.name.span,
                help="use it or remove it",
                severity="warning",
            )
    return scheme


def _is_follow_on_error(
    diagnostic: Diagnostic, file: tree.File, error_spans: tuple[Span, ...]
) -> bool:
    """Whether a diagnostic may be a mere consequence of a syntax error."""
    code, place = diagnostic.code, diagnostic.span or Span(0, 0)
    for error in error_spans:
        # Text that was lost in one block has no setting of another, nor a `let`.
        blocks = [x.span for x in file.blocks if x.span.contains(error.start)]
        is_near = not blocks or any(block.contains(place.start) for block in blocks)
        if code == UNUSED_CODE or (code in MISSING_CODES and is_near):
            return True
    spans = [diagnostic.span, *(label.span for label in diagnostic.labels)]
    return any(span and span.overlaps(error) for span in spans for error in error_spans)


def _should_report(finding: Finding, file: tree.File, ctx: Context) -> bool:
    """Whether a finding is neither redundant nor a consequence of an earlier error."""
    if finding.code in ALREADY_CHECKED_CODES:
        return False
    if finding.code == EMPTY_SCHEME_CODE and file.blocks:
        return False
    label_paths = [path for path, _ in finding.labels]
    paths = [finding.path, *finding.depends_on, *label_paths]
    return not any(ctx.is_affected_by_error(path) for path in paths)


def locate_finding(finding: Finding, spans: Mapping[SchemePath, Span]) -> Diagnostic:
    """Converts a finding to a diagnostic by replacing scheme paths with spans."""
    located = [(_find_span(path, spans), message) for path, message in finding.labels]
    labels = [Label(span, message) for span, message in located if span]
    span = _find_span(finding.path, spans)
    # A finding about something missing points at the part that requires it.
    if span is None and labels:
        span = labels.pop(0).span
    return finding.to_diagnostic(span, tuple(labels))


def _find_span(path: SchemePath, spans: Mapping[SchemePath, Span]) -> Span | None:
    """Returns the span of `path`, or of its nearest ancestor that is in the text."""
    while path and path not in spans:
        path = path[:-1]
    return spans.get(path)


def _sort_unique(diagnostics: list[Diagnostic]) -> list[Diagnostic]:
    """Sorts diagnostics by position and removes duplicates."""
    # An error in a constant recurs at every use, each time with a different label.
    unique: dict[Diagnostic, Diagnostic] = {}
    for diagnostic in diagnostics:
        unique.setdefault(dataclasses.replace(diagnostic, labels=()), diagnostic)
    return sorted(unique.values(), key=lambda d: (d.span or Span(0, 0), d.code))
