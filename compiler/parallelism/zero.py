"""ZeRO: shards optimizer state, gradients and parameters.

Each of the N devices along the axis processes a different shard of the batch and owns
one shard of every parameter. Only the owner updates a shard and stores its optimizer
state.

    stage 1, 2   reduce-scatter the gradients, update the shard, all-gather the result
    stage 3      store only the shard, and all-gather it in the forward and backward
                 passes; the transposed all-gather reduce-scatters the gradients

A parameter is sharded along its largest dim divisible by N (the first, on ties). If
there is none, the parameter is replicated and its gradient all-reduced. Stage 1
accumulates full gradients over microbatches, while stages 2 and 3 accumulate shards.
Small parameters of one dtype are sent together as a bucket: at stage 3 those of a
layer, and otherwise those of many layers. Frozen parameters are sharded at stage 3
only, in separate buckets, and their gradients are never sent.

With `compression` (see `zero_compressed.py`), each device splits its gradient by owner
and encodes the pieces, optionally with error feedback. The owner decodes the pieces
that it receives and averages them in rank order. Tensors in `exclude` or with
shards smaller than a block are reduced uncompressed, and parameters are always gathered
uncompressed. Only blockwise codecs (`cast`, `int8`, `int4`, `qsgd`, `sign`) are valid.

Encoding happens once per step, after all microbatches and after any sum over `sequence`
or `expert` axes. Each device therefore holds full gradients at every stage, plus an
equally large residual with `feedback`. If other strategies also shard a parameter,
"full" refers to the device's shard under those strategies.

Cost, in values sent per step, for V parameter values on a device and M microbatches:

    stage 1   2 V (N-1)/N
    stage 2   (M+1) V (N-1)/N
    stage 3   3 M V (N-1)/N, or less if the backward pass needs only some parameters

With `precision = bf16`, stage 3 gathers 2 bytes per value and reduces 4, while stages 1
and 2 gather fp32 parameters. A device stores optimizer state for V/N values, and at
stage 3 only V/N parameters. Gradients encoded to p bytes cost p (N-1)/N per step, and
4 V bytes of memory each for gradients and feedback.

Special cases: the result equals single-device training, except for codec error.

A run usually resumes with another number of shards. But if an outer axis exchanges with
`powersgd` or `gradiveq`, the codec keeps its state for each shard, so the run resumes
only on its original mesh.

References: S. Rajbhandari, J. Rasley, O. Ruwase and Y. He, "ZeRO: memory optimizations
toward training trillion parameter models", arXiv 1910.02054, 2019; G. Wang et al.,
"ZeRO++: extremely efficient collective communication for giant model training", arXiv
2306.10209, 2023, for compressed gradients (there in two hops and without feedback).
"""

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.parallelism.layers.group import DeviceGroup, apply_linear
from diamond.compiler.parallelism.layers.precision import (
    move_as_bits,
    round_to_bf16,
    widen_to_fp32,
)
from diamond.compiler.parallelism.layers.remat import (
    make_checkpoint_policy,
    saves_activations,
)
from diamond.compiler.plan import MeshAxis, TensorSpec
from diamond.compiler.plan.scopes import SCOPE, name_strategy_scope
from diamond.dsl import vocabulary
from diamond.dsl.legality.layers import get_layer_name

# A larger array leaves its bucket and is sent alone. It gains little from sharing a
# message, and flattening it changes its tiling, which XLA's TPU compiler needs minutes
# for. The buckets of a codec are not affected.
MAX_PACKED_VALUES = 2**18
# A bucket is sent in parts of at most this many values, which bounds the memory for its
# packed copy.
MAX_MESSAGE_VALUES = 2**22


