"""Mutable state shared by all functions of the checker.

The checker evaluates a syntax tree into a scheme (the typed training configuration) and
does not stop at errors. A function that finds one calls `Context.report` and returns
the resulting `INVALID` sentinel in place of a value. Parts of the scheme are identified
by a `SchemePath`, such as `("replicas", "site", "consistency")`.
"""

import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, Literal

from diamond.dsl.diagnostics.diagnostic import NOT_BUILT, Diagnostic, Label
from diamond.dsl.diagnostics.source import Span
from diamond.dsl.legality.finding import SchemePath as SchemePath
from diamond.dsl.records import record
from diamond.dsl.syntax import tree
from diamond.dsl.vocabulary.vary import Domain

MAX_DEPTH = 32
MAX_DIAGNOSTICS = 100


class Invalid(Enum):
    """The type of `INVALID`, the placeholder for a value whose error is reported.

    Callers propagate `INVALID` without reporting again. It is a single-member enum so
    that type checkers can narrow `value is INVALID`.
    """

    INVALID = 0


INVALID: Final = Invalid.INVALID


class ErrorLimitError(Exception):
    """Aborts checking once `MAX_DIAGNOSTICS` diagnostics have been collected."""


@record
class Target:
    """The argument or setting that a value is assigned to.

    Attributes:
        owner: Name of the enclosing call or block.
        name: Name of the argument or setting.
        path: Location of the value in the scheme.
        description: Replaces the default wording of `str(target)` in messages.

    Example:
        >>> print(Target("train", "steps", ("train", "steps")))
        `steps` of `train`
    """

    owner: str
    name: str
    path: SchemePath
    description: str | None = None

    def __str__(self) -> str:
        return self.description or f"`{self.name}` of `{self.owner}`"

    def child(self, key: str, description: str | None = None) -> Target:
        """Returns the target of a list item or schedule phase within this value."""
        description = description or self.description
        return Target(self.owner, self.name, (*self.path, key), description)


@record
class Owner:
    """The call or block that a list of `name = value` pairs belongs to.

    Attributes:
        name: Name of the term or block, e.g. `local` or `train`.
        path: Location of the owner in the scheme.
        span: Position at which missing arguments are reported.
        is_block: Whether the owner is a block rather than a call.
    """

    name: str
    path: SchemePath
    span: Span
    is_block: bool = False

    @property
    def noun(self) -> str:
        """The word that messages use for one `name = value` pair."""
        return "setting" if self.is_block else "argument"


HoleKind = Literal[
    "consistency",
    "compression",
    "strategy",
    "pipeline_compression",
    "blocks",
    "remat",
    "accumulate",
    "number",
    "other",
]


@record
class Hole:
    """An `auto` that stands for a value that is still to be chosen.

    Attributes:
        path: The place of the value, as on the left of `--set`.
        kind: What is to be chosen. The planner cannot choose an `"other"`.
        axis: The mesh axis of the enclosing `replicas` block or strategy, if any.
        span: The position of the word, which is global: see `load.SourceMap`.
        shared_paths: The other places that get the same value, through a constant or
            as further axes of `zero`.
        domain: The values that `vary` gives its path, if it does.
    """

    path: str
    kind: HoleKind
    axis: str | None
    span: Span
    shared_paths: tuple[str, ...] = ()
    domain: Domain | None = None

    @property
    def axes(self) -> tuple[str, ...]:
        """The axes of all places of a hole that can be filled."""
        if self.axis is None:
            return ()
        paths = self.path, *self.shared_paths
        return tuple(dict.fromkeys(path.split(".")[1] for path in paths))


