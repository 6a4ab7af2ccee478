"""The wire: the collectives over one mesh axis, and a recorder for their messages.

Algorithms communicate only through a `Wire`. On a mesh its functions are JAX's
collectives. The wire of a `MessageRecorder` sends nothing and records each call as a
message of the plan, so the plan lists the messages of the same code that is compiled.
"""

import zlib
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.plan import CollectiveKind, Message, Pairs
from diamond.compiler.random_bits import Stream, fold_in, seed_from

OuterAxes = tuple[tuple[str, int], ...]

_NAMES = {
    "float64": "f64",
    "float32": "f32",
    "int32": "s32",
    "uint32": "u32",
    "uint16": "u16",
    "int16": "s16",
    "uint8": "u8",
    "int8": "s8",
}


def hlo_dtype(dtype: Any) -> str:
    """Returns the HLO name of an element type.

    Example:
        >>> hlo_dtype(jnp.dtype("float32"))
        'f32'
    """
    return _NAMES[str(dtype)]


class Wire(NamedTuple):
    """The collectives over one mesh axis, inside `shard_map`.

    Attributes:
        axis: Name of the axis.
        size: Members along it.
        rank: () -> `int32[]`, this member's index along the axis.
        sum: Tree -> its sum over the members, leaf by leaf.
        max: Array -> its maximum over the members.
        all_gather: `[...]` -> `[size, ...]`, everyone's.
        all_to_all: `[size, ...]` -> `[size, ...]`: entry j goes to member j, and entry
            i of the result came from member i.
        permute: (array, pairs of sender and receiver) -> what was received, or zeros.
        outer_rank: () -> `int32[]`, this member's index along all outer axes, flattened
            to one; None where there are none.
        seed: The run's.
        weights: The weight of each member in a mean, with the sum 1; empty where all
            count the same.
    """

    axis: str
    size: int
    rank: Callable[[], jax.Array]
    sum: Callable[[Any], Any]
    max: Callable[[jax.Array], jax.Array]
    all_gather: Callable[[jax.Array], jax.Array]
    all_to_all: Callable[[jax.Array], jax.Array]
    permute: Callable[[jax.Array, Pairs], jax.Array]
    outer_rank: Callable[[], jax.Array] | None = None
    seed: int = 0
    weights: tuple[float, ...] = ()

    def weigh(self, values: Any) -> Any:
        """Scales this member's values, so that their mean is the weighted mean.

        With weights w_i of N members, these are the values times N w_i.
        """
        if not self.weights:
            return values
        factors = self.size * np.asarray(self.weights)
        return jax.tree.map(
            lambda leaf: leaf * jnp.asarray(factors, leaf.dtype)[self.rank()], values
        )

    def seed_for(self, use: Stream, *, seed: int | None = None) -> int | jax.Array:
        """Returns the seed of the random numbers for one use over this axis.

        It differs along outer axes, so that rounding errors there are independent and
        average out. Along inner axes it is the same, since copies may have to stay
        equal there.

        Args:
            use: What the numbers are for.
            seed: A seed to use instead of the run's.

        Example:
            >>> wire = mesh_wire("host", 2, seed=3)
            >>> wire.seed_for(Stream.AGES) == wire.seed_for(Stream.AGES, seed=4)
            False
        """
        words = use, self._axis_hash, self.seed if seed is None else seed
        if self.outer_rank is None:
            return seed_from(*words, 0)
        return fold_in(seed_from(*words), self.outer_rank())

    def shared_seed_for(self, use: Stream) -> int:
        """Returns the seed of random numbers that all members of the mesh share."""
        return seed_from(use, self._axis_hash, self.seed, 0)

    @property
    def _axis_hash(self) -> int:
        return zlib.crc32(self.axis.encode())


WireFactory = Callable[[str, int, OuterAxes], Wire]


def mesh_wire(axis: str, size: int, outer: OuterAxes = (), *, seed: int = 0) -> Wire:
    """Returns the wire over a mesh axis, which must be manual where it is used.

    Args:
        axis: Its name.
        size: Members along it.
        outer: Names and sizes of the axes further out, the outermost first; they are
            manual too.
        seed: The run's.
    """

    def find_outer_rank() -> jax.Array:
        rank = jnp.int32(0)
        for name, num in outer:
            rank = rank * num + jax.lax.axis_index(name)
        return jnp.asarray(rank)

    return Wire(
        axis=axis,
        size=size,
        rank=lambda: jax.lax.axis_index(axis),
        sum=lambda tree: jax.lax.psum(tree, axis),
        max=lambda array: jax.lax.pmax(array, axis),
        all_gather=lambda array: jax.lax.all_gather(array, axis),
        all_to_all=lambda array: jax.lax.all_to_all(array, axis, 0, 0),
        permute=lambda array, pairs: jax.lax.ppermute(array, axis, pairs),
        outer_rank=find_outer_rank if outer else None,
        seed=seed,
    )


class MessageRecorder:
    """Records messages: its wires send nothing.

    Attributes:
        messages: The messages so far, as one device sees them.

    Example:
        >>> tape = MessageRecorder()
        >>> tape.wire("host", 4).all_gather(jnp.zeros(3)).shape
        (4, 3)
        >>> tape.messages[0].kind, tape.messages[0].elements
        ('all-gather', 3)
    """

    def __init__(self) -> None:
        self.messages: list[Message] = []

    def wire(self, axis: str, size: int, outer: OuterAxes = ()) -> Wire:
        """Returns a wire that records its messages; with one member there are none."""

        def record(
            kind: CollectiveKind, array: jax.Array, pairs: Pairs = ()
        ) -> jax.Array:
            if size > 1:
                dtype = hlo_dtype(array.dtype)
                message = Message(kind, dtype, int(array.size), pairs=pairs, axis=axis)
                self.messages.append(message)
            return array

        def record_sum(tree: Any) -> Any:
            """Records one message per element type: XLA merges all-reduces."""
            sizes: Counter[str] = Counter()
            for leaf in jax.tree.leaves(tree):
                sizes[hlo_dtype(leaf.dtype)] += int(leaf.size)
            if size > 1:
                self.messages += [
                    Message("all-reduce", dtype, num, axis=axis)
                    for dtype, num in sizes.items()
                ]
            return tree

        def record_gather(array: jax.Array) -> jax.Array:
            record("all-gather", array)
            return jnp.broadcast_to(array, (size, *array.shape))

        return Wire(
            axis=axis,
            size=size,
            rank=lambda: jnp.int32(0),
            sum=record_sum,
            max=lambda array: record("all-reduce", array),
            all_gather=record_gather,
            all_to_all=lambda array: record("all-to-all", array),
            permute=lambda array, pairs: record(
                "collective-permute", array, tuple(sorted(pairs))
            ),
            outer_rank=(lambda: jnp.int32(0)) if outer else None,
        )