@dataclass(frozen=True)
class ZeroGroup(DeviceGroup):
    """The devices along a ZeRO axis. Methods must run inside `shard_map`.

    Pytree arguments must flatten to one leaf per parameter, in the order of `dims`.

    Attributes:
        stage: ZeRO stage, 1, 2 or 3.
        dims: Sharded dim of each parameter, or None if the parameter is replicated.
        buckets: Leaf indices of the sharded parameters, in groups that may share a
            collective.
        unreduced: Those of replicated parameters whose gradients the caller sums.
    """

    stage: int
    dims: tuple[int | None, ...]
    buckets: tuple[tuple[int, ...], ...]
    unreduced: tuple[int, ...] = ()

    def sum_replicated(self, gradients: Tree) -> Tree:
        """All-reduces the gradients of the parameters that the axis does not shard."""
        skips = [d is not None or i in self.unreduced for i, d in enumerate(self.dims)]
        return self.sum_unsharded(gradients, skips)

    def get_dims(self, indices: Sequence[int]) -> tuple[int, ...]:
        """Returns the sharded dim of each parameter in a bucket."""
        dims = [self.dims[index] for index in indices]
        return tuple(dim for dim in dims if dim is not None)

    def select(self, indices: Sequence[int]) -> "ZeroGroup":
        """Returns the group for a tree of only the given leaves."""
        positions = {index: position for position, index in enumerate(indices)}
        buckets = ([positions[i] for i in b if i in positions] for b in self.buckets)
        return replace(
            self,
            unreduced=tuple(positions[i] for i in self.unreduced if i in positions),
            dims=tuple(self.dims[index] for index in indices),
            buckets=tuple(map(tuple, filter(None, buckets))),
        )

    def select_shards(self, params: Tree) -> Tree:
        """Slices this device's shards from full parameters, without communication."""
        leaves, treedef = jax.tree.flatten(params)
        for i, (x, dim) in enumerate(zip(leaves, self.dims, strict=True)):
            if dim is not None:
                size = x.shape[dim] // self.size
                leaves[i] = jax.lax.dynamic_slice_in_dim(x, self.rank * size, size, dim)
        return jax.tree.unflatten(treedef, leaves)

    def all_gather(self, shards: Tree) -> Tree:
        """Assembles the full parameters from the shards of all devices."""
        return self._map_buckets(shards, self._gather_bucket)

    def all_gather_bf16(self, shards: Tree) -> Tree:
        """Rounds shards to bf16 and gathers them. The VJP reduce-scatters in fp32."""
        return self._map_buckets(shards, self._gather_bucket_bf16)

    def all_gather_without_transpose(
        self, gather: Callable[[Tree], Tree], shards: Tree, placeholders: Tree
    ) -> Tree:
        """Gathers parameters and routes their unreduced gradients to `placeholders`.

        Compression needs each device's full local gradient, which the ordinary
        transpose of an all-gather would reduce-scatter.

        Args:
            gather: `all_gather` or `all_gather_bf16`.
            shards: Local parameter shards. They receive no gradient.
            placeholders: Arrays with the full parameter shapes to differentiate with
                respect to. The values are ignored.
        """
        dtypes = jax.tree.map(lambda x: x.dtype, placeholders)

        def backward(_: None, cotangent: Tree) -> tuple[None, Tree]:
            return None, jax.tree.map(jax.lax.convert_element_type, cotangent, dtypes)

        gather_fn = custom_vjp(lambda shards, _: gather(shards))
        gather_fn.defvjp(lambda shards, _: (gather(shards), None), backward)
        return gather_fn(shards, placeholders)

    def reduce_scatter(self, gradients: Tree) -> Tree:
        """Sums full gradients across devices and returns this device's shards."""
        gradients = self.sum_replicated(gradients)
        return self._map_buckets(gradients, self._scatter_bucket)

    def checkpoint(self, loss_fn: Callable[..., Any], remat: str) -> Callable[..., Any]:
        """Wraps a stage 3 loss so that its backward pass gathers parameters again."""
        # A remat policy saves named values only, which already excludes parameters.
        policy = make_checkpoint_policy(remat) or self._is_saveable
        return jax.checkpoint(loss_fn, policy=policy)

    def _is_saveable(self, primitive: Any, *operands: Any, **params: Any) -> bool:
        """Like `saves_activations`, but keeps what other axes have gathered."""
        if primitive.name == "all_gather":
            return self.axis not in params["axis_name"]
        return saves_activations(primitive, *operands, **params)

    def _map_buckets(
        self, params: Tree, collective: Callable[[Leaves, Sequence[int]], Leaves]
    ) -> Tree:
        """Applies `collective(leaves, dims)` per bucket. Other leaves pass through."""
        leaves, treedef = jax.tree.flatten(params)
        for bucket in self.buckets:
            for part in _split_bucket({i: leaves[i].size for i in bucket}):
                results = collective([leaves[i] for i in part], self.get_dims(part))
                for i, leaf in zip(part, results, strict=True):
                    leaves[i] = leaf
        return jax.tree.unflatten(treedef, leaves)

    def _gather_bucket(self, shards: Leaves, dims: Sequence[int]) -> Leaves:
        """All-gathers several shards in one collective, each along its dim."""
        if len(shards) == 1:
            return [self._gather(shards[0], axis=dims[0], tiled=True)]
        # Gathering the packed shards gives one row per device, `[N, values]`.
        rows = self._gather(jnp.concatenate([shard.reshape(-1) for shard in shards]))
        stacks = _unpack(rows, [shard.shape for shard in shards])
        return [_merge_shards(x, dim) for x, dim in zip(stacks, dims, strict=True)]

    def _gather_bucket_bf16(self, shards: Leaves, dims: Sequence[int]) -> Leaves:
        return apply_linear(
            lambda shards: self._gather_bucket(round_to_bf16(shards), dims),
            lambda grads: self._scatter_bucket([widen_to_fp32(g) for g in grads], dims),
            shards,
        )

    def _scatter_bucket(self, leaves: Leaves, dims: Sequence[int]) -> Leaves:
        """Reduce-scatters several arrays in one collective, each along its dim."""
        if len(leaves) == 1:
            return [self._scatter(leaves[0], scatter_dimension=dims[0], tiled=True)]
        # Row j of the `[N, values]` operand packs all shards that device j owns.
        pairs = zip(leaves, dims, strict=True)
        stacks = [stack_shards(x, dim, self.size) for x, dim in pairs]
        rows = jnp.concatenate([x.reshape(self.size, -1) for x in stacks], axis=1)
        return list(_unpack(self._scatter(rows), [x.shape[1:] for x in stacks]))

    def _gather(self, x: jax.Array, **kwargs: Any) -> jax.Array:
        all_gather = partial(jax.lax.all_gather, axis_name=self.axis, **kwargs)
        with jax.named_scope(self.scope):
            return move_as_bits(all_gather, x)

    def _scatter(self, x: jax.Array, **kwargs: Any) -> Any:
        with jax.named_scope(self.scope):
            return jax.lax.psum_scatter(x, self.axis, **kwargs)


