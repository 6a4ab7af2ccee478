"""Groups the ticks (time steps) of a pipeline schedule into `lax.scan` loops.

A loop body switches between branches for idle, forward and backward work. A branch may
contain collectives over other mesh axes, but compiled HLO does not reveal how often a
branch runs. Each branch is therefore traced in a named scope that encodes its execution
count per stage, which planning and `Program.certify` parse to count the bytes sent.
"""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.parallelism.stages.slots import UNUSED, SlottedTable, StageTick
from diamond.compiler.plan.scopes import name_branch_scope

Function = Callable[..., Any]


class TickRange(NamedTuple):
    """Consecutive ticks that run as one scan.

    Attributes:
        rows: The scan's inputs, with an `int32[ticks, stages]` array in every field.
            `rows.kind_index` indexes `kinds`, to select a `lax.switch` branch.
        kinds: The kinds of work that occur in this range, as indices into
            `slots.KINDS`.
        sends_forward: Whether each tick sends activations to the next stage.
        sends_backward: Whether each tick sends gradients to the previous stage.
    """

    rows: StageTick
    kinds: tuple[int, ...]
    sends_forward: bool
    sends_backward: bool


def split_ticks(table: SlottedTable) -> list[TickRange]:
    """Splits a schedule into warmup, steady state and cooldown, omitting empty ranges.

    Warmup lasts until the first gradient is sent, and cooldown starts after the last
    activation is sent. Both communicate in one direction only, halving their traffic.
    """
    # Transpose to one `[ticks, stages]` array per field.
    fields: Any = StageTick(*np.moveaxis(np.array(table.rows, np.int32), -1, 0))
    has_activation = (fields.recv_input_slot != UNUSED).any(axis=1)
    has_gradient = (fields.recv_gradient_slot != UNUSED).any(axis=1)
    warmup_end = int(np.argmax(has_gradient))
    cooldown_start = len(table.rows) - int(np.argmax(has_activation[::-1]))
    # GPipe has no steady state: its activations end before its gradients start.
    bounds = sorted({0, warmup_end, max(warmup_end, cooldown_start), len(table.rows)})

    ranges = []
    for start, stop in itertools.pairwise(bounds):
        rows = StageTick._make(field[start:stop] for field in fields)
        # Renumber the kinds, so that only the branches in use are compiled.
        kinds = np.unique(rows.kind_index)
        branch_indices: Any = np.searchsorted(kinds, rows.kind_index).astype(np.int32)
        tick_range = TickRange(
            rows=rows._replace(kind_index=branch_indices),
            kinds=tuple(kinds.tolist()),
            sends_forward=bool(has_activation[start:stop].any()),
            sends_backward=bool(has_gradient[start:stop].any()),
        )
        ranges.append(tick_range)
    return ranges


class BranchScopes(NamedTuple):
    """Wraps the functions of one branch in scopes that record how often they run.

    A chunk is a group of consecutive blocks, and its position is its index in the
    model. The wrappers only add a label. The caller must apply the matching condition.

    Attributes:
        rows: `TickRange.rows` of the enclosing scan.
        branch_index: Value of `rows.kind_index` that selects this branch.
        last_position: Position of the model's last chunk.
    """

    rows: StageTick
    branch_index: int
    last_position: int

    def on_every_chunk(self, fn: Function) -> Function:
        """Labels a function that runs whenever the branch is taken."""
        return self._label(fn, True)

    def on_first_chunk(self, fn: Function) -> Function:
        """Labels a function that runs for the model's first chunk only."""
        return self._label(fn, self.rows.position == 0)

    def on_last_chunk(self, fn: Function) -> Function:
        """Labels a function that runs for the model's last chunk only."""
        return self._label(fn, self.rows.position == self.last_position)

    def before_last_chunk(self, fn: Function) -> Function:
        """Labels a function that runs for every chunk except the last."""
        return self._label(fn, self.rows.position != self.last_position)

    def _label(self, fn: Function, mask: NDArray[np.bool_] | bool) -> Function:
        """Labels a function that runs at the `[ticks, stages]` entries in `mask`."""
        is_taken = np.equal(self.rows.kind_index, self.branch_index) & mask
        runs_per_stage = is_taken.sum(axis=0).tolist()
        return jax.named_scope(name_branch_scope(runs_per_stage, len(is_taken)))(fn)
