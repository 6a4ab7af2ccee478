"""The tree of a step that the listing prints: collectives, and what surrounds them."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal

from diamond.compiler.plan import Pairs

# `recomputed` is a forward pass that the backward pass runs again.
Direction = Literal["forward", "recomputed", "backward"]


@dataclass(frozen=True, slots=True)
class Collective:
    """A collective of one device, or several alike that follow each other.

    Attributes:
        function: Its name in `jax.lax`.
        axes: The mesh axes that it spans.
        scope: The exchange or strategy that the plan books it to, e.g. `host.zero`.
        phase: The layer or the phase of the step that it belongs to, or "".
        operand: What the listing calls its operand, e.g. `grads`.
        result: The same for its result.
        dtype: The type of its operand, as JAX abbreviates it.
        shape: That of the operand. Several operands have their total size as one dim.
        num_bytes: The size of all operands.
        num_arrays: The number of operands.
        pairs: Who sends to whom in a permute. If that changes from round to round,
            there is an entry for each turn of the exchange's cycle.
        hop: Within an exchange or the optimizer, the longest chain of collectives that
            it waits for. The hops of a ring differ only here, so equality ignores it.
    """

    function: str
    axes: tuple[str, ...]
    scope: str
    phase: str
    operand: str
    result: str
    dtype: str
    shape: tuple[int, ...]
    num_bytes: int
    num_arrays: int = 1
    pairs: tuple[Pairs, ...] = ()
    hop: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class Layers:
    """A pass through some layers of the model, between two collectives."""

    names: tuple[str, ...]
    direction: Direction


@dataclass(frozen=True, slots=True)
class Phase:
    """Local work outside the model, such as the `optimizer` or a rule's `view`.

    Only the phases of a pipeline's codec name an `operand`.
    """

    name: str
    operand: str = ""


@dataclass(frozen=True, slots=True)
class Statement:
    """A line that is already worded. Either part may be empty."""

    code: str
    comment: str = ""


@dataclass(frozen=True, slots=True)
class Loop:
    """A body that runs `length` times, once for each block or whatever `name` is."""

    name: str
    length: int
    body: Body


@dataclass(frozen=True, slots=True)
class Branch:
    """A `part` of a pipeline's tick, with the number of ticks that run it by stage."""

    part: str
    counts: tuple[int, ...]
    body: Body


@dataclass(frozen=True, slots=True)
class Round:
    """Consecutive nodes of the exchange between replicas that has this name."""

    exchange: str
    body: Body


@dataclass(frozen=True, slots=True)
class Conditional:
    """A body that only some steps run, by a condition in Python."""

    condition: str
    body: Body


Nested = Loop | Branch | Round | Conditional
type Node = Collective | Layers | Phase | Statement | Nested
type Body = tuple[Node, ...]


def iter_nodes(body: Body) -> Iterator[Node]:
    """Yields each node, followed by those within it."""
    for node in body:
        yield node
        if isinstance(node, Nested):
            yield from iter_nodes(node.body)


def has_collectives(body: Body) -> bool:
    """Whether anything in `body` communicates."""
    return any(isinstance(node, Collective) for node in iter_nodes(body))
