"""Row-sparse tables: a step reads, sends and updates only the rows of its batch.

The N devices along the axis see different examples. Device k *owns* the k-th of N
consecutive parts of every embedding table, and has a copy of all other parameters:

    1. the host lists the distinct rows that each device looks up, by owner
    2. each owner takes the rows that anyone wants, and sends them    all-to-all
    3. each device differentiates its loss with respect to these copies
    4. the gradients return to the owners, which add them up          all-to-all
    5. the optimizer updates those rows, and their part of its state

Every process reads the whole batch, so no row numbers are sent.

Cost: with a capacity of C rows of width D, a device sends 2 (N - 1) C D values for each
table, and all-reduces the other gradients. Nothing depends on the length of a table.

Special cases: SGD without momentum and Adagrad leave a row alone if its gradient is
zero, so they follow the dense table. Adam is *lazy*: the moments of a row decay only in
the steps that look it up, and the bias correction counts all steps.

References: M. Naumov et al., "Deep learning recommendation model for personalization
and recommendation systems", arXiv 1906.00091, 2019, which deals out whole tables.
"""

import dataclasses
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from diamond.compiler.parallelism.layers.group import DeviceGroup
from diamond.compiler.plan import MeshAxis, TableSpec
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.dsl.vocabulary import Rows

# Batch key of `int32[devices, ...]`: the `Routes` of all tables, side by side.
ROUTES = "diamond.routes"


class RowError(ValueError):
    """Examples look up a row that does not exist, or more than a message holds."""


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class RowSubset:
    """Takes the place of a table among the parameters, and allows only look-ups.

    Attributes:
        rows: Copies of some rows.
        ids: Their numbers in the table, ascending. Of equal ones, the first counts.
        path: The table's path among the parameters.
        num_rows: The length of the table.
        on_lookup: If set, answers in place of `rows`, given the path and the numbers.

    Example:
        >>> subset = RowSubset(jnp.array([[0.5], [1.5]]), jnp.array([3, 9]), "t", 10)
        >>> subset.look_up(jnp.array([9, 3, -1, 4])).tolist()
        [[1.5], [0.5], [1.5], [nan]]
    """

    rows: jax.Array
    ids: jax.Array
    path: str = dataclasses.field(metadata={"static": True})
    num_rows: int = dataclasses.field(metadata={"static": True})
    on_lookup: Callable[[str, jax.Array], jax.Array] | None = dataclasses.field(
        default=None, metadata={"static": True}
    )

    def look_up(self, ids: jax.Array) -> jax.Array:
        """Returns `table[ids]`, with NaN for a row that was not fetched."""
        ids = jnp.asarray(ids).astype(int)
        ids = jnp.where(ids < 0, ids + self.num_rows, ids)
        if self.on_lookup is not None:
            return self.on_lookup(self.path, ids)
        places = jnp.searchsorted(self.ids, ids)
        places = jnp.where(self.ids[places] == ids, places, len(self.ids))
        return jnp.take(self.rows, places, axis=0, fill_value=np.nan)

    def refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raises the `ValueError` for any other use of the table."""
        raise ValueError(
            f"the model or the loss reads the table `{self.path}` other than by "
            "calling its `nnx.Embed`, as `attend` or a penalty on all weights does, "
            "but `rows` fetches only the rows that are looked up: write "
            f'`rows(exclude = ["{self.path}"])` to keep it dense'
        )

    __getitem__ = __jax_array__ = __array__ = refuse


class Routes(NamedTuple):
    """Where the rows of one table go in a step, as a device knows it.

    Attributes:
        wanted: `[N * C]`, the rows that it looks up, with a part for each owner.
        places: `[N * C]`, for each row that it sends, the index in `owned`.
        owned: `[U]`, the rows of its shard that anyone wants, ascending. The rest is
            filled with distinct numbers that lie beyond the table.
    """

    wanted: Any
    places: Any
    owned: Any


def split_routes(packed: Any, tables: Sequence[TableSpec], size: int) -> list[Routes]:
    """Cuts the last dim of a batch's `ROUTES` into those of each table."""
    ends = np.cumsum([0, *_list_lengths(tables, size)]).tolist()
    parts = [packed[..., a:b] for a, b in pairwise(ends)]
    return [Routes(*parts[i : i + 3]) for i in range(0, len(parts), 3)]


