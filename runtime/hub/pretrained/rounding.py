"""Warns if holding pretrained weights in few bits would erase a tuning that they have.

Adapters that were merged into a rounded base leave each value close to a level of its
format, and rounding again puts it back (see `inference/original_base.py`). The values
show this, whichever program has merged them: rounding changes them, but by much less
than it changes ordinary ones.
"""

import math
from collections.abc import Mapping

import ml_dtypes
import numpy as np
from flax.nnx.traversals import flatten_mapping

from diamond.compiler.parallelism.layers.packing import FORMATS, Packing
from diamond.compiler.step.task import Params, Task
from diamond.runtime.hub.pretrained.slots import Slot
from diamond.runtime.system.notes import NoteFn, as_warning
from diamond.runtime.weights.lazy import LazyTensor, release_pages

# Of each kernel, only as many rows are read as have this many values.
SAMPLE_VALUES = 4096
# Fewer values could lie close to the levels by chance.
MIN_VALUES = 256
# Below this share of the usual error, rounding removes about half of an update or more.
MAX_ERROR_RATIO = 0.7


def add_rounding_check(
    task: Task,
    slots: Mapping[str, Slot],
    tensors: Mapping[str, LazyTensor],
    *,
    source: str,
    note: NoteFn,
) -> Task:
    """Returns a task that warns once if it loads one of `tensors` with such a tuning.

    Nothing is read any earlier, since a first read may hash gigabytes of a file that
    this machine has no use for.
    """
    unchecked = {
        name: packing
        for name in tensors
        if (packing := task.packings.get(name.replace(".", "/")))
        and packing.format in FORMATS
    }
    if not unchecked or (load_weights := task.load_weights) is None:
        return task

    def load_and_check(initial: Params) -> Params:
        params = load_weights(initial)
        paths = flatten_mapping(params)
        for name, packing in list(unchecked.items()):
            if slots[name].path in paths and is_near_levels(tensors[name], packing):
                unchecked.clear()
                warning = (
                    f"`{source}` seems to have a tuning that was merged into weights "
                    f"in {packing.format}, and `base = {packing.format}` rounds much "
                    "of it away: go on from its adapters with `lora(start = ...)`, or "
                    "export it again with `--merge-into original`"
                )
                note(as_warning(warning))
                break
        return params

    return task._replace(load_weights=load_and_check)


def is_near_levels(tensor: LazyTensor, packing: Packing) -> bool:
    """Returns whether a kernel lies close to a format's levels, but not on them."""
    rank = len(tensor.shape)
    dims = packing.order_dims(rank)
    *outer, inner = dims[: -packing.input_dims]
    # The sample is the kernel's first rows, whose values share scales as in the whole.
    region = [slice(1) if dim in outer else slice(None) for dim in range(rank)]
    row_length = math.prod(tensor.shape[x] for x in dims[-packing.input_dims :])
    region[inner] = slice(math.ceil(SAMPLE_VALUES / row_length))
    stored = np.asarray(tensor[tuple(region)])
    values = stored.astype(np.float32)
    release_pages(tensor)
    if values.size < MIN_VALUES or not (values.any() and np.isfinite(values).all()):
        return False
    noise = np.random.default_rng(0).uniform(0.8, 1.2, values.shape).astype(np.float32)
    # Squared errors would depend on the luck of a few outliers.
    error, usual_error = (
        np.abs(packing.unpack(packing.pack(x)) - x).sum() / np.abs(x).sum()
        for x in (values, values * noise)
    )
    # Decoded weights without any tuning miss their levels too, by their own rounding.
    own_error = max(float(ml_dtypes.finfo(stored.dtype).eps) / 3, 1e-6)
    return bool(own_error < error < MAX_ERROR_RATIO * usual_error)
