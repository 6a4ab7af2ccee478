"""Tells where a checkpoint has each block of a model, and how to rearrange the blocks.

A model's *blocks* are its repeated layers. A state holds them in one of two layouts:

    separate    params/blocks/3/mlp/up/kernel    [*replicas, *shape]
    stacked     params/blocks/mlp/up/kernel      [*replicas, rows, *shape]

A pipeline on the mesh engine stacks its blocks, in an order that depends on its stages.
Every other state has them separate. So has the checkpoint of a pipeline whose metadata
says `"blocks": "separate"`. The optimizer's state, the variables and the average of the
parameters follow the layout of the parameters. A model that has its blocks elsewhere
than under `blocks`, as PyTorch's do, has that path in the metadata's `blocks_path`. If
its blocks are no list, `blocks_map` has the place of each of their parameters, and the
separate layout is the model's own, even if that stacks them for a `scan`.

This module works with names and shapes alone. `regions.py` reads the values.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from diamond.compiler.parallelism.stages.block_paths import (
    BlockMap,
    BlockParameter,
    find_layer_dims,
    split_block_name,
    unstack_name,
)
from diamond.compiler.parallelism.stages.stacked_blocks import (
    BLOCKS,
    BlockOrder,
    order_saved_blocks,
)
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.step.spikes import SPIKES_KEY
from diamond.compiler.step.state import PERIOD_KEY
from diamond.dsl.vocabulary import Pipeline, Scheme
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.runtime.core.checkpoints.identity import Meta, read_saved_scheme
from diamond.runtime.core.checkpoints.layout import BLOCKS_KEY as BLOCKS_KEY
from diamond.runtime.core.checkpoints.layout import SEPARATE as SEPARATE
from diamond.runtime.core.checkpoints.layout import find_pipeline
from diamond.runtime.core.checkpoints.manifest import LeafRecord, Manifest
from diamond.runtime.core.checkpoints.reshard import get_state_prefix
from diamond.runtime.failures import SetupError

PATH_KEY = "blocks_path"
MAP_KEY = "blocks_map"
LAYER_DIMS_KEY = "layer_dims"  # It has `Task.layer_dims`, by which shards were cut.
# These states are under `rules/`, but have no array for each parameter.
_PREFIXES_WITHOUT_PARAMETERS = (f"rules/{SPIKES_KEY}", f"rules/{PERIOD_KEY}")


@dataclass(frozen=True, slots=True)
class Stacking:
    """The way in which a pipeline stacks the blocks of a state.

    Attributes:
        scheme: A scheme with a pipeline of several stages.
        dim: The dim of the rows, which follows the dims of the replicas.
        path: Where the model has its blocks.
    """

    scheme: Scheme
    dim: int
    path: str = BLOCKS

    def list_blocks(self, num_rows: int) -> BlockOrder:
        """Returns the model's block in each row of a stack of `num_rows` rows."""
        return order_saved_blocks(self.scheme, num_rows)

    def find_order(self, records: Iterable[LeafRecord]) -> BlockOrder:
        """Like `list_blocks`, for the stacks of the state that `records` describe."""
        shapes = (x.shape for x in records if _is_block_parameter(x.name, self.path))
        rows = (shape[self.dim] for shape in shapes if len(shape) > self.dim)
        return self.list_blocks(next(rows, 0))


def find_stacking(
    scheme: Scheme, engine: str = "mesh", path: str = BLOCKS
) -> Stacking | None:
    """Returns how an engine stacks the blocks under `scheme`, if it does."""
    if not any(iter_active_strategies(scheme, Pipeline)):
        return None
    # Only the mesh engine has a dim for each axis along which replicas may differ.
    axes = make_mesh_axes(scheme) if engine == "mesh" else ()
    return Stacking(scheme, sum(axis.is_loose for axis in axes), path)


def read_stacking(meta: Meta, run_dir: Path) -> Stacking | None:
    """Like `find_stacking`, for a checkpoint with the metadata `meta`."""
    fields = meta.get("fields", {})
    if meta.get(BLOCKS_KEY) == SEPARATE or find_pipeline(fields) is None:
        return None
    scheme, path = read_saved_scheme(meta, run_dir), _read_path(meta)
    return find_stacking(scheme, fields.get("engine"), path)


