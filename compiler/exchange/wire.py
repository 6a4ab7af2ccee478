"""The collectives over one mesh axis, behind a replaceable interface.

Exchange algorithms communicate only through a `Wire`, which connects the *members*
(positions) of one mesh axis. `mesh_wire` implements it with `jax.lax` collectives.
`MessageRecorder` provides a fake that only logs each call. The planner traces an
algorithm against the fake, so the predicted traffic comes from the same code that is
later compiled.
"""

import zlib
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree
from jax.typing import DTypeLike

from diamond.compiler.backend.compat import is_traced_for_cpu
from diamond.compiler.backend.random_bits import Stream, fold_in, make_seed
from diamond.compiler.plan import CollectiveKind, Message, Pairs

# (name, size) of each mesh axis that encloses a given axis, outermost first.
OuterAxes = tuple[tuple[str, int], ...]

_HLO_DTYPES = {
    "float64": "f64",
    "float32": "f32",
    "int32": "s32",
    "uint32": "u32",
    "uint16": "u16",
    "int16": "s16",
    "uint8": "u8",
    "int8": "s8",
}


def to_hlo_dtype(dtype: DTypeLike) -> str:
    """Returns the HLO name of an element type.

    Example:
        >>> to_hlo_dtype(jnp.dtype("float32"))
        'f32'
    """
    return _HLO_DTYPES[str(dtype)]


