"""Reference for `pipeline(compression = C)`: a model with a codec between its chunks.

A pipeline without a codec computes what the whole model does, so the engine needs no
stages for it. With a codec, the model is applied part by part on one device, and

    forward     x  <- C(x)
    backward    dx <- C(dx / n) n

wherever one chunk of blocks ends and another begins. The order of the passes does not
matter, so no schedule is simulated. C runs in NumPy, on one message at a time. The
engine passes one microbatch of one device, of which each device along a `sequence` axis
sends its own tokens.

Here dx is the gradient of that microbatch's own loss. A pipeline sends its share of a
mean over n microbatches, and C rounds a multiple of an array differently.
"""

import functools
import itertools
from collections.abc import Callable
from operator import itemgetter
from types import SimpleNamespace
from typing import Any

import jax
import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.step.task import Mean, Task
from diamond.dsl.vocabulary import (
    Cast,
    Expert,
    Int8,
    NoCompression,
    Pipeline,
    Rotated,
    Scheme,
    Sequence,
    Zero,
)
from diamond.dsl.vocabulary.plugins import PluginCodec
from diamond.dsl.vocabulary.queries.stages import select_cut
from diamond.runtime.core.reference import batches
from diamond.runtime.core.reference.batches import Batch
from diamond.runtime.core.reference.compression import absmax, cast, own, rotated
from diamond.runtime.core.reference.compression.blockwise import BlockContext
from diamond.runtime.core.reference.shards import (
    count_batch_shards,
    count_devices,
    find_strategy,
)
from diamond.runtime.core.reference.vectors import Array, Tree

_BLOCKS = "blocks"  # The key of the stacked blocks among a model's layers.


def round_trip(
    codec: Cast | Int8 | Rotated,
    x: Array,
    *,
    is_gradient: bool,
    activations: Array | None = None,
) -> Array:
    """Returns what the next stage decodes of one message, in its shape and dtype.

    Under `gradient_bits`, a gradient needs its `activations`, as they were decoded.

    Example:
        >>> x = np.array([[1000.0, 1.0], [3e-9, 1e-9]])
        >>> np.round(round_trip(Cast(to="fp8_e4m3"), x, is_gradient=False) / x, 1)
        array([[1., 1.],
               [1., 1.]])
    """
    tokens = x.reshape(-1, x.shape[-1])
    tokens = tokens.astype(np.float64 if x.dtype == np.float64 else np.float32)
    width = tokens.shape[1]
    # Zeros and non-finite values take their course without a warning, as on a device.
    with np.errstate(all="ignore"):
        if isinstance(codec, Rotated):
            if activations is not None:
                activations = activations.reshape(tokens.shape)
            decoded = rotated.round_trip(
                codec, tokens, is_gradient=is_gradient, activations=activations
            )
        elif isinstance(codec, Int8):
            padded = np.pad(tokens, ((0, 0), (0, -width % codec.block)))
            decoded = absmax.round_trip(codec, padded.ravel(), BlockContext())
            decoded = decoded.reshape(padded.shape)[:, :width]
        else:
            # The largest value of each token is moved to between 64 and 128.
            _, exponents = np.frexp(np.abs(tokens).max(axis=1, keepdims=True))
            shifts = np.clip(7 - exponents, -126, 126) * (codec.to != "bf16")
            decoded = cast.round_trip(codec, np.ldexp(tokens, shifts), BlockContext())
            decoded = np.ldexp(decoded, -shifts)
        return decoded.reshape(x.shape).astype(x.dtype)


