"""Splits a pipeline's ticks into loops, and encodes in branch names how often they run.

A branch may have collectives over other axes, since all devices of a stage take the
same branch. A compiled program does not show how often it runs, so the branch's name
does.
"""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.parallelism.stages.slots import UNUSED, SlottedTable, StageTick
from diamond.compiler.plan.scopes import branch_scope

Positions = NDArray[Any]


class TickRange(NamedTuple):
    """Successive ticks that one loop runs.

    Attributes:
        rows: `int32[ticks, stages]` for each field of a row; `kind` counts `kinds`.
        kinds: The kinds of work in them, as indices into `slots.KINDS`.
        forward: Whether activations are sent.
        backward: Whether gradients are sent.
    """

    rows: StageTick
    kinds: tuple[int, ...]
    forward: bool
    backward: bool

    @property
    def ticks(self) -> int:
        """Number of ticks."""
        return len(np.asarray(self.rows.kind))

    def count_ticks(
        self, kind: int, select: Callable[[Positions], Positions]
    ) -> list[int]:
        """Counts for each stage the ticks with one kind of work on some chunks.

        Args:
            kind: The kind, as an index into `slots.KINDS`; one of `kinds`.
            select: Positions of chunks, `int32[ticks, stages]` -> which of them count.
        """
        kinds, positions = np.asarray(self.rows.kind), np.asarray(self.rows.position)
        is_selected = (kinds == self.kinds.index(kind)) & select(positions)
        return [int(num) for num in is_selected.sum(axis=0)]


def split_ticks(rows: SlottedTable) -> list[TickRange]:
    """Splits the ticks at the first gradient and the last activation that are sent.

    Before the first gradient nothing is sent back, and after the last activation
    nothing forward, so these loops need half of the messages.
    """
    array = np.array(rows.rows, np.int32)
    is_used = {
        name: array[..., StageTick._fields.index(name)].max(axis=1) != UNUSED
        for name in ("arriving_input", "arriving_gradient")
    }
    forward, backward = is_used["arriving_input"], is_used["arriving_gradient"]
    end = len(array) - int(np.argmax(forward[::-1]))
    start = int(np.argmax(backward))
    cuts = sorted({0, start, max(start, end), len(array)})
    return [
        _make_range(array[a:b], bool(forward[a:b].any()), bool(backward[a:b].any()))
        for a, b in itertools.pairwise(cuts)
    ]


def _make_range(array: np.ndarray, forward: bool, backward: bool) -> TickRange:
    fields = {name: array[..., index] for index, name in enumerate(StageTick._fields)}
    kinds, fields["kind"] = np.unique(fields["kind"], return_inverse=True)
    shaped = {name: field.reshape(array.shape[:2]) for name, field in fields.items()}
    row = StageTick(**{name: field.astype(np.int32) for name, field in shaped.items()})  # type: ignore[arg-type]
    return TickRange(row, tuple(map(int, kinds)), forward, backward)


Function = Callable[..., Any]


class Branch(NamedTuple):
    """The branch for one kind of work in a loop of ticks.

    Attributes:
        span: The ticks.
        kind: The kind of work, as an index into `slots.KINDS`.
        end: Position of the last chunk.
    """

    span: TickRange
    kind: int
    end: int

    def anywhere(self, function: Function) -> Function:
        """Names a function that runs for every chunk."""
        return self._with_counts(function, lambda positions: positions == positions)

    def first(self, function: Function) -> Function:
        """Names a function that only runs for the first chunk."""
        return self._with_counts(function, lambda positions: positions == 0)

    def last(self, function: Function) -> Function:
        """Names a function that only runs for the last chunk."""
        return self._with_counts(function, lambda positions: positions == self.end)

    def before_last(self, function: Function) -> Function:
        """Names a function that runs for every chunk except the last one."""
        return self._with_counts(function, lambda positions: positions != self.end)

    def _with_counts(
        self, function: Function, select: Callable[[Positions], Positions]
    ) -> Function:
        counts = self.span.count_ticks(self.kind, select)
        name = branch_scope(counts, self.span.ticks)

        def call(*args: Any) -> Any:
            with jax.named_scope(name):
                return function(*args)

        return call
