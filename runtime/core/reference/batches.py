"""Reproduces how a distributed program divides the global batch.

The batch is split contiguously into one *shard* per model replica. A mean loss does not
depend on how a replica's devices subdivide that shard, so the reference engine usually
differentiates it as a whole. The exceptions are expert routing, the codecs of ZeRO
and of a pipeline, and layers that update variables such as batch statistics. For these,
the engine splits each shard into the same *parts* and microbatches as the devices do.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from diamond.compiler.step.task import EXAMPLE_INDICES, ROUTING_GROUPS, Task
from diamond.dsl.vocabulary import (
    Expert,
    NoCompression,
    Pipeline,
    Rows,
    Scheme,
    Sequence,
    Tensor,
    Zero,
)
from diamond.dsl.vocabulary.queries.experts import find_experts
from diamond.dsl.vocabulary.queries.roles import is_shared_axis, iter_active_strategies
from diamond.runtime.core.reference.shards import (
    count_batch_shards,
    count_devices,
    find_strategy,
)

Batch = Mapping[str, Any]  # Named arrays with a common leading dim of examples.


def count_examples(batch: Batch) -> int:
    """Returns the size of the batch's leading dim."""
    return len(next(iter(batch.values())))


def split_batch(batch: Batch, num_shards: int) -> list[Batch]:
    """Splits every array into equal contiguous shards along its leading dim.

    Raises:
        ValueError: If `num_shards` does not divide the number of examples.

    Example:
        >>> split_batch({"x": np.arange(4)}, 2)
        [{'x': array([0, 1])}, {'x': array([2, 3])}]
    """
    size = count_examples(batch)
    if size % num_shards:
        raise ValueError(f"cannot split {size} examples into {num_shards} equal shards")
    splits = {name: np.split(np.asarray(x), num_shards) for name, x in batch.items()}
    return [{name: splits[name][i] for name in batch} for i in range(num_shards)]


def split_held_out(examples: Batch, batch_size: int) -> list[Batch]:
    """Cuts examples into the nearest number of batches. The last takes what is left.

    Example:
        >>> split_held_out({"x": np.arange(7)}, 3)
        [{'x': array([0, 1, 2])}, {'x': array([3, 4, 5, 6])}]
    """
    count = max(1, int(count_examples(examples) / batch_size + 0.5))
    cuts = batch_size * np.arange(1, count)
    splits = {name: np.split(np.asarray(x), cuts) for name, x in examples.items()}
    return [{name: splits[name][i] for name in examples} for i in range(count)]


def add_example_indices(batch: Batch, shard_index: int = 0) -> Batch:
    """Adds each example's index in the global batch, which seeds its dropout mask.

    Args:
        batch: The global batch or one shard of it. Existing indices are preserved.
        shard_index: Position of `batch` among equally sized shards.
    """
    size = count_examples(batch)
    indices = shard_index * size + np.arange(size, dtype=np.uint32)
    return {EXAMPLE_INDICES: indices, **batch}


def count_batch_parts(scheme: Scheme, task: Task) -> int:
    """Returns the number of separately differentiated parts in a replica's shard.

    Args:
        scheme: The user's declaration of the mesh and its parallelism strategies.
        task: The model and its loss.
    """
    has_variables = task.variables is not None
    num_microbatches = 1 if has_variables else len(order_microbatches(scheme))
    if (
        not task.has_sharded_layers
        and count_devices(scheme, Tensor, Sequence, Expert) > 1
    ):
        # XLA's axes compute as one device. They include ZeRO's, unless ZeRO shares no
        # axis and stands beside a strategy that XLA does not take.
        is_shared = any(is_shared_axis(scheme, axis.name) for axis in scheme.mesh)
        is_apart = count_devices(scheme, Rows, Pipeline) > 1 and not is_shared
        count = count_devices(scheme, Rows, *[Zero] * is_apart)
        return count * (num_microbatches if list_compressed_pipelines(scheme) else 1)
    if (task.has_sharded_layers or task.stage_blocks) and (
        task.routed_loss
        or find_strategy(scheme, Expert)
        or list_compressed_pipelines(scheme)
    ):
        # Tokens compete for expert capacity, and share the statistics of a pipeline's
        # codec, within one microbatch of one device. ZeRO's codec needs a part for each
        # device of an `expert` axis, even if no token is dropped.
        return count_batch_shards(scheme, Expert, Zero, Rows) * num_microbatches
    zero = find_strategy(scheme, Zero)
    is_compressed = zero is not None and zero.compression != NoCompression()
    return (
        count_batch_shards(scheme, Zero, Rows) if is_compressed or has_variables else 1
    )


def list_compressed_pipelines(scheme: Scheme) -> list[Pipeline]:
    """Returns the pipeline, if any, that compresses activations between its stages."""
    return [
        pipeline
        for _, pipeline in iter_active_strategies(scheme, Pipeline)
        if pipeline.compression != NoCompression()
    ]


def order_microbatches(scheme: Scheme) -> list[int]:
    """Returns a device's microbatch indices in the order of their backward passes.

    Pipeline microbatches are nested inside gradient-accumulation microbatches.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Parallel
        >>> stages = Parallel(Pipeline("gpipe", microbatches=3), "stage")
        >>> mesh = (Axis("stage", 2),)
        >>> order_microbatches(Scheme("s", mesh=mesh, parallelism=(stages,)))
        [2, 1, 0]
    """
    pipeline = find_strategy(scheme, Pipeline)
    num_outer = scheme.train.accumulate
    if pipeline is None or count_devices(scheme, Pipeline) == 1:
        return list(range(num_outer))
    order = np.arange(num_outer * pipeline.microbatches).reshape(num_outer, -1)
    if pipeline.schedule == "gpipe":
        # GPipe runs all forward passes, then the backward passes in reverse.
        order = order[:, ::-1]
    return order.ravel().tolist()


def add_routing_groups(scheme: Scheme, batch: Batch) -> Batch:
    """Adds the token positions that each sequence-parallel device routes together.

    Args:
        scheme: The user's declaration of the mesh and its parallelism strategies.
        batch: Arrays of shape `[examples, tokens]`.

    Example:
        >>> from diamond.dsl.vocabulary import Axis, Parallel
        >>> terms = Parallel(Expert(), "a"), Parallel(Sequence("ring"), "b")
        >>> scheme = Scheme("s", mesh=(Axis("a", 2), Axis("b", 2)), parallelism=terms)
        >>> add_routing_groups(scheme, {"x": np.zeros((1, 8))})[ROUTING_GROUPS].tolist()
        [[[0, 1, 6, 7], [2, 3, 4, 5]]]
    """
    sequence = find_strategy(scheme, Sequence)
    num_devices = count_devices(scheme, Sequence)
    if sequence is None or num_devices == 1 or find_experts(scheme) is None:
        return batch
    positions = np.arange(np.shape(batch["x"])[1])
    groups = positions.reshape(num_devices, -1)
    if sequence.method == "ring":
        # Ring attention balances causal work: device k holds chunks k and 2N - 1 - k.
        chunks = positions.reshape(2 * num_devices, -1)
        groups = np.array([(*chunks[k], *chunks[-1 - k]) for k in range(num_devices)])
    return {**batch, ROUTING_GROUPS: np.stack([groups] * count_examples(batch))}
