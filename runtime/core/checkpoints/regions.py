"""Reads a checkpoint's arrays region by region, so that no host holds the whole model.

Orbax restores an array only under its saved name and in its saved shape. The arrays of
another layout (`stacks.py`), and those of a state with padding, are therefore read with
TensorStore, the library with which Orbax has written them. Each array is a Zarr array,
which consists of compressed chunks. These are files, or entries in a database of the
format OCDBT that all arrays share.

The host holds one device's shard of one array at a time, and the few slices of chunks
that are being decoded into it.
"""

from pathlib import Path
from typing import Any

import jax
import numpy as np
import tensorstore as ts
from jax.sharding import make_single_device_sharding

from diamond.compiler.step.shared_arrays import mark_shared
from diamond.runtime.base.storage import presence
from diamond.runtime.core.checkpoints import frozen
from diamond.runtime.core.checkpoints.leaves import Arrays
from diamond.runtime.core.checkpoints.manifest import ARRAYS_DIR, STATE_DIR
from diamond.runtime.core.checkpoints.stacks import ArrayView, Source, Views

Array = np.ndarray[Any, Any]
# The start and the end of a region along each dim of an array.
Region = tuple[tuple[int, int], ...]
# One read covers this many chunks along a dim, which TensorStore decodes in parallel.
_CHUNKS_PER_READ = 4


class RegionReader:
    """Reads the arrays of one step, whose files have been verified.

    Args:
        directory: The step's directory.
        reference: What the step's manifest says about its frozen weights.
        views: The arrays that can be read, by their names.

    Attributes:
        records: The names, types and shapes of those arrays.
        frozen_names: Those arrays that come from the frozen weights.
    """

    def __init__(
        self, directory: Path, reference: frozen.Reference, views: Views
    ) -> None:
        self._directory, self._views = directory, views
        self._frozen_directory = directory.parent / reference.directory
        self._saved_frozen = frozenset(reference.leaves)
        self._context = ts.Context()
        self.records = tuple(view.record for view in views.values())
        self.frozen_names = {
            name
            for name, view in views.items()
            if all(x.name in self._saved_frozen for x in view.sources if x)
        }

    def load(self, targets: Arrays, replica: int | None = None) -> Arrays:
        """Returns an array for each of the results of `leaves.to_targets`.

        With `replica`, a target that has 1 for a longer first dim gets that row.
        """
        arrays: Arrays = {}
        # The parameters come first, since a frozen one also serves as its own average.
        for name in sorted(targets, reverse=True):
            view, target = self._views[name], targets[name]
            twin = arrays.get(f"params/{frozen.to_stored_name(name)}")
            is_on_devices = not isinstance(target, np.ndarray)
            if name in self.frozen_names and twin is not None and is_on_devices:
                arrays[name] = mark_shared(twin)
                continue
            wanted, saved = target.shape[:1], view.record.shape[:1]
            is_one_of_several = wanted == (1,) and saved != (1,)
            first_row = replica if replica and is_one_of_several else 0
            arrays[name] = self._load_array(view, target, first_row)
        return arrays

    def read(self, name: str, index: tuple[slice, ...]) -> Array:
        """Returns a region of an array on the host, given a slice for every dim."""
        view = self._views[name]
        sizes = zip(index, view.record.shape, strict=True)
        region = tuple(part.indices(size)[:2] for part, size in sizes)
        return self._read(view, region, jax.numpy.dtype(view.record.dtype))

    def _load_array(self, view: ArrayView, target: Any, first_row: int) -> Any:
        """Reads an array whose first dim starts at `first_row` of the saved one."""

        def locate(index: tuple[slice, ...]) -> Region:
            bounds = [
                x.indices(n)[:2] for x, n in zip(index, target.shape, strict=True)
            ]
            bounds[:1] = [(a + first_row, b + first_row) for a, b in bounds[:1]]
            return tuple(bounds)

        if isinstance(target, np.ndarray):
            return self._read(view, locate((slice(None),) * target.ndim), target.dtype)
        sharding = target.sharding
        holders: dict[Region, list[Any]] = {}
        for device, index in sharding.addressable_devices_indices_map(
            target.shape
        ).items():
            place = make_single_device_sharding(
                device, memory_kind=sharding.memory_kind
            )
            holders.setdefault(locate(index), []).append(place)
        shards = []
        for region, places in holders.items():
            values = self._read(view, region, target.dtype)
            # Waiting for the transfer frees the host's copy before the next is read.
            shards += jax.block_until_ready([jax.device_put(values, x) for x in places])
            del values
        return jax.make_array_from_single_device_arrays(
            target.shape, sharding, shards, dtype=None if shards else target.dtype
        )

    def _read(self, view: ArrayView, region: Region, dtype: Any) -> Array:
        """Returns a region of an array, in which any padding is zero."""
        inside = values = np.zeros([end - start for start, end in region], dtype)
        if (shape := view.true_shape) is not None:
            ranges = [range(n)[a:b] for (a, b), n in zip(region, shape, strict=True)]
            region = tuple((each.start, each.stop) for each in ranges)
            inside = values[tuple(slice(len(each)) for each in ranges)]
        if not inside.size:
            return values
        if (dim := view.dim) is None:
            self._read_into(inside, view.sources[0], region)
            return values
        rows, rest = np.moveaxis(inside, dim, 0), region[:dim] + region[dim + 1 :]
        for row, source in enumerate(view.sources[slice(*region[dim])]):
            self._read_into(rows[row, ...], source, rest)
        return values

    def _read_into(self, values: Array, source: Source | None, region: Region) -> None:
        """Fills `values` with a region of a saved array, or of one row of a stack."""
        if source is None:
            return
        index: list[Any] = [slice(*bounds) for bounds in region]
        if source.dim is not None:
            index.insert(source.dim, source.row)
        if source.name in self._saved_frozen:
            name = frozen.to_stored_name(source.name)
            saved = open_array(self._frozen_directory / STATE_DIR, name, self._context)
            # Frozen weights are stored as a single replica, which stands for all.
            sizes = zip(index, saved.shape, strict=True)
            index = [
                slice(1) if size == 1 and isinstance(x, slice) else x
                for x, size in sizes
            ]
        else:
            saved = open_array(self._directory / STATE_DIR, source.name, self._context)
        _copy_in_slices(values, saved[tuple(index)].translate_to[0])