def make_zero_group(axis: MeshAxis, tensors: Sequence[TensorSpec]) -> ZeroGroup:
    """Groups the parameters sharded over a ZeRO axis into buckets.

    Args:
        axis: Mesh axis with the `zero` strategy.
        tensors: Parameter specs in leaf order, as returned by `shard_tensors`.
    """
    assert isinstance(axis.strategy, vocabulary.Zero)
    dims = [
        next((d for d, axes in enumerate(tensor.cuts) if axis.name in axes), None)
        for tensor in tensors
    ]
    sharded = [index for index, dim in enumerate(dims) if dim is not None]
    return ZeroGroup(
        axis=axis.name,
        size=axis.size,
        scope=SCOPE + name_strategy_scope(axis),
        stage=axis.strategy.stage,
        dims=tuple(dims),
        # Stage 3 gathers each layer only when a pass needs it.
        buckets=fill_buckets(tensors, sharded, by_layer=axis.strategy.stage == 3),
    )


def fill_buckets(
    tensors: Sequence[TensorSpec], indices: Iterable[int], *, by_layer: bool
) -> tuple[tuple[int, ...], ...]:
    """Groups the leaves that may share a message, as latency dominates small ones."""
    buckets: dict[tuple[str, str, bool], list[int]] = {}
    for index in indices:
        tensor = tensors[index]
        layer = get_layer_name(tensor.path) if by_layer else ""
        # Parameters without a gradient stay apart, as they need no reduce-scatter.
        key = layer, tensor.dtype, tensor.needs_gradient
        buckets.setdefault(key, []).append(index)
    return tuple(map(tuple, buckets.values()))


def _split_bucket(sizes: Mapping[int, int]) -> list[list[int]]:
    """Returns the leaves of each message, given the number of values in each leaf."""
    packed: list[list[int]] = []
    room = 0
    for index, size in sizes.items():
        if size <= MAX_PACKED_VALUES:
            if not packed or size > room:
                packed.append([])
                room = MAX_MESSAGE_VALUES
            packed[-1].append(index)
            room -= size
    return packed + [[i] for i, size in sizes.items() if size > MAX_PACKED_VALUES]


def stack_shards(x: jax.Array, dim: int, num_shards: int) -> jax.Array:
    """Splits `x` along `dim` and stacks the shards on a new leading dim.

    Example:
        >>> stack_shards(jnp.zeros((2, 6)), dim=1, num_shards=3).shape
        (3, 2, 2)
    """
    x = x.reshape(*x.shape[:dim], num_shards, -1, *x.shape[dim + 1 :])
    return jnp.moveaxis(x, dim, 0)


def _merge_shards(shards: jax.Array, dim: int) -> jax.Array:
    """Inverts `stack_shards`."""
    x = jnp.moveaxis(shards, 0, dim)
    return x.reshape(*x.shape[:dim], -1, *x.shape[dim + 2 :])


def _unpack(x: jax.Array, shapes: Sequence[tuple[int, ...]]) -> Iterator[jax.Array]:
    """Splits `[..., values]` into one array `[..., *shape]` per shape."""
    ends = list(itertools.accumulate(map(math.prod, shapes)))
    for flat, shape in zip(jnp.split(x, ends[:-1], axis=-1), shapes, strict=True):
        yield flat.reshape(*x.shape[:-1], *shape)
