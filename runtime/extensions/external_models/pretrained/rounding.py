"""Warns if quantizing pretrained weights would erase a fine-tuning merged into them.

Adapters that were merged into a rounded base leave each value close to a level of its
format, and rounding again puts it back (see `inference/original_base.py`). The values
show this, whichever program has merged them: rounding changes them, but by much less
than it changes ordinary ones.
"""

import math
import statistics
from collections.abc import Mapping
from typing import Any

import ml_dtypes
import numpy as np
from flax.nnx.traversals import flatten_mapping
from numpy.typing import NDArray

from diamond.compiler.kernels.quantized_matmul.packing import FORMATS, Packing
from diamond.compiler.step.task import Params, Task
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.base.weights.lazy import LazyTensor, release_pages
from diamond.runtime.extensions.external_models.pretrained.slots import Slot

# Of each kernel, only as many rows are read as have this many values.
SAMPLE_VALUES = 4096
# Fewer values could lie close to the levels by chance.
MIN_VALUES = 256
# Below this share of the usual error, rounding removes about half of an update or more.
MAX_ERROR_RATIO = 0.7
# The median of this many kernels varies so little that it can show a loss of a sixth.
MIN_KERNELS = 8
MAX_MEDIAN_RATIO = 0.9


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
    detector = TuningDetector()

    def load_and_check(initial: Params) -> Params:
        params = load_weights(initial)
        paths = flatten_mapping(params)
        for name in [x for x in unchecked if slots[x].path in paths]:
            packing = unchecked.pop(name)
            if detector.add(tensors[name], packing):
                unchecked.clear()
                warning = (
                    f"`{source}` seems to have a tuning that was merged into weights "
                    f"in {packing.format}, and `base = {packing.format}` rounds some "
                    "or all of it away: go on from its adapters with `lora(start = "
                    "...)`, or export it again without `--merge-into rounded`"
                )
                note(as_warning(warning))
                break
        return params

    return task._replace(load_weights=load_and_check)


class TuningDetector:
    """Tells from a model's kernels whether they lie close to a format's levels."""

    def __init__(self) -> None:
        self._ratios: list[float] = []

    def add(self, tensor: LazyTensor, packing: Packing) -> bool:
        """Returns whether this kernel does, or most of those so far."""
        values = _read_sample(tensor, packing)
        if (ratio := _compare_errors(values, packing)) is None:
            return False
        if values.size >= SAMPLE_VALUES:
            self._ratios.append(ratio)
        return ratio < MAX_ERROR_RATIO or (
            len(self._ratios) >= MIN_KERNELS
            and statistics.median(self._ratios) < MAX_MEDIAN_RATIO
        )


def _read_sample(tensor: LazyTensor, packing: Packing) -> NDArray[Any]:
    rank = len(tensor.shape)
    dims = packing.order_dims(rank)
    *outer, inner = dims[: -packing.input_dims]
    # The sample is the kernel's first rows, whose values share scales as in the whole.
    region = [slice(1) if dim in outer else slice(None) for dim in range(rank)]
    row_length = math.prod(tensor.shape[x] for x in dims[-packing.input_dims :])
    region[inner] = slice(math.ceil(SAMPLE_VALUES / row_length))
    sample = np.array(tensor[tuple(region)])
    release_pages(tensor)
    return sample


def _compare_errors(stored: NDArray[Any], packing: Packing) -> float | None:
    """Returns the error of rounding over the usual one, or None if it says nothing."""
    values = stored.astype(np.float32)
    if values.size < MIN_VALUES or not (values.any() and np.isfinite(values).all()):
        return None
    noise = np.random.default_rng(0).uniform(0.8, 1.2, values.shape).astype(np.float32)
    # Squared errors would depend on the luck of a few outliers.
    error, usual_error = (
        np.abs(packing.unpack(packing.pack(x)) - x).sum() / np.abs(x).sum()
        for x in (values, values * noise)
    )
    # Decoded weights without any tuning miss their levels too, by their own rounding.
    own_error = max(float(ml_dtypes.finfo(stored.dtype).eps) / 3, 1e-6)
    return float(error / usual_error) if min(error, usual_error) > own_error else None
