"""The `peers` that the `exchange` of a plugin's rule gets, and the calls that it makes.

A rule may call `mean`, `gather` and `decoded` any number of times, but it is traced, so
it makes the same calls in every round. One trace therefore lists them in advance, and
groups them into *messages*: the trees that a round sends, each with a codec state of
its own. All calls for one message use the same state, and so the same random numbers.
"""

import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import jax

from diamond.compiler.exchange.contract import Leaves, PeerMethod, RuleMessage, Tree
from diamond.compiler.plan import TensorSpec


@dataclass(frozen=True)
class Peers:
    """The replicas along a rule's axis, as one of them sees them.

    Attributes:
        index: This replica's position, a scalar of JAX's default integer type.
        count: The number of replicas.
        round: The number of earlier rounds, likewise.
        client: With `clients`, the one that this replica trains for. Otherwise `index`.
        share: The weight of this round's mean in one over all clients, or 1.
    """

    index: jax.Array
    count: int
    round: jax.Array
    client: jax.Array
    share: jax.Array
    _call: Callable[[PeerMethod, Tree], Tree]

    def mean(self, tree: Tree) -> Tree:
        """Sends a tree, and returns the mean of the decoded messages."""
        return self._call("mean", tree)

    def gather(self, tree: Tree) -> Tree:
        """Sends a tree, and returns the decoded messages along a new first dim."""
        return self._call("gather", tree)

    def decoded(self, tree: Tree) -> Tree:
        """Returns what the others get when this replica sends a tree."""
        return self._call("decoded", tree)


class PeerCall(NamedTuple):
    """One call of a method of `Peers`.

    Attributes:
        method: The method's name.
        given: The leaves as the rule passed them, which identify the message.
        arrays: The same leaves as arrays.
        tensors: Their names and shapes.
    """

    method: PeerMethod
    given: Leaves
    arrays: Leaves
    tensors: tuple[TensorSpec, ...]

    def has_leaves_of(self, other: PeerCall) -> bool:
        """Returns whether both calls got the very same arrays."""
        is_same = map(operator.is_, self.given, other.given)
        return len(self.given) == len(other.given) and all(is_same)


def group_calls(calls: Sequence[PeerCall]) -> tuple[list[RuleMessage], list[int]]:
    """Returns a round's messages, and for each call the index of its message.

    Calls that get the same arrays have one message. A rule may also compute a tree anew
    for `decoded`, which then belongs to the only message with its names and shapes. If
    there is no such message, it gets one that is never sent.
    """
    firsts: list[PeerCall] = []
    for call in calls:
        if call.method != "decoded" and not any(map(call.has_leaves_of, firsts)):
            firsts.append(call)
    sent, indices = firsts.copy(), []
    for call in calls:
        same = [i for i, first in enumerate(sent) if call.has_leaves_of(first)]
        alike = [i for i, first in enumerate(sent) if call.tensors == first.tensors]
        if same or len(alike) == 1:
            indices.append((same or alike)[0])
        else:
            indices.append(len(firsts))
            firsts.append(call)
    methods: list[set[PeerMethod]] = [set() for _ in firsts]
    for call, index in zip(calls, indices, strict=True):
        methods[index].add(call.method)
    pairs = zip(firsts, methods, strict=True)
    return [RuleMessage(x.tensors, frozenset(used)) for x, used in pairs], indices