def add_codec(scheme: Scheme, pipeline: Pipeline, task: Task) -> Task:
    """Returns the task with the pipeline's codec in its training loss.

    The new loss takes one microbatch. It already has the factor of a weighted loss in
    its value, and reads that factor from the batch.
    """

    def make_loss(statistics_axes: tuple[str, ...]) -> Callable[..., Any]:
        parts = task.make_unsharded_parts(statistics_axes)
        return functools.partial(
            _compute_loss, scheme, pipeline, task.stage_blocks, parts
        )

    if task.variables is not None:
        return task._replace(variables=task.variables._replace(loss=make_loss))
    stateful_loss = make_loss(())

    def loss(params: Tree, batch: Batch) -> Any:
        return stateful_loss(params, None, batch)[0]

    def loss_and_aux(params: Tree, shard: Batch) -> Any:
        """Takes a replica's whole shard, since the engine logs metrics by replica."""
        count = batches.count_batch_parts(scheme, task)
        parts = jax.tree.map(lambda x: x.reshape(count, -1, *x.shape[1:]), dict(shard))
        return jax.tree.map(
            lambda x: (
                Mean(*(y.sum(0) for y in x)) if isinstance(x, Mean) else x.mean(0)
            ),
            jax.lax.map(functools.partial(loss, params), parts),
            is_leaf=lambda x: isinstance(x, Mean),
        )

    # `routed_loss` takes precedence as the training loss, and like this one it depends
    # on how the batch is divided.
    task = task._replace(routed_loss=loss)
    return task._replace(loss_and_aux=loss_and_aux) if task.loss_and_aux else task


