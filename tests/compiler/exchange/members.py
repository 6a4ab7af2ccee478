"""Running a part of an exchange over the members of one axis, without a program."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from diamond.compiler.exchange.wire import Wire, mesh_wire
from diamond.compiler.step.state import add_dims, drop_dims

AXIS = "host"


def over_members(function: Callable[..., Any], *stacked: Any) -> Any:
    """Runs (wire, this member's arguments) -> result on every member.

    Args:
        function: Takes a wire and trees of arrays, returns a tree of arrays.
        stacked: Trees whose arrays have the members as their first dim.

    Returns:
        The results, with the members as their first dim.
    """
    size = jax.tree.leaves(stacked)[0].shape[0]
    # In NumPy: JAX would compile a program for each thing that a test does with them.
    return jax.tree.map(np.asarray, _compiled(function, size)(*stacked))


def exchange_rounds(
    init: Callable[..., Any],
    exchange: Callable[..., Any],
    cycle: Sequence[int],
    rounds: Sequence[Any],
) -> tuple[list[Any], Any]:
    """Runs exchanges in a row, of which all with the same pattern are one program.

    Args:
        init: (wire, values) -> the state on one device.
        exchange: (pattern, wire, values, state) -> (what it makes, state).
        cycle: The patterns of successive exchanges, which repeat.
        rounds: The values of each exchange, with the members as their first dim.

    Returns:
        What each exchange makes, and the last state, with the members as first dim.
    """
    patterns = {pattern: functools.partial(exchange, pattern) for pattern in cycle}
    made, state = [], over_members(init, rounds[0])
    for number, values in enumerate(rounds):
        run = patterns[cycle[number % len(cycle)]]
        result, state = over_members(run, values, state)
        made.append(result)
    return made, state


@functools.lru_cache(maxsize=8)
def _compiled(function: Callable[..., Any], size: int) -> Callable[..., Any]:
    """Returns what runs a function on so many members, the same for the same ones."""
    mesh = Mesh(jax.devices()[:size], (AXIS,))
    wire: Wire = mesh_wire(AXIS, size)

    def body(*trees: Any) -> Any:
        mine = drop_dims(trees, 1)
        return add_dims(function(wire, *mine), 1)

    spec = PartitionSpec(AXIS)
    mapped = jax.shard_map(
        body, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False
    )
    return jax.jit(mapped)