def make_routes_shape(
    tables: Sequence[TableSpec], size: int, num_devices: int
) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns what tables add to the batch of so many devices of an axis of `size`."""
    shape = num_devices, sum(_list_lengths(tables, size))
    return {ROUTES: jax.ShapeDtypeStruct(shape, np.int32)} if tables else {}


def _list_lengths(tables: Sequence[TableSpec], size: int) -> list[int]:
    return [n for t in tables for n in (size * t.capacity, size * t.capacity, t.owned)]


def check_row_numbers(ids: NDArray[np.integer], path: str, num_rows: int) -> None:
    """Raises `RowError` for a missing row. Negative numbers have wrapped once."""
    if ids.size and (ids.min() < 0 or ids.max() >= num_rows):
        row = ids.max() if ids.max() >= num_rows else ids.min() - num_rows
        raise RowError(
            f"the batch looks up row {row:,} of `{path}`, which has {num_rows:,} "
            "rows: enlarge the table, or take the numbers modulo its length"
        )


def route_rows(ids: NDArray[np.integer], table: TableSpec) -> Routes:
    """Routes the look-ups `[devices, look-ups]` of a step, on the host.

    Raises:
        RowError: If a row does not exist, or the capacity is too small.

    Example:
        >>> table = TableSpec("t", leaf=0, rows=8, lookups=3, capacity=2, owned=3)
        >>> routes = route_rows(np.array([[6, 1, 6], [2, 5, 1]]), table)
        >>> routes.wanted.tolist(), routes.owned.tolist()
        ([[1, 3, 6, 7], [1, 2, 5, 7]], [[1, 2, 10], [1, 2, 10]])
    """
    size, num_rows, capacity = len(ids), table.rows, table.capacity
    shard = num_rows // size
    check_row_numbers(ids, table.path, num_rows)
    # One sort orders the requests by device, then by owner, then by row.
    dtype: Any = np.int32 if size * num_rows < 2**31 else np.int64  # To sort faster.
    requests = _sort_distinct(ids + np.arange(size, dtype=dtype)[:, None] * num_rows)
    pair, column = _deal(requests, shard, size * size)
    if (needed := int(column.max()) + 1) > capacity:
        raise RowError(
            f"a device looks up {needed:,} distinct rows of `{table.path}` at one "
            f"owner, but a message holds {capacity:,}: raise `capacity` of `rows` to "
            f"{-(-100 * needed // table.lookups)} % and a margin for other batches, or "
            "remove it"
        )
    device = pair // size
    owner, rows = pair - device * size, requests - device * num_rows
    # Filling with the last row of each owner keeps a device's list ascending.
    last_rows = np.arange(1, size + 1, dtype=np.int32) * shard - 1
    if size == 1:  # No look-up may find the filling, since `fetch` puts no NaN there.
        last_rows[0] = np.iinfo(np.int32).max
    wanted = np.tile(np.repeat(last_rows, capacity), size)
    wanted[pair * capacity + column] = rows

    distinct = rows if size == 1 else _sort_distinct(rows)
    keeper, place = _deal(distinct, shard, size)
    owned = np.tile(np.arange(table.owned, dtype=np.int32) + num_rows, (size, 1))
    owned.reshape(-1)[keeper * table.owned + place] = distinct - keeper * shard
    places = np.full_like(wanted, table.owned)
    if size > 1:  # A single device sends nothing.
        sent = (owner * size + device) * capacity + column
        places[sent] = place[np.searchsorted(distinct, rows)]
    return Routes(wanted.reshape(size, -1), places.reshape(size, -1), owned)


def _sort_distinct(values: NDArray[Any]) -> NDArray[Any]:
    """Like `np.unique`, which hashes first and takes several times as long."""
    values = np.sort(values, axis=None)
    distinct: NDArray[Any] = values[np.append(True, values[1:] != values[:-1])]
    return distinct


def _deal(values: NDArray[Any], span: int, count: int) -> tuple[Any, Any]:
    """Returns which of `count` spans each sorted value is in, and its rank there."""
    group = values // span
    starts = np.searchsorted(values, np.arange(count) * span)
    return group, np.arange(len(values)) - starts[group]


def find_rows_axis(axes: Sequence[MeshAxis]) -> MeshAxis | None:
    """Returns the axis of `rows`, which has an effect even if its size is 1."""
    return next((axis for axis in axes if isinstance(axis.strategy, Rows)), None)


@dataclasses.dataclass(frozen=True)
class RowGroup:
    """The devices that share the tables. Methods must run inside `shard_map`."""

    group: DeviceGroup
    tables: tuple[TableSpec, ...]

    def fetch(self, params: Any, routes: Sequence[Routes]) -> Any:
        """Replaces each table's owned rows with the rows that this device wants."""
        leaves, treedef = jax.tree.flatten(params)
        for table, route in zip(self.tables, routes, strict=True):
            if self.group.size > 1:  # A single device wants just what it owns.
                rows = jnp.take(leaves[table.leaf], route.places, 0, fill_value=np.nan)
                leaves[table.leaf] = self.group.all_to_all(rows, 0, 0)
        return jax.tree.unflatten(treedef, leaves)

    def label(self, params: Any, routes: Sequence[Routes]) -> Any:
        """Gives the fetched rows their numbers, so that a model can look them up."""
        leaves, treedef = jax.tree.flatten(params)
        for table, route in zip(self.tables, routes, strict=True):
            rows = leaves[table.leaf]
            leaves[table.leaf] = RowSubset(rows, route.wanted, table.path, table.rows)
        return jax.tree.unflatten(treedef, leaves)

    def reduce(self, gradients: Any, routes: Sequence[Routes]) -> Any:
        """Sums the gradients of the fetched rows at their owners, and all others."""
        if self.group.size == 1:
            return gradients
        leaves, treedef = jax.tree.flatten(gradients)
        for table, route in zip(self.tables, routes, strict=True):
            rows = self.group.all_to_all(leaves[table.leaf], 0, 0)
            leaves[table.leaf] = jax.ops.segment_sum(rows, route.places, table.owned)
        positions = {table.leaf for table in self.tables}
        are_tables = [leaf in positions for leaf in range(len(leaves))]
        return self.group.sum_unsharded(jax.tree.unflatten(treedef, leaves), are_tables)


def make_row_group(
    axes: Sequence[MeshAxis], tables: Sequence[TableSpec]
) -> RowGroup | None:
    """Returns the group of the axis of `rows`, or None if there is none."""
    if (axis := find_rows_axis(axes)) is None:
        return None
    scope = SCOPE + name_strategy_scope(axis)
    return RowGroup(DeviceGroup(axis.name, axis.size, scope), tuple(tables))