def open_array(
    path: Path, name: str, context: ts.Context, *, write: bool = False
) -> ts.TensorStore:
    """Opens the array that Orbax has saved in `path` as `name`, without reading it."""
    folder = path / ARRAYS_DIR
    store: dict[str, Any] = {"driver": "file", "path": f"{folder}/"}
    if presence.exists(folder / "manifest.ocdbt"):
        store = {"driver": "ocdbt", "base": store, "path": f"{name}/"}
    else:
        store["path"] += f"{name}/"
    # By default, TensorStore would read a missing chunk as zeros.
    spec = {"driver": "zarr3", "kvstore": store, "fill_missing_data_reads": False}
    return ts.open(spec, read=True, write=write, context=context).result()


def _copy_in_slices(values: Array, saved: ts.TensorStore) -> None:
    """Fills `values` from `saved`, whose dims of size 1 are broadcast.

    A read takes several times the memory of its result, since it holds the chunks in
    both their compressed and their decoded form. A large array, such as an embedding,
    is therefore read in slices along its first dim that has many chunks.
    """
    for dim, side in enumerate(saved.chunk_layout.read_chunk.shape or ()):
        size, stride = saved.shape[dim], _CHUNKS_PER_READ * (side or saved.shape[dim])
        if size > stride:
            for start in range(0, size, stride):
                index = (*[slice(None)] * dim, slice(start, min(start + stride, size)))
                values[index] = saved[index].read().result()
            return
    values[...] = saved.read().result()