def describe_path(path: str, is_stacked: bool) -> Meta:
    """Returns the metadata that say where a state has its blocks."""
    if not isinstance(path, BlockMap):
        return {} if path == BLOCKS else {PATH_KEY: path}
    rows = [[[*map(list, x.places)], x.dim] for x in path.parameters]
    return {PATH_KEY: str(path), MAP_KEY: rows} if is_stacked else {}


def _read_path(meta: Meta) -> str:
    path = str(meta.get(PATH_KEY, BLOCKS))
    if MAP_KEY not in meta:
        return path
    try:
        parameters = [
            BlockParameter(
                tuple(tuple(map(str, keys)) for keys in places),
                None if dim is None else int(dim),
            )
            for places, dim in meta[MAP_KEY]
        ]
    except TypeError, ValueError:
        raise SetupError(
            f"`{MAP_KEY}` in the checkpoint's manifest is damaged: delete that "
            "checkpoint, or choose another output directory"
        ) from None
    return BlockMap(path, tuple(parameters))


def _is_block_parameter(name: str, path: str) -> bool:
    # The reference engine has the number of a replica in the name of each parameter.
    return bool(re.match(rf"params/(\d+/)?{re.escape(path)}/", name))


class Source(NamedTuple):
    """The place of some values in a checkpoint.

    Attributes:
        name: The path of a saved array.
        dim: The dim of that array's rows if it is a stack, and otherwise None.
        row: The row of that stack.
    """

    name: str
    dim: int | None = None
    row: int = 0


class ArrayView(NamedTuple):
    """An array as it would have been saved in another layout of the blocks.

    Attributes:
        record: The array's name, type and shape in that layout.
        sources: The source of the whole array, or those of its rows if it is a stack.
            A row of padding has None.
        dim: The dim of the rows if the array is a stack, and otherwise None.
        true_shape: The part of the array that the sources fill, if zeros follow it.
    """

    record: LeafRecord
    sources: tuple[Source | None, ...]
    dim: int | None = None
    true_shape: tuple[int, ...] | None = None

    def pad(self, true: tuple[int, ...], padded: tuple[int, ...]) -> ArrayView:
        """Appends zeros to those dims that a state pads from `true` to `padded`.

        Others, such as those of replicas, may differ from the state's.
        """
        saved = self.record.shape
        if len(saved) != len(true):
            return self
        sizes = zip(saved, true, padded, strict=True)
        shape = tuple(new if size == old else size for size, old, new in sizes)
        return self._replace(record=replace(self.record, shape=shape), true_shape=saved)


Views = dict[str, ArrayView]


def rearrange(
    saved: Manifest, expected: Sequence[LeafRecord], new: Stacking | None, run_dir: Path
) -> Views | None:
    """Returns a checkpoint's arrays in the layout of a state, or None if they have it.

    Args:
        saved: The checkpoint's manifest.
        expected: The arrays of the state to restore.
        new: How that state stacks its blocks. If this is None although the state has
            stacks, they are taken to be in the checkpoint's order.
        run_dir: The run's directory, which errors name.

    Raises:
        SetupError: If the layouts differ, and the checkpoint cannot be rearranged.
    """
    path = str(saved.meta.get(PATH_KEY, BLOCKS))
    names = {x.name for x in saved.leaves if _is_block_parameter(x.name, path)}
    if new is None and names <= {x.name for x in expected}:
        return None
    old = read_stacking(saved.meta, run_dir)
    order = new.find_order(expected) if new else None
    if order == (old.find_order(saved.leaves) if old else None):
        return None
    # Both keep states in flat vectors, whose names do not tell which blocks they hold.
    settings = map(str, saved.meta.get("fields", {}).values())
    if any(x == "reference" or "parameter_server" in x for x in settings):
        raise SetupError(
            "the blocks in a checkpoint of the reference engine or of "
            "`parameter_server` cannot be rearranged: resume with the original "
            "`pipeline`, or choose another output directory"
        )
    views = view_separate(saved.leaves, old)
    return view_stacked(views, order, new.dim, new.path) if new and order else views


