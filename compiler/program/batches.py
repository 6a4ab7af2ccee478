"""Validates batches and transfers host arrays to a device mesh.

`Program` calls these functions before every training step and evaluation. In a
multi-process run, each process may pass either the global array, identical in all
processes, or only the rows that its local devices hold. The second form saves each
process from loading the other processes' examples.
"""

from collections.abc import Mapping
from itertools import pairwise
from typing import Any

import jax
import numpy as np
from jax.sharding import Sharding

from diamond.compiler.step.task import BatchShapes


def check_batch(batch: Mapping[str, Any], shapes: BatchShapes, rows: slice) -> None:
    """Checks a batch against the shapes that a program was compiled for.

    Args:
        batch: Arrays by name, with either all rows or only the local rows.
        shapes: Expected shapes of the global batch.
        rows: The rows of the global batch that are local to this process.

    Raises:
        ValueError: If an array has the wrong shape.
    """
    for name, expected in shapes.items():
        local_shape = (rows.stop - rows.start, *expected.shape[1:])
        if np.shape(batch[name]) not in (expected.shape, local_shape):
            raise ValueError(
                f"`{name}` of the batch has shape {np.shape(batch[name])}, but the "
                f"program was compiled for {expected.shape}"
            )


def count_examples(data: Mapping[str, Any]) -> int:
    """Returns the length of the arrays, or raises `ValueError` if it is 0 or varies."""
    shapes = {name: np.shape(array) for name, array in data.items()}
    sizes = {shape[0] if shape else 0 for shape in shapes.values()}
    if len(sizes) != 1 or 0 in sizes:
        raise ValueError(
            "the arrays need a row for each example, and the same number of examples "
            f"(at least one), but their shapes are {shapes}"
        )
    return sizes.pop()


def split_examples(num_examples: int, batch_size: int, *, joins: bool) -> list[range]:
    """Returns the rows of each batch in which examples are evaluated.

    Args:
        num_examples: Number of examples, which may be 0.
        batch_size: Size of every batch but the last.
        joins: Whether a rest of less than half a batch goes to the batch before. A few
            examples may have no value on their own, as one has no correlation.

    Example:
        >>> split_examples(9, 4, joins=False), split_examples(9, 4, joins=True)
        ([range(0, 4), range(4, 8), range(8, 9)], [range(0, 4), range(4, 9)])
    """
    starts = list(range(0, num_examples, batch_size))
    if joins and starts[1:] and num_examples - starts[-1] < batch_size / 2:
        del starts[-1]
    return [range(*bounds) for bounds in pairwise([*starts, num_examples])]


def put_batch(
    batch: Mapping[str, Any], shapes: BatchShapes, shardings: Mapping[str, Sharding]
) -> dict[str, jax.Array]:
    """Casts a batch to the dtypes in `shapes` and transfers it to the devices.

    Raises:
        ValueError: As for `cast_batch`.
    """
    return {
        name: put_global_array(array, shapes[name].shape, shardings[name])
        for name, array in cast_batch(batch, shapes).items()
    }


def cast_batch(batch: Mapping[str, Any], shapes: BatchShapes) -> dict[str, Any]:
    """Returns the arrays that `shapes` names, with its dtypes.

    Raises:
        ValueError: If a cast violates NumPy's `same_kind` rule, e.g. float to int,
            or the type cannot hold a value.
    """
    arrays = {}
    for name, expected in shapes.items():
        array = batch[name]
        # Avoid `np.asarray` on device arrays, since it would copy them to the host.
        dtype = array.dtype if isinstance(array, jax.Array) else np.asarray(array).dtype
        if dtype != expected.dtype:
            if not jax.numpy.can_cast(dtype, expected.dtype, casting="same_kind"):
                raise ValueError(
                    f"`{name}` of the batch has type {dtype}, but the program was "
                    f"compiled for {expected.dtype}"
                )
            array = cast_exactly(array, expected.dtype, f"`{name}` of the batch")
        elif not isinstance(array, jax.Array):
            array = np.asarray(array)  # e.g. a list, or a tensor of PyTorch
        arrays[name] = array
    return arrays


def cast_exactly(array: Any, dtype: Any, name: str) -> Any:
    """Casts an array, changing no value except by rounding to the nearest float.

    Raises:
        ValueError: If `dtype` cannot hold a value. The message begins with `name`.

    Example:
        >>> cast_exactly(np.array([2**40]), np.int32, "`time`")
        Traceback (most recent call last):
        ValueError: `time` has the value 1099511627776, which int32 cannot hold: ...
    """
    array = np.asarray(array)
    if np.can_cast(array.dtype, dtype):
        return array.astype(dtype, copy=False)
    with np.errstate(over="ignore", invalid="ignore"):
        result = array.astype(dtype)
    if jax.numpy.issubdtype(dtype, np.inexact):
        is_changed = np.isinf(result)
        if is_changed.any():
            is_changed &= np.isfinite(array)
    else:
        is_changed = result != array
    if not is_changed.any():
        return result
    advice = "give all examples of it the same type"
    if jax.dtypes.canonicalize_dtype(array.dtype) == dtype:
        advice = (
            "subtract an offset or scale it, or leave it out; for 64 bits, call "
            '`jax.config.update("jax_enable_x64", True)` first'
        )
    raise ValueError(
        f"{name} has the value {array[is_changed][0]}, which {result.dtype} cannot "
        f"hold: {advice}"
    )


def pad_examples(array: Any, num_examples: int) -> np.ndarray:
    """Pads the leading dim to `num_examples` by repeating the last example.

    Example:
        >>> pad_examples([1, 2], 4).tolist()
        [1, 2, 2, 2]
    """
    array = np.asarray(array)
    return np.concatenate(
        [array, np.repeat(array[-1:], num_examples - len(array), axis=0)]
    )


def find_local_rows(shape: tuple[int, ...], sharding: Sharding) -> slice:
    """Returns the smallest slice of dim 0 that covers this process's shards.

    Example:
        >>> sharding = jax.sharding.make_single_device_sharding(jax.devices()[0])
        >>> find_local_rows((4, 2), sharding)
        slice(0, 4, None)
    """
    indices = sharding.addressable_devices_indices_map(shape).values()
    spans = [range(shape[0])[index[0]] for index in indices if index]
    return slice(min(span.start for span in spans), max(span.stop for span in spans))


def put_global_array(
    array: Any, shape: tuple[int, ...], sharding: Sharding
) -> jax.Array:
    """Creates a sharded global array, with each process filling its local devices.

    Args:
        array: The global array, or only the rows given by `find_local_rows`. A
            `jax.Array` is always treated as global.
        shape: Global shape of the result.
        sharding: Sharding of the result, which may span several processes.

    Example:
        >>> sharding = jax.sharding.make_single_device_sharding(jax.devices()[0])
        >>> put_global_array(np.ones((4, 2)), (4, 2), sharding).shape
        (4, 2)
    """
    if sharding.is_fully_addressable or isinstance(array, jax.Array):
        global_array: jax.Array = jax.device_put(array, sharding)
        return global_array
    host_array = np.asarray(array)
    if host_array.shape == shape:
        return jax.make_array_from_callback(shape, sharding, host_array.__getitem__)
    # The callback receives global indices, which must be shifted for local rows.
    offset = find_local_rows(shape, sharding).start

    def read_shard(index: tuple[slice, ...] | None) -> np.ndarray[Any, Any]:
        assert index is not None
        start, stop, _ = index[0].indices(shape[0])
        return host_array[(slice(start - offset, stop - offset), *index[1:])]

    return jax.make_array_from_callback(shape, sharding, read_shard)
