"""Applies the certain fixes to a scheme's text, and finds the errors that others hide.

An unknown word hides the errors inside it, and those of the rules that depend on it. So
the text is mended in memory and checked again, round by round. When nothing certain is
left, further rounds go on with likely guesses, only to see the errors behind them.
"""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from diamond.dsl.bases import parse_with_bases
from diamond.dsl.diagnostics.diagnostic import Diagnostic, SchemeError
from diamond.dsl.diagnostics.source import Source, Span
from diamond.dsl.diagnostics.wording import escape_text, shorten
from diamond.dsl.fixes.advice import Adviser
from diamond.dsl.fixes.edits import Edit, Fix, apply_edits, get_text
from diamond.dsl.fixes.spellings import read_help
from diamond.dsl.source_map import SourceMap
from diamond.dsl.syntax import tree
from diamond.dsl.syntax.parser import parse

type Diagnose = Callable[[Source], Sequence[Diagnostic]]
# After these errors the lexer has repaired the token, and the tree lacks nothing.
REPAIRED_CODES = ("D006", "D007", "D009")
TOO_MANY_CODE = "D017"
MAX_GUESSING_ROUNDS = 12
# Each round reads the whole text again. Real schemes have a tenth of this length.
MAX_LENGTH = 30_000


@dataclass(frozen=True, slots=True)
class Change:
    """An error that was mended, with a line on how, and whether that was certain."""

    error: Diagnostic
    description: str
    is_certain: bool


@dataclass(frozen=True, slots=True)
class Review:
    """What the certain fixes make of a text. All errors point into the old text.

    Attributes:
        mended: The text after those fixes.
        changes: What they change.
        remaining: The errors that the user has to mend, also hidden ones. An error that
            merely follows from another one is in neither list.
        num_waiting: How many of those get a certain fix once others are mended.
    """

    mended: Source
    changes: tuple[Change, ...]
    remaining: tuple[Diagnostic, ...]
    num_waiting: int


def find_fixes(
    source: Source, diagnostics: Sequence[Diagnostic]
) -> dict[Diagnostic, Fix]:
    """Returns the fixes for those diagnostics that have one in the source itself.

    The advice comes from the source's own tree, so no edit concerns a base or `--set`.
    """
    file, errors = parse(source)
    if file and file.base:
        file = _inherit_terms(file, source)
    gaps = [x.span for x in errors if x.span and x.code not in REPAIRED_CODES]
    adviser = Adviser(file, source.text, gaps) if file else None
    fixes = {}
    for diagnostic in diagnostics:
        if diagnostic.source is None:
            advice = adviser.find(diagnostic) if adviser else None
            if fix := advice.fix if advice else read_help(source, diagnostic):
                fixes[diagnostic] = fix
    return fixes


def review_source(
    source: Source, diagnostics: Sequence[Diagnostic], diagnose: Diagnose
) -> Review:
    """Mends a source in memory.

    Args:
        source: A scheme's text.
        diagnostics: What `diagnose` returns for it.
        diagnose: Returns the errors and warnings of any version of the text.
    """
    errors = tuple(each for each in diagnostics if each.severity == "error")
    if not errors or _is_too_big(source, errors):
        return Review(mended=source, changes=(), remaining=errors, num_waiting=0)
    draft = _Draft(source, diagnostics, diagnose)
    changes: list[Change] = []
    while applied := draft.apply_fixes(may_guess=False):
        changes += applied
    mended = draft.source
    guesses: list[Change] = []
    for _ in range(MAX_GUESSING_ROUNDS):
        if not (applied := draft.apply_fixes(may_guess=True)):
            break
        guesses += applied
    remaining = [*(guess.error for guess in guesses), *map(draft.place, draft.errors)]
    return Review(
        mended=mended,
        changes=tuple(changes),
        remaining=tuple(dict.fromkeys(remaining)),
        num_waiting=sum(guess.is_certain for guess in guesses),
    )


