"""Says what each array of a model is, for all features that treat arrays differently.

Muon, LoRA, `products`, the precision, the low-rank codecs and masks all read this one
table. The built-in layers and PyTorch's name their dims, from which `name_role` takes
the role. For any other model, `runtime/core/models/roles/` reads it from a trace.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import jax

from diamond.dsl.vocabulary.queries.groups import is_head

# Logical name of the leading dim of parameters that are stacked across layers.
LAYERS = "layers"
# That of the dim which stacks the experts of a layer.
EXPERT_DIM = "expert"
# Along these dims, one tensor holds several matrices.
_STACKING_DIMS = ("qkv", "kv", "gate", EXPERT_DIM)
# A table is indexed along one of these, and a head has one among its outputs.
_TABLE_DIMS = ("vocab", "context", "entries")

type Kind = Literal[
    "matrix", "head", "table", "vector", "buffer", "state", "unused", "unknown"
]
type Combination = Literal[
    "mean", "equal", "increments", "sum", "max", "min", "gradient", "unknown"
]
type Dims = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ArrayRole:
    """What a model does with one of its arrays.

    Attributes:
        kind: A `matrix` is multiplied with activations, and so is a `head`, whose
            outputs are compared. The batch indexes a `table`, and meets a `vector`
            value by value. A `buffer` gets no gradient and is never written, whereas
            the model writes its `state`.
        inputs: The dims that a product sums over, or that index a table.
        outputs: The dims that its result keeps. Along all others, the array is a stack.
        combination: How the devices' values of state become one. `increments` adds up
            their changes, and `gradient` takes the largest of their gradients.
        source: `declared` by the names of dims, `guessed` from an annotation or the
            rank, or `found` in a trace or a group.
        is_exact: Whether it keeps its bits under `precision = bf16`.
        is_stacked: Whether a pipeline has stacked it along its first dim.
    """

    kind: Kind
    inputs: tuple[int, ...] = ()
    outputs: tuple[int, ...] = ()
    combination: Combination | None = None
    source: Literal["declared", "guessed", "found"] = "found"
    is_exact: bool = False
    is_stacked: bool = False

    @property
    def has_matrices(self) -> bool:
        """Whether the array is a matrix, a head or a table, or a stack of them."""
        return self.kind in ("matrix", "head", "table")

    def list_stack_dims(self, rank: int) -> Dims:
        """Returns the dims along which an array of this rank holds several layers."""
        return tuple(x for x in range(rank) if x not in (*self.inputs, *self.outputs))

    def _order_dims(self, rank: int) -> Dims:
        return *self.list_stack_dims(rank), *self.inputs, *self.outputs

    def fold_shape(self, shape: Sequence[int]) -> tuple[int, int, int]:
        """Returns the number of matrices in an array, their inputs and their outputs.

        Example:
            >>> ArrayRole("matrix", (0,), (2, 3)).fold_shape((8, 5, 2, 3))
            (5, 8, 6)
        """
        sides = self.list_stack_dims(len(shape)), self.inputs, self.outputs
        count, rows, columns = (math.prod(shape[x] for x in dims) for dims in sides)
        return count, rows, columns

    def fold(self, x: jax.Array) -> jax.Array:
        """Returns an array as a stack of matrices, in its `fold_shape`."""
        return x.transpose(self._order_dims(x.ndim)).reshape(self.fold_shape(x.shape))

    def unfold(self, matrices: jax.Array, shape: Sequence[int]) -> jax.Array:
        """Inverts `fold` for an array of the given shape."""
        order = self._order_dims(len(shape))
        ordered = matrices.reshape([shape[dim] for dim in order])
        return ordered.transpose([*map(order.index, range(len(shape)))])

    def find_sides(self, shape: Sequence[int]) -> tuple[int, int] | None:
        """Returns the rows and columns of each matrix, if they lie one after another.

        A vector is one row.

        Example:
            >>> ArrayRole("matrix", (2, 3), (1,)).find_sides((5, 8, 2, 3))
            (8, 6)
        """
        first, last = sorted((self.inputs, self.outputs))
        trailing = range(len(shape) - len(first) - len(last), len(shape))
        if not last or (*first, *last) != tuple(trailing):
            return None
        return math.prod(shape[x] for x in first), math.prod(shape[x] for x in last)

    def stack_first(self, source: int | None = None) -> ArrayRole:
        """Returns the role in a pipeline's stack, which is the dim `source` or new."""

        def move(dims: Dims) -> Dims:
            kept = (x for x in dims if x != source)
            return tuple(x + (source is None or x < source) for x in kept)

        inputs, outputs = move(self.inputs), move(self.outputs)
        return replace(self, inputs=inputs, outputs=outputs, is_stacked=True)