class Wire(NamedTuple):
    """Collectives over one mesh axis, for use inside `shard_map`.

    Attributes:
        axis: Name of the mesh axis.
        size: Number of members along the axis.
        rank: Returns this member's index along the axis, `int32[]`.
        sum: Sums a pytree over the members, like `psum`.
        max: Takes the elementwise maximum over the members, like `pmax`.
        all_gather: Stacks every member's array along a new leading dim.
        all_to_all: Sends row j of a `[size, ...]` array to member j. Row i of the
            result comes from member i.
        permute: Sends an array along `(sender, receiver)` pairs, like `ppermute`.
            Members without a sender receive zeros.
        outer_rank: Returns the row-major index over all enclosing axes, `int32[]`. None
            for the outermost axis.
        seed: Random seed of the training run.
        weights: Per-member weights that sum to 1, or empty for an unweighted mean. If
            they are those of a round's clients, each is a traced scalar.
        client: If the members train for clients, returns this one's number, `int32[]`.
        share: The weight of the members' mean in that of all clients.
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
    weights: tuple[Any, ...] = ()
    client: Callable[[], jax.Array] | None = None
    share: Any = 1.0

    def weigh(self, values: Any) -> Any:
        """Scales a pytree by `size * weight`, so a plain mean becomes weighted."""
        if not self.weights:
            return values
        factors = [self.size * weight for weight in self.weights]
        return jax.tree.map(
            lambda leaf: leaf * jnp.asarray(factors, leaf.dtype)[self.rank()], values
        )

    def derive_seed(self, stream: Stream) -> int | jax.Array:
        """Derives the seed of a random stream, shared by the members of this axis.

        The seed differs along outer axes, so rounding errors there are independent and
        average out. It is constant along inner axes, whose replicas may have to stay
        identical.

        Args:
            stream: Purpose of the random numbers.

        Example:
            >>> wire = mesh_wire("host", 2, seed=3)
            >>> wire.derive_seed(Stream.BASES) == wire.derive_seed(Stream.INDICES)
            False
        """
        if self.outer_rank is None:
            return self.derive_shared_seed(stream)
        return fold_in(make_seed(stream, self._axis_hash, self.seed), self.outer_rank())

    def derive_shared_seed(self, stream: Stream) -> int:
        """Derives a static seed that is the same on every device of the mesh."""
        return make_seed(stream, self._axis_hash, self.seed, 0)

    @property
    def _axis_hash(self) -> int:
        # The built-in `hash` of a string differs between processes.
        return zlib.crc32(self.axis.encode())


WireFactory = Callable[[str, int, OuterAxes], Wire]


def mesh_wire(
    axis: str, size: int, outer_axes: OuterAxes = (), *, seed: int = 0
) -> Wire:
    """Returns a wire backed by `jax.lax` collectives.

    Use the wire in a `shard_map` that is manual over `axis` and `outer_axes`.

    Args:
        axis: Name of the mesh axis.
        size: Number of members along the axis.
        outer_axes: Names and sizes of the enclosing axes, outermost first.
        seed: Random seed of the training run.
    """

    def find_outer_rank() -> jax.Array:
        rank = jnp.int32(0)
        for name, outer_size in outer_axes:
            rank = rank * outer_size + jax.lax.axis_index(name)
        return jnp.asarray(rank)

    return Wire(
        axis=axis,
        size=size,
        rank=lambda: jax.lax.axis_index(axis),
        sum=lambda tree: _sum_tree(tree, axis),
        max=lambda array: jax.lax.pmax(array, axis),
        all_gather=lambda array: jax.lax.all_gather(array, axis),
        all_to_all=lambda array: jax.lax.all_to_all(array, axis, 0, 0),
        permute=lambda array, pairs: jax.lax.ppermute(array, axis, pairs),
        outer_rank=find_outer_rank if outer_axes else None,
        seed=seed,
    )


def uses_gloo() -> bool:
    """Returns whether collectives run between the CPUs of several processes."""
    return jax.process_count() > 1 and is_traced_for_cpu()


def _sum_tree(tree: Any, axis: str) -> Any:
    """Like `psum`, but between CPUs of several processes in one vector per dtype.

    XLA fuses the all-reduces of a tree, yet gloo runs one for each leaf, and each waits
    for its own round trips. Elsewhere, packing the leaves would only copy them.
    """
    if not uses_gloo():
        return jax.lax.psum(tree, axis)
    leaves, treedef = jax.tree.flatten(tree)
    for dtype in dict.fromkeys(leaf.dtype for leaf in leaves):
        group = {i: leaf for i, leaf in enumerate(leaves) if leaf.dtype == dtype}
        vector, unravel = ravel_pytree(group)
        for index, total in unravel(jax.lax.psum(vector, axis)).items():
            leaves[index] = total
    return jax.tree.unflatten(treedef, leaves)


class MessageRecorder:
    """Logs the collectives that an algorithm would issue, without a mesh.

    The recorder's wires act as rank 0 and return placeholders of the correct shape.

    Attributes:
        messages: Collectives issued so far by one device, in call order.

    Example:
        >>> recorder = MessageRecorder()
        >>> recorder.wire("host", 4).all_gather(jnp.zeros(3)).shape
        (4, 3)
        >>> recorder.messages[0].kind, recorder.messages[0].elements
        ('all-gather', 3)
    """

    def __init__(self) -> None:
        self.messages: list[Message] = []

    def wire(self, axis: str, size: int, outer_axes: OuterAxes = ()) -> Wire:
        """Returns a recording wire. An axis of size 1 produces no messages."""

        def record[ArrayT: (jax.Array, jax.ShapeDtypeStruct)](
            kind: CollectiveKind, array: ArrayT, pairs: Pairs = ()
        ) -> ArrayT:
            if size > 1:
                dtype = to_hlo_dtype(array.dtype)
                message = Message(kind, dtype, int(array.size), pairs=pairs, axis=axis)
                self.messages.append(message)
            return array

        def record_sum(tree: Any) -> Any:
            """Records one message per dtype, because XLA fuses such all-reduces."""
            sizes_by_dtype: Counter[np.dtype[Any]] = Counter()
            for leaf in jax.tree.leaves(tree):
                sizes_by_dtype[leaf.dtype] += leaf.size
            for dtype, num_elements in sizes_by_dtype.items():
                record("all-reduce", jax.ShapeDtypeStruct((num_elements,), dtype))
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
            outer_rank=(lambda: jnp.int32(0)) if outer_axes else None,
        )