def _compute_loss(
    scheme: Scheme,
    pipeline: Pipeline,
    chunk_blocks: tuple[int, ...],
    parts: Any,
    params: Tree,
    variables: Any,
    batch: Batch,
) -> Any:
    """Returns `((loss, aux), new variables)` for one microbatch."""
    params, variables = (_move(x, parts.path, _BLOCKS) for x in (params, variables))
    num_rows = len(jax.tree.leaves(params[_BLOCKS])[0])
    places = _place_blocks(chunk_blocks, pipeline.chunks, num_rows)

    def cross(x: jax.Array, source: int, target: int) -> jax.Array:
        """Sends `x` from chunk to chunk, also through those without a block."""
        for cut in range(source, target):
            x = _cross_cut(scheme, pipeline, cut, x)
        return x

    ends, end_vars, block_vars = _drop_blocks(params), None, None
    if variables is not None:
        end_vars, block_vars = _drop_blocks(variables), variables.get(_BLOCKS, {})

    x, end_vars = parts.embed(ends, end_vars, batch)
    necks = parts.bottlenecks
    origin = necks and necks.make_first_origin(x)
    aux_losses, new_vars, previous = [], {}, 0
    for depth, (position, row) in enumerate(places):
        if necks and depth > 0 and depth % necks.every == 0:
            # Only the narrow tensor crosses, and a bottleneck within a chunk is exact.
            index = np.int32(depth // necks.every - 1)
            z = necks.encode(ends, index, x, origin, batch)
            x, origin = necks.decode(ends, index, cross(z, previous, position), batch)
        else:
            x = cross(x, previous, position)
        previous = position
        block, own = jax.tree.map(itemgetter(row), (params[_BLOCKS], block_vars))
        (x, aux_loss), new_vars[row] = parts.block(
            block, own, x, batch, SimpleNamespace(index=depth, variables=end_vars)
        )
        aux_losses.append(0 if aux_loss is None else aux_loss)
    x = cross(x, previous, len(chunk_blocks) - 1)  # The head may be alone in its chunk.
    metrics, new_variables = parts.head_loss(ends, end_vars, x, batch)
    if block_vars:
        rows = [
            new_vars.get(row) or jax.tree.map(itemgetter(row), block_vars)
            for row in range(num_rows)
        ]
        stacked = jax.tree.map(_stack, *rows)
        new_variables = {**new_variables, _BLOCKS: stacked}
    new_variables = _move(new_variables, _BLOCKS, parts.path)
    return (metrics.pop("loss") + sum(aux_losses), metrics), new_variables


def _place_blocks(
    chunk_blocks: tuple[int, ...], num_chunks: int, num_rows: int
) -> list[tuple[int, int]]:
    """Returns the position of each block's chunk, and the block's row in the stack.

    Chunks are dealt to the stages in turn. The stack has equally many rows for each
    stage, which fills them with its chunks from the shallowest to the deepest.
    """
    num_stages, places = len(chunk_blocks) // num_chunks, []
    for stage in range(num_stages):
        rows = itertools.count(stage * num_rows // num_stages)
        own = range(stage, len(chunk_blocks), num_stages)
        for count, position in sorted((chunk_blocks[x], x) for x in own):
            places += [(position, next(rows)) for _ in range(count)]
    return sorted(places)


def _cross_cut(scheme: Scheme, pipeline: Pipeline, cut: int, x: jax.Array) -> jax.Array:
    """Returns what arrives of `x` at a cut, and codes its gradient on the way back."""
    codec = select_cut(pipeline.compression, cut)
    send = functools.partial(_send, codec, count_devices(scheme, Sequence))
    count = _count_summed_microbatches(scheme, pipeline)

    def forward(x: jax.Array) -> tuple[jax.Array, jax.Array]:
        decoded = send(x, activations=x, is_gradient=False)
        return decoded, decoded

    def backward(decoded: jax.Array, dx: jax.Array) -> tuple[jax.Array]:
        return (send(dx / count, activations=decoded, is_gradient=True) * count,)

    cross = jax.custom_vjp(lambda x: forward(x)[0])
    cross.defvjp(forward, backward)
    return cross(x)


def _count_summed_microbatches(scheme: Scheme, pipeline: Pipeline) -> int:
    """Returns n, by which a microbatch's gradient is divided before it is sent.

    The means over `accumulate`, over replicas and over a ZeRO axis with a codec are
    taken afterwards. That over a `sequence` axis is part of the microbatch's own loss.
    """
    count = pipeline.microbatches * count_devices(scheme, Expert)
    zero = find_strategy(scheme, Zero)
    if zero is not None and zero.compression == NoCompression():
        count *= count_batch_shards(scheme, Zero)
    return count


def _move(tree: Tree, old: str, new: str) -> Tree:
    """Moves the blocks to another path, since a PyTorch model has its own for them."""
    if tree is None or old == new:
        return tree
    moved = {
        new + name[len(old) :] if name.startswith(f"{old}/") else name: leaf
        for name, leaf in flatten_mapping(tree, sep="/").items()
    }
    return unflatten_mapping(moved, sep="/")


def _drop_blocks(tree: Tree) -> Tree:
    return {name: layer for name, layer in tree.items() if name != _BLOCKS}


def _stack(*rows: jax.Array) -> jax.Array:
    return jax.lax.concatenate([row[None] for row in rows], 0)


def _send(
    codec: Any,
    num_senders: int,
    x: jax.Array,
    *,
    activations: jax.Array,
    is_gradient: bool,
) -> jax.Array:
    """Applies `round_trip` within a traced function."""
    shape, dtype = x.shape, x.dtype
    # One sender's array need not have a dim of tokens.
    dim = 1 if num_senders > 1 else 0
    if isinstance(codec, PluginCodec):  # It is JAX code, which a callback may not run.
        parts = jax.lax.split(x, [shape[dim] // num_senders] * num_senders, axis=dim)
        return jax.lax.concatenate(
            [own.round_trip_tokens(codec, p) for p in parts], dim
        )

    def split(octets: Any) -> list[Array]:
        values = np.ascontiguousarray(octets).view(dtype).reshape(shape)
        return np.split(values, num_senders, axis=dim)

    def code(octets: Any, context: Any) -> Array:
        decoded = [
            round_trip(codec, message, is_gradient=is_gradient, activations=own)
            for message, own in zip(split(octets), split(context), strict=True)
        ]
        return np.concatenate(decoded, dim).ravel().view(np.uint8).reshape(octets.shape)

    # The values pass as bytes, because the callback may run on a thread on which fp64
    # is not enabled, and JAX would round them there.
    octets = jax.lax.bitcast_convert_type(x, np.uint8)
    context = jax.lax.bitcast_convert_type(activations, np.uint8)
    like = jax.ShapeDtypeStruct(octets.shape, octets.dtype)
    octets = jax.pure_callback(code, like, octets, context, vmap_method="sequential")
    return jax.lax.bitcast_convert_type(octets, dtype)
