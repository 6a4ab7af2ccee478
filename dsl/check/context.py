"""The state of the checker while it reads a file: diagnostics, constants, places."""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, Literal, TypeVar

from diamond.dsl.diagnostics.diagnostic import Diagnostic, Label
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.legality.finding import SchemePath as SchemePath
from diamond.dsl.records import record
from diamond.dsl.syntax import tree

T = TypeVar("T")
MAX_DEPTH = 32
MAX_DIAGNOSTICS = 100


class Unreadable(Enum):
    """The type of `UNREADABLE`, which stands for a value that could not be read.

    Its error is already reported, so code that gets it reports nothing more.
    """

    HOLE = 0


UNREADABLE: Final = Unreadable.HOLE


class TooManyErrors(Exception):
    """Raised at error number `MAX_DIAGNOSTICS`, to stop the check."""


@record
class Where:
    """The argument or setting that a value belongs to, for messages.

    Attributes:
        owner: The term or block that it belongs to.
        name: Its name.
        path: Its path in the scheme.
        words: What messages call it, instead of "`name` of `owner`".
    """

    owner: str
    name: str
    path: SchemePath
    words: str | None = None

    def __str__(self) -> str:
        return self.words or f"`{self.name}` of `{self.owner}`"

    def part(self, name: str, words: str | None = None) -> "Where":
        """Returns the same for a part of the value, such as a phase of a schedule."""
        return Where(self.owner, self.name, (*self.path, name), words or self.words)


@dataclass(slots=True)
class Context:
    """The state of one check.

    Attributes:
        lets: Every constant of the file by its name; the first one, if there are
            duplicates.
        defined: The names of the constants above the statement being read.
        diagnostics: Errors and warnings so far.
        spans: Where each part of the scheme was written.
        unreadable: The parts of the scheme that could not be read. They have their
            defaults, and rules that depend on them report nothing.
        blocks: The first block of each path.
        depth: Number of constants and calls around the value being read.
        constant: The constant whose value is being read. It may only use those above
            itself, wherever it is used.
    """

    lets: dict[str, tree.Let] = field(default_factory=dict)
    defined: set[str] = field(default_factory=set)
    diagnostics: list[Diagnostic] = field(default_factory=list)
    spans: dict[SchemePath, Span] = field(default_factory=dict)
    unreadable: set[SchemePath] = field(default_factory=set)
    blocks: dict[SchemePath, tree.Block] = field(default_factory=dict)
    depth: int = 0
    constant: tree.Let | None = None

    def is_constant(self, name: str) -> bool:
        """Whether a name stands for a constant that is defined above."""
        if name not in self.defined:
            return False
        user = self.constant
        return user is None or self.lets[name].span.start < user.span.start

    def check_depth(self, span: Span) -> bool:
        """Whether a value can be read; reports one that is nested too deeply.

        Otherwise a long chain of constants would reach Python's recursion limit.
        """
        if self.depth > MAX_DEPTH:
            self.report(
                "D032",
                "constants and calls are nested too deeply here",
                span,
                expected=f"at most {MAX_DEPTH} inside each other",
            )
        return self.depth <= MAX_DEPTH

    def report(
        self,
        code: str,
        message: str,
        span: Span,
        *,
        expected: str | None = None,
        help: str | None = None,
        labels: tuple[Label, ...] = (),
        severity: Literal["error", "warning"] = "error",
    ) -> Unreadable:
        """Adds a diagnostic, and returns the placeholder for the unreadable value.

        Raises:
            TooManyErrors: If it is error number `MAX_DIAGNOSTICS`.
        """
        diagnostic = Diagnostic(code, message, span, expected, help, labels, severity)
        return self.add(diagnostic, span)

    def add(self, diagnostic: Diagnostic, span: Span) -> Unreadable:
        """Adds a diagnostic, with a place; see `report`."""
        self.diagnostics.append(dataclasses.replace(diagnostic, span=span))
        if diagnostic.severity == "error" and len(self.diagnostics) >= MAX_DIAGNOSTICS:
            raise TooManyErrors
        return UNREADABLE

    def read_constant(
        self, name: tree.Name, where: Where, read: Callable[[tree.Value], T]
    ) -> T:
        """Reads the value of a constant for an argument that names it.

        Errors are reported in the constant, where they can be fixed, with a label at
        its use. For constants within constants, only the outermost use is labelled.
        """
        outer_constant, num_before = self.constant, len(self.diagnostics)
        self.depth, self.constant = self.depth + 1, self.lets[name.text]
        value = read(self.constant.value)
        self.depth, self.constant = self.depth - 1, outer_constant
        if outer_constant is None:
            label = Label(name.span, f"used here as {where}")
            self.diagnostics[num_before:] = [
                dataclasses.replace(diagnostic, labels=(*diagnostic.labels, label))
                for diagnostic in self.diagnostics[num_before:]
            ]
        return value
