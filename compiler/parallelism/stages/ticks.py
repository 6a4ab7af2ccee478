"""Groups the ticks (time steps) of a pipeline schedule into `lax.scan` loops.

A loop body has a conditional branch for each kind of pass. A branch may contain
collectives over other mesh axes, but compiled HLO does not reveal how often a branch
runs. Each branch is therefore traced in a named scope that encodes its execution count
per chunk, which planning and `Program.certify` parse to count the bytes sent. The scope
also names the part of the model that the branch computes, so that `idle_time.py` can be
told what each part costs.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.parallelism.stages.slots import UNUSED, Instruction, SlottedTable
from diamond.compiler.parallelism.stages.table import Kind
from diamond.compiler.plan.scopes import name_branch_scope, name_part_scope

Function = Callable[..., Any]
# The instructions for each kind of pass that occurs in some consecutive ticks.
Instructions = dict[Kind, Instruction]
# The parts outside the blocks. The blocks' own parts are named by their kind of pass.
EMBED, EMBED_BACKWARD, HEAD = "embed", "embed_backward", "head"


def split_ticks(table: SlottedTable) -> list[Instructions]:
    """Splits a schedule into warmup, steady state and cooldown, omitting empty ranges.

    Warmup has no backward pass, and cooldown has no forward pass. Each range runs as
    one scan, which compiles only the passes in use and sends only their results.
    """
    is_used = {
        kind: (rows.position != UNUSED).any(axis=1)
        for kind, rows in table.instructions.items()
    }
    ranges = []
    # The first W starts no new range, because that would compile B once more.
    directions = enumerate(zip(is_used["F"], is_used["B"], strict=True))
    for _, entries in itertools.groupby(directions, key=lambda entry: entry[1]):
        ticks = [tick for tick, _ in entries]
        instructions = {
            kind: Instruction._make(field[ticks] for field in rows)
            for kind, rows in table.instructions.items()
            if is_used[kind][ticks].any()
        }
        ranges.append(instructions)
    return ranges


class BranchScopes(NamedTuple):
    """Wraps the functions of one kind of pass in scopes that say how often they run.

    A chunk is a group of consecutive blocks, and its position is its index in the
    model. The wrappers only add a label, which also names the `part` of the model that
    the function computes. The caller must apply the matching condition.

    Attributes:
        positions: `[ticks, stages]`, the position of the chunk that has a pass of this
            kind in the enclosing scan, or `UNUSED`.
        last_position: Position of the model's last chunk.
    """

    positions: NDArray[np.int32]
    last_position: int

    def on_every_chunk(self, part: str, fn: Function) -> Function:
        """Labels a function that runs in every pass of this kind."""
        return self._label(part, fn, range(self.last_position + 1))

    def on_first_chunk(self, part: str, fn: Function) -> Function:
        """Labels a function that runs for the model's first chunk only."""
        return self._label(part, fn, [0])

    def on_last_chunk(self, part: str, fn: Function) -> Function:
        """Labels a function that runs for the model's last chunk only."""
        return self._label(part, fn, [self.last_position])

    def _label(self, part: str, fn: Function, taken: Sequence[int]) -> Function:
        """Labels a function that runs for the chunks at the positions in `taken`."""
        num_ticks, num_stages = self.positions.shape
        runs = self.positions[np.isin(self.positions, taken)]
        counts = np.bincount(runs, minlength=self.last_position + 1).tolist()
        turns = name_branch_scope(counts, num_ticks, len(counts) // num_stages)
        return jax.named_scope(f"{name_part_scope(part)}/{turns}")(fn)