@dataclass(slots=True)
class Context:
    """The state of checking one file.

    Attributes:
        constants: The first `let` statement for each name, over the entire file.
        defined_constants: Names of the constants defined above the current block.
        diagnostics: Errors and warnings reported so far.
        spans: Source span of each scheme path.
        invalid_paths: Parts of the scheme that were dropped or replaced by defaults
            after an error. Later errors that depend on them are suppressed.
        top_level_names: The blocks and constants so far, to detect duplicates.
        depth: Current nesting depth of constants and optax calls.
        current_constant: The constant that is being expanded, if any.
        holes: Each use of an `auto` so far.
        is_stored: Whether a run has stored the text; see `load.load_stored`.
    """

    constants: dict[str, tree.Let] = field(default_factory=dict)
    defined_constants: set[str] = field(default_factory=set)
    diagnostics: list[Diagnostic] = field(default_factory=list)
    spans: dict[SchemePath, Span] = field(default_factory=dict)
    invalid_paths: set[SchemePath] = field(default_factory=set)
    top_level_names: dict[str, tree.Name] = field(default_factory=dict)
    depth: int = 0
    current_constant: tree.Let | None = None
    holes: list[Hole] = field(default_factory=list)
    is_stored: bool = False
    _ranks: dict[str, int] = field(default_factory=dict, init=False)

    def is_constant(self, name: str) -> bool:
        """Whether `name` is a constant that is in scope."""
        if name not in self.defined_constants:
            return False
        # A constant may only refer to earlier constants, which also rules out cycles.
        current = self.current_constant
        if current is None:
            return True
        # Spans do not give the order, since constants may come from several files.
        if len(self._ranks) != len(self.constants):
            self._ranks = {each: rank for rank, each in enumerate(self.constants)}
        return self._ranks[name] < self._ranks[current.name.text]

    def is_affected_by_error(self, path: SchemePath) -> bool:
        """Whether `path` is invalid, or has an invalid ancestor or descendant."""
        return any(
            path[: len(invalid)] == invalid or invalid[: len(path)] == path
            for invalid in self.invalid_paths
        )

    def check_depth(self, span: Span) -> bool:
        """Reports an error and returns False if the nesting exceeds `MAX_DEPTH`.

        This keeps a long chain of constants from hitting Python's recursion limit.
        """
        if self.depth > MAX_DEPTH:
            self.report(
                "D032",
                "constants and calls are nested too deeply here",
                span,
                expected=f"at most {MAX_DEPTH} levels of nesting",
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
        is_unbuilt: bool = False,
    ) -> Invalid:
        """Records a `Diagnostic` with the given fields and returns `INVALID`.

        Raises:
            ErrorLimitError: If this is an error and `MAX_DIAGNOSTICS` has been reached.
        """
        message += NOT_BUILT * is_unbuilt
        diagnostic = Diagnostic(
            code=code,
            message=message,
            span=span,
            expected=expected,
            help=help,
            labels=labels,
            severity=severity,
            is_unbuilt=is_unbuilt,
        )
        return self.add(diagnostic, span)

    def add(self, diagnostic: Diagnostic, span: Span) -> Invalid:
        """Like `report`, but takes an existing diagnostic and sets its span."""
        self.diagnostics.append(dataclasses.replace(diagnostic, span=span))
        if diagnostic.severity == "error" and len(self.diagnostics) >= MAX_DIAGNOSTICS:
            raise ErrorLimitError
        return INVALID

    @contextmanager
    def expand_constant(self, name: tree.Name, target: Target) -> Iterator[tree.Value]:
        """Yields a constant's definition, to be checked inside the `with` block.

        Constants are untyped, so they are checked at each use. Errors point at the
        definition and get a "used here" label at `name`.
        """
        outer_constant = self.current_constant
        num_earlier = len(self.diagnostics)
        self.current_constant = self.constants[name.text]
        self.depth += 1
        try:
            yield self.current_constant.value
        finally:  # Errors are still reported after an `ErrorLimitError`.
            self.depth -= 1
            self.current_constant = outer_constant
            # In a chain of constants, only label the outermost use.
            if outer_constant is None:
                label = Label(name.span, f"used here as {target}")
                self.diagnostics[num_earlier:] = [
                    dataclasses.replace(diagnostic, labels=(*diagnostic.labels, label))
                    for diagnostic in self.diagnostics[num_earlier:]
                ]