def _is_too_big(source: Source, errors: Sequence[Diagnostic]) -> bool:
    """Whether a text would take long to mend. Such a text is seldom a scheme."""
    if len(source.text) > MAX_LENGTH or any(x.code == TOO_MANY_CODE for x in errors):
        return True
    with contextlib.suppress(SchemeError):
        bases = parse_with_bases(SourceMap(source)).source_map.bases
        return sum(len(base.text) for base in bases) > MAX_LENGTH
    return False


def _inherit_terms(file: tree.File, source: Source) -> tree.File:
    """Gives a block such as `model { }` the term that it has in the file's base."""
    try:
        merged = parse_with_bases(SourceMap(source)).file
    except SchemeError:
        return file
    items = list(file.items)
    for index, item in enumerate(items):
        if isinstance(item, tree.Block) and not item.label:
            whole = merged.find_block(item.word.text)
            if whole and whole.label:
                label = tree.Name(whole.label.text, item.word.span)
                items[index] = replace(item, label=label)
    return replace(file, items=tuple(items))


class _Draft:
    """A text in the course of its mending.

    Attributes:
        source: The present text.
        diagnostics: Its errors and warnings.
        diagnose: Returns those of any version of the text.
        origins: For each character, the part of the first text that it stands for.
        texts: All versions so far.
    """

    def __init__(
        self, source: Source, diagnostics: Sequence[Diagnostic], diagnose: Diagnose
    ) -> None:
        self.source, self.diagnostics, self.diagnose = source, diagnostics, diagnose
        self.origins = [(i, i + 1) for i in range(len(source.text))]
        self.origins.append((len(source.text), len(source.text)))
        self.texts = [source.text]

    @property
    def errors(self) -> list[Diagnostic]:
        """The errors of the present text."""
        return [each for each in self.diagnostics if each.severity == "error"]

    def apply_fixes(self, *, may_guess: bool) -> list[Change]:
        """Does one round, and returns what it has mended."""
        edits: list[tuple[Edit, Diagnostic]] = []
        applied = []
        for error, fix in find_fixes(self.source, self.errors).items():
            is_trusted = fix.is_certain or (may_guess and fix.is_likely)
            # A fix that meets another one waits for the next round.
            is_free = not any(x.touches(y) for x in fix.edits for y, _ in edits)
            if is_trusted and is_free:
                placed = self.place(error)
                edits += [(edit, placed) for edit in fix.edits]
                description = self._describe(error, fix)
                applied.append(Change(placed, description, fix.is_certain))
        text = apply_edits(self.source.text, [edit for edit, _ in edits])
        if text in self.texts:
            return []
        for edit, error in sorted(edits, key=lambda pair: pair[0].span, reverse=True):
            assert error.span is not None
            origin = error.span.start, error.span.stop
            self.origins[edit.span.start : edit.span.stop] = [origin] * len(edit.text)
        self.texts.append(text)
        self.source = replace(self.source, text=text)
        self.diagnostics = self.diagnose(self.source)
        return applied

    def _describe(self, error: Diagnostic, fix: Fix) -> str:
        """Describes a change, such as "`d_model` -> `width`", with any note on it."""
        span = fix.edits[0].span if len(fix.edits) == 1 else error.span
        assert span is not None
        old = " ".join(get_text(self.source.text, span).split())
        is_advised = error.help and error.help.startswith(f"{fix.title}: ")
        new = str(error.help if is_advised else fix.title).removeprefix("write ")
        return escape_text(f"`{shorten(old)}` -> {new}")

    def place(self, diagnostic: Diagnostic) -> Diagnostic:
        """Makes a diagnostic of the present text point into the first one."""
        if diagnostic.source or diagnostic.span is None:
            return diagnostic
        labels = [
            label if label.source else replace(label, span=self._trace(label.span))
            for label in diagnostic.labels
        ]
        span = self._trace(diagnostic.span)
        return replace(diagnostic, span=span, labels=tuple(labels))

    def _trace(self, span: Span) -> Span:
        start, stop = self.origins[min(span.start, len(self.origins) - 1)]
        if span.stop <= span.start:
            return Span(start, start)
        _, last = self.origins[min(span.stop, len(self.origins)) - 1]
        return Span(start, max(stop, last))