Roles = Mapping[str, ArrayRole]  # By the `/`-joined paths of the arrays.
RoleFinder = Callable[[str, int], ArrayRole]  # `(path, rank) -> role`


def name_role(path: str, dims: tuple[str, ...], rank: int) -> ArrayRole:
    """Returns the role that a parameter's names suggest.

    Args:
        path: Such as `blocks/0/attention/out/kernel`.
        dims: The names of its dims, inputs first. Without any, only its rank counts.
        rank: Its number of dims.

    Example:
        >>> role = name_role("qkv/kernel", ("embed", "qkv", "heads", "head_dim"), 4)
        >>> role.kind, role.inputs, role.outputs
        ('matrix', (0,), (2, 3))
    """
    if dims[:1] == (LAYERS,):  # A pipeline's stack of blocks.
        return name_role(path, dims[1:], rank - 1).stack_first()
    axes = tuple(x for x, name in enumerate(dims) if name not in _STACKING_DIMS)
    if not dims:
        if rank > 2:
            return ArrayRole("unknown", source="guessed")
        axes = tuple(range(rank))
    if len(axes) < 2 or (dims and path.rpartition("/")[2] == "bias"):
        return ArrayRole("vector", outputs=axes, source="guessed")
    names = [dims[axis] for axis in axes] if dims else []
    kind: Kind = "head" if is_head(path) else "matrix"
    if not set(names).isdisjoint(_TABLE_DIMS):
        kind = "table" if names[0] in _TABLE_DIMS else "head"
    if names[:2] == ["outputs", "inputs"]:  # PyTorch's layout
        # Only torchvision's head has this name outside of any other layer.
        kind = "head" if path.startswith("fc/") else kind
        return ArrayRole(kind, axes[1:], axes[:1], source="guessed")
    # Heads are outputs, with the dims within them, unless the inputs begin with them.
    heads = [i for i, name in enumerate(names) if name in ("heads", "kv_heads")]
    start = heads[0] if heads and heads[0] else -1
    return ArrayRole(kind, axes[:start], axes[start:], source="guessed")


def make_role_finder(
    roles: Roles, dims: Mapping[str, tuple[str, ...]] = {}
) -> RoleFinder:
    """Returns a function that looks a role up, or else takes it from `dims`."""
    return lambda path, rank: (
        roles.get(path) or name_role(path, dims.get(path, ()), rank)
    )


def guess_by_rank(path: str, rank: int) -> ArrayRole:
    """The `RoleFinder` for parameters of which nothing is known."""
    return name_role(path, (), rank)


def list_dims(dims: Any) -> dict[str, tuple[str, ...]]:
    """Flattens a model's tree of dim names, and keys them by the parameter's path."""
    leaves = jax.tree.leaves_with_path(dims, is_leaf=lambda x: isinstance(x, tuple))
    return {format_path(keys): names for keys, names in leaves}


def format_path(keys: tuple[Any, ...]) -> str:
    """Returns the name of a parameter, such as `head/kernel`, from its key path."""
    return jax.tree_util.keystr(keys, simple=True, separator="/")