def view_separate(saved: Sequence[LeafRecord], stacking: Stacking | None) -> Views:
    """Returns a checkpoint's arrays with separate blocks, by their names."""
    if stacking is None:
        return {x.name: ArrayView(x, (Source(x.name),)) for x in saved}
    views, paths = {}, _collect_model_paths(saved)
    order, dim, path = stacking.find_order(saved), stacking.dim, stacking.path
    rows = sorted((block, row) for row, block in enumerate(order) if block is not None)
    layer_dims = find_layer_dims(path)
    for record in saved:
        before, stack, after = _split_at_model(record.name, paths)
        if not stack.startswith(f"{path}/"):
            if not _depends_on_layout(record.name):
                views[record.name] = ArrayView(record, (Source(record.name),))
            continue
        shape = record.shape[:dim] + record.shape[dim + 1 :]
        sources = {block: Source(record.name, dim, row) for block, row in rows}
        if (first := unstack_name(path, stack)) in layer_dims:
            at, name = dim + layer_dims[first], before + first + after
            own = LeafRecord(name, record.dtype, (*shape[:at], len(rows), *shape[at:]))
            views[name] = ArrayView(own, (*sources.values(),), at)
            continue
        for block, source in sources.items():
            name = before + unstack_name(path, stack, block) + after
            views[name] = ArrayView(LeafRecord(name, record.dtype, shape), (source,))
    return views


def view_stacked(
    separate: Views, order: BlockOrder, dim: int, path: str = BLOCKS
) -> Views:
    """Stacks the blocks of a result of `view_separate` along `dim`.

    Arrays that do not fill a stack of this `order` stay separate, so a comparison with
    the state to restore reports them.
    """
    views = {name: x for name, x in separate.items() if not _depends_on_layout(name)}
    paths = _collect_model_paths(view.record for view in views.values())
    layer_dims = find_layer_dims(path)
    stacks: dict[str, dict[int, ArrayView]] = {}
    for name, view in views.items():
        before, own, after = _split_at_model(name, paths)
        if place := split_block_name(path, own):
            blocks = stacks.setdefault(f"{before}{path}/{place[1]}{after}", {})
            if own in layer_dims:
                blocks.update(enumerate(_split_rows(view, dim + layer_dims[own])))
            else:
                blocks[place[0]] = view
    for name, blocks in stacks.items():
        records = {replace(view.record, name=name) for view in blocks.values()}
        if len(records) != 1 or blocks.keys() != {*order} - {None}:
            continue
        for view in blocks.values():
            views.pop(view.record.name, None)
        [record] = records
        shape = (*record.shape[:dim], len(order), *record.shape[dim:])
        rows = tuple(None if x is None else blocks[x].sources[0] for x in order)
        views[name] = ArrayView(replace(record, shape=shape), rows, dim)
    return views


def _split_rows(view: ArrayView, dim: int) -> list[ArrayView]:
    """Returns each block's part of an array that the model stacks along `dim`."""
    name, shape = view.record.name, view.record.shape
    record = replace(view.record, shape=shape[:dim] + shape[dim + 1 :])
    rows = [Source(name, dim, row) for row in range(sum(shape[dim : dim + 1]))]
    return [
        ArrayView(record, (x,)) for x in (rows if view.dim is None else view.sources)
    ]


def _depends_on_layout(name: str) -> bool:
    """Returns whether an array is a state that is lost when the blocks are rearranged.

    Rules and codecs number the parameters' arrays, and keep their state for each
    device's shard. After a change of the order, such an array may keep its name and
    shape but belong to other blocks, so a view must leave it out.
    """
    is_exchange = name.startswith(("rules/", "mixers/"))
    return is_exchange and get_state_prefix(name) not in _PREFIXES_WITHOUT_PARAMETERS


def _collect_model_paths(records: Iterable[LeafRecord]) -> set[str]:
    """Returns the paths of the parameters and variables within the model."""
    parts = (record.name.partition("/") for record in records)
    return {path for field, _, path in parts if field in ("params", "variables")}


def _split_at_model(name: str, paths: Collection[str]) -> tuple[str, str, str]:
    """Returns the path within the model in an array's name, and the text around it.

    An optimizer's state has a parameter's path somewhere in its name. The word `blocks`
    may occur elsewhere too, such as in an optimizer's label or in the model's head, so
    the last and longest of the model's `paths` in the name decides.

    Example:
        >>> paths = {"blocks/w", "head/blocks/w"}
        >>> _split_at_model("optimizer/blocks/mu/blocks/w", paths)
        ('optimizer/blocks/mu/', 'blocks/w', '')
        >>> _split_at_model("optimizer/0/mu/head/blocks/w", paths)[1]
        'head/blocks/w'
    """
    keys = name.split("/")
    for end in range(len(keys), 1, -1):
        for start in range(1, end):
            if (path := "/".join(keys[start:end])) in paths:
                before = "/".join(keys[:start]) + "/"
                return before, path, name.removeprefix(before + path)
    return name, "", ""
