"""Groups the ticks (time steps) of a pipeline schedule into `lax.scan` loops.

A loop body has a conditional branch for each kind of pass. A branch may contain
collectives over other mesh axes, but compiled HLO does not reveal how often a branch
runs. Each branch is therefore traced in a named scope that encodes its execution count
per chunk, which planning and `Program.certify` parse to count the bytes sent. The scope
also names the part of the model that the branch computes, so that `idle_time.py` can be
told what each part costs.

Where XLA's partitioner shards the model, it may put a permute into any branch, and a
permute waits for the devices of all stages. The stages then run in *lockstep*: all take
a branch if any of them needs it, and the others discard its results.
"""

import functools
import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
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


class Branches(NamedTuple):
    """The conditionals of one kind of pass, in scopes that say how often they run.

    A chunk is a group of consecutive blocks, and its position is its index in the
    model. Each method returns the result of either `run` or `skip`. The scope also
    names the `part` of the model that `run` computes.

    Attributes:
        positions: `[ticks, stages]`, the position of the chunk that has a pass of this
            kind in the enclosing scan, or `UNUSED`.
        last_position: Position of the model's last chunk.
        own: This stage's entry of `positions` at the current tick.
        shared: The entries that decide which branch the device takes. They are those of
            all stages in lockstep, and otherwise `own`.
    """

    positions: NDArray[np.int32]
    last_position: int
    own: Any
    shared: Any

    def on_every_chunk(self, part: str, run: Function, skip: Function) -> Any:
        """Calls `run` if the stage has a pass of this kind."""
        return self._branch(part, lambda position: position != UNUSED, run, skip)

    def on_first_chunk(self, part: str, run: Function, skip: Function) -> Any:
        """Calls `run` for the model's first chunk only."""
        return self._branch(part, lambda position: position == 0, run, skip)

    def on_last_chunk(self, part: str, run: Function, skip: Function) -> Any:
        """Calls `run` for the model's last chunk only."""
        last = self.last_position
        return self._branch(part, lambda position: position == last, run, skip)

    def _branch(self, part: str, needs: Function, run: Function, skip: Function) -> Any:
        """Calls `run` for the chunks at whose positions `needs` is true."""
        num_ticks, num_stages = self.positions.shape
        is_needed, is_taken = needs(self.positions), needs(self.shared)
        runs = self.positions[is_needed]
        counts = np.bincount(runs, minlength=self.last_position + 1).tolist()
        if is_taken.ndim:
            counts = [int(is_needed.any(axis=1).sum())] * num_stages
            is_taken = is_taken.any()
            run = functools.partial(run_and_select, needs(self.own), run, skip)
        turns = name_branch_scope(counts, num_ticks, len(counts) // num_stages)
        labelled = jax.named_scope(f"{name_part_scope(part)}/{turns}")(run)
        return jax.lax.cond(is_taken, labelled, skip)


def run_and_select(is_own: Any, run: Function, skip: Function, *operands: Any) -> Any:
    """Like `jax.lax.cond`, but computes both functions whatever `is_own` is."""

    def select(own: Any, other: Any) -> Any:
        return own if own is other else jnp.where(is_own, own, other)

    # A discarded result may be NaN, which a cotangent of zero would not cancel.
    guarded = jax.tree.map(select, operands, jax.lax.stop_gradient(operands))
    return jax.tree.map(select, run(*guarded), skip(*operands))
