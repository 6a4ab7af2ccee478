"""ZeRO: shards optimizer state, gradients and parameters.

Each of the N devices along the axis processes a different shard of the batch and owns
one shard of every parameter. Only the owner updates a shard and stores its optimizer
state.

    stage 1, 2   reduce-scatter the gradients, update the shard, all-gather the result
    stage 3      store only the shard, and all-gather it in the forward and backward
                 passes; the transposed all-gather reduce-scatters the gradients

A parameter that N does not divide is padded with zeros, which the model, the
optimizer's norms, checkpoints and exports never see. Only a very small one is
replicated instead.

With several axes, as in `zero over node, gpu`, N is the product of their sizes. Each
collective is then one for each axis in turn. Gradients are summed over the innermost
axis first, and parameters are gathered over it last, so that a slower link carries only
a shard. The axes may include those of `sequence` and `expert`, which still divide the
tokens and the batch in their own way. Experts are sharded over the other axes only. In
Python, give each axis an equal `Parallel`.

Stage 1 accumulates full gradients over microbatches, and stages 2 and 3 their shards.
Frozen parameters are sharded at stage 3 only, and their gradients are never sent.

With `compression`, each device encodes the pieces of its gradient, optionally with
error feedback, and their owners average them. Tensors in `exclude` or with shards
smaller than a block are reduced uncompressed, and parameters are always gathered
uncompressed. Only blockwise codecs (`cast`, `int8`, `int4`, `qsgd`, `sign`) are valid.

The codec acts over the outermost axis that ZeRO shares with no other strategy. Encoding
happens once per step, so each device holds full gradients at every stage.

Cost, in values sent per step, for V parameter values on a device and M microbatches:

    stage 1   2 V (N-1)/N
    stage 2   (M+1) V (N-1)/N
    stage 3   3 M V (N-1)/N, or less if the backward pass needs only some parameters

Over each of several axes, N is that axis's size, and V is what the inner ones leave.
With `precision = bf16`, stage 3 gathers 2 bytes per value and reduces 4, while stages 1
and 2 gather fp32 parameters. A device stores optimizer state for V/N values, and at
stage 3 only V/N parameters. Gradients encoded to p bytes cost p (N-1)/N per step, and
4 V bytes of memory each for gradients and feedback.

Special cases: the result equals single-device training, except for codec error.

A run usually resumes with another number of shards. But if an outer axis exchanges with
`powersgd` or `gradiveq`, the codec keeps its state for each shard, so the run resumes
only on its original mesh.

References: S. Rajbhandari et al., "ZeRO: memory optimizations toward training trillion
parameter models", arXiv 1910.02054, 2019; G. Wang et al., "ZeRO++: extremely efficient
collective communication for giant model training", arXiv 2306.10209, 2023, for
compressed gradients (there in two hops and without feedback).

Implementation: A parameter is sharded along its largest dim divisible by N (the first,
on ties). If there is none, zeros are appended to the dim that needs the smallest share
of them. A codec encodes this padding with the rest of a shard, and what it makes of it
is dropped. A parameter with fewer than 256 values is not padded, but replicated, and
its gradient is all-reduced.

Small parameters of one dtype are sent together as a bucket: at stage 3 those of a
layer, and otherwise those of many layers.

`zero_compressed.py` has the compression. An owner averages the decoded pieces in rank
order.

Encoding follows all microbatches, and the sums over ZeRO's other axes, `sequence` and
`expert`. If other strategies also shard a parameter, a device's full gradient is that
of its shard under those strategies.
"""

import itertools
import math
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.backend.labels import label
from diamond.compiler.exchange.contract import Leaves, Tree
from diamond.compiler.exchange.payloads.bucket import round_up
from diamond.compiler.kernels.precision import (
    move_as_bits,
    round_to_bf16,
    widen_to_fp32,
)
from diamond.compiler.parallelism.layers.group import DeviceGroup, apply_linear
from diamond.compiler.parallelism.layers.remat import (
    make_checkpoint_policy,
    saves_activations,
)
from diamond.compiler.parallelism.padding import resize_array
from diamond.compiler.parallelism.sharding import find_full_tensor, select_zero_axes
from diamond.compiler.plan import MeshAxis, TensorSpec, list_zero_axes
from diamond.compiler.plan.scopes import SCOPE
from diamond.dsl.legality.layers import get_layer_name

# A larger array leaves its bucket and is sent alone. It gains little from sharing a
# message, and flattening it changes its tiling, which XLA's TPU compiler needs minutes
# for. The buckets of a codec are not affected.
MAX_PACKED_VALUES = 2**18
# A bucket is sent in parts of at most this many values, which bounds the memory for its
# packed copy.
MAX_MESSAGE_VALUES = 2**22


class ZeroCut(NamedTuple):
    """How ZeRO shards one parameter.

    Attributes:
        groups: The axes over which its gradient is summed, in that order. The shard of
            a device has the row-major index of its ranks along them.
        dim: The dim that they cut, or None if the parameter is replicated.
        length: The length of that dim before it is padded.
        is_exact: Whether it is gathered with all its bits, even under bf16.
    """

    groups: tuple[DeviceGroup, ...]
    dim: int | None = None
    length: int = 0
    is_exact: bool = False

    @property
    def num_shards(self) -> int:
        """The number of devices along the axes."""
        return math.prod(group.size for group in self.groups)

    @property
    def rank(self) -> jax.Array:
        """The index of this device's shard, `int32[]`."""
        rank = self.groups[0].rank
        for group in self.groups[1:]:
            rank = rank * group.size + group.rank
        return rank

    def pad(self, x: jax.Array) -> jax.Array:
        """Appends the zeros that make a full parameter or gradient divisible."""
        return self._resize(x, round_up(self.length, self.num_shards))

    def crop(self, x: jax.Array) -> jax.Array:
        """Inverts `pad`."""
        return self._resize(x, self.length)

    def _resize(self, x: jax.Array, length: int) -> jax.Array:
        shape = (length if dim == self.dim else n for dim, n in enumerate(x.shape))
        resized: jax.Array = resize_array(x, tuple(shape))
        return resized


@dataclass(frozen=True)
class ZeroGroup:
    """The devices along ZeRO's axes. Methods must run inside `shard_map`.

    Pytree arguments must flatten to one leaf per parameter, in the order of `cuts`.

    Attributes:
        groups: The devices along each axis, in the order in which gradients are summed.
        stage: ZeRO stage, 1, 2 or 3.
        cuts: How each parameter is sharded.
        buckets: Leaf indices of the sharded parameters, in groups that may share a
            collective.
    """

    groups: tuple[DeviceGroup, ...]
    stage: int
    cuts: tuple[ZeroCut, ...]
    buckets: tuple[tuple[int, ...], ...]

    @property
    def axes(self) -> tuple[str, ...]:
        """The names of the axes."""
        return tuple(group.axis for group in self.groups)

    def sum_replicated(self, gradients: Tree) -> Tree:
        """All-reduces the gradients of the parameters that ZeRO does not shard."""
        for group in self.groups:
            skips = [x.dim is not None or group not in x.groups for x in self.cuts]
            gradients = group.sum_unsharded(gradients, skips)
        return gradients

    def select(self, indices: Sequence[int]) -> ZeroGroup:
        """Returns the group for a tree of only the given leaves."""
        positions = {index: position for position, index in enumerate(indices)}
        buckets = ([positions[i] for i in b if i in positions] for b in self.buckets)
        return replace(
            self,
            cuts=tuple(self.cuts[index] for index in indices),
            buckets=tuple(map(tuple, filter(None, buckets))),
        )

    def select_shards(self, params: Tree) -> Tree:
        """Slices this device's shards from full parameters, without communication."""
        leaves, treedef = jax.tree.flatten(params)
        for i, (x, cut) in enumerate(zip(leaves, self.cuts, strict=True)):
            if cut.dim is not None:
                x = cut.pad(x)
                size = x.shape[cut.dim] // cut.num_shards
                start = cut.rank * size
                leaves[i] = jax.lax.dynamic_slice_in_dim(x, start, size, cut.dim)
        return jax.tree.unflatten(treedef, leaves)

    def all_gather(self, shards: Tree) -> Tree:
        """Assembles the full parameters from the shards of all devices."""
        return self._map_buckets(shards, _gather_bucket)

    def all_gather_bf16(self, shards: Tree) -> Tree:
        """Rounds shards to bf16 and gathers them. The VJP reduce-scatters in fp32."""
        return self._map_buckets(shards, _gather_bucket_bf16)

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
        return self._map_buckets(gradients, _scatter_bucket)

    def checkpoint(self, loss_fn: Callable[..., Any], remat: str) -> Callable[..., Any]:
        """Wraps a stage 3 loss so that its backward pass gathers parameters again."""
        # A remat policy saves named values only, which already excludes parameters.
        policy = make_checkpoint_policy(remat) or self._is_saveable
        return jax.checkpoint(loss_fn, policy=policy)

    def _is_saveable(self, primitive: Any, *operands: Any, **params: Any) -> bool:
        """Like `saves_activations`, but keeps what other axes have gathered."""
        if primitive.name == "all_gather":
            return not any(axis in params["axis_name"] for axis in self.axes)
        return saves_activations(primitive, *operands, **params)

    def _map_buckets(
        self, params: Tree, collective: Callable[[Leaves, Sequence[ZeroCut]], Leaves]
    ) -> Tree:
        """Applies `collective(leaves, cuts)` per bucket. Other leaves pass through."""
        leaves, treedef = jax.tree.flatten(params)
        for bucket in self.buckets:
            for part in _split_bucket({i: leaves[i].size for i in bucket}):
                cuts = [self.cuts[i] for i in part]
                results = collective([leaves[i] for i in part], cuts)
                for i, leaf in zip(part, results, strict=True):
                    leaves[i] = leaf
        return jax.tree.unflatten(treedef, leaves)


def _gather_bucket(shards: Leaves, cuts: Sequence[ZeroCut]) -> Leaves:
    """All-gathers several shards along their dims, in one collective for each axis."""
    groups = cuts[0].groups[::-1]
    if len(shards) == 1:
        [x], [cut] = shards, cuts
        for group in groups:
            x = _gather(group, x, axis=cut.dim, tiled=True)
        return [cut.crop(x)]
    # Gathering the packed shards gives one row per device, `[N, values]`.
    rows = _gather(groups[0], jnp.concatenate([shard.reshape(-1) for shard in shards]))
    for group in groups[1:]:
        rows = _gather(group, rows, tiled=True)
    pairs = zip(_unpack(rows, [shard.shape for shard in shards]), cuts, strict=True)
    return [cut.crop(_merge_shards(x, cut.dim)) for x, cut in pairs]


def _gather_bucket_bf16(shards: Leaves, cuts: Sequence[ZeroCut]) -> Leaves:
    narrow = list if cuts[0].is_exact else round_to_bf16
    return apply_linear(
        lambda shards: _gather_bucket(narrow(shards), cuts),
        lambda grads: _scatter_bucket([widen_to_fp32(g) for g in grads], cuts),
        shards,
    )


def _scatter_bucket(gradients: Leaves, cuts: Sequence[ZeroCut]) -> Leaves:
    """Reduce-scatters several arrays in one collective for each axis."""
    padded = [cut.pad(x) for x, cut in zip(gradients, cuts, strict=True)]
    return scatter_padded(padded, [cut.dim for cut in cuts], cuts[0].groups)


def scatter_padded(
    leaves: Leaves, dims: Sequence[Any], groups: Sequence[DeviceGroup]
) -> Leaves:
    """Reduce-scatters arrays along dims that `groups` divide, over each in turn."""
    if len(leaves) == 1:
        [x], [dim] = leaves, dims
        for group in groups:
            x = _scatter(group, x, scatter_dimension=dim, tiled=True)
        return [x]
    # Row j of the `[N, values]` operand packs all shards that device j owns.
    count = math.prod(group.size for group in groups)
    stacks = [stack_shards(x, dim, count) for x, dim in zip(leaves, dims, strict=True)]
    rows = jnp.concatenate([x.reshape(count, -1) for x in stacks], axis=1)
    for group in groups[:-1]:
        rows = _scatter(group, rows, tiled=True)
    return list(_unpack(_scatter(groups[-1], rows), [x.shape[1:] for x in stacks]))


def _gather(group: DeviceGroup, x: jax.Array, **kwargs: Any) -> jax.Array:
    all_gather = partial(jax.lax.all_gather, axis_name=group.axis, **kwargs)
    with jax.named_scope(group.scope), label("holds", "params"):
        return move_as_bits(all_gather, x)


def _scatter(group: DeviceGroup, x: jax.Array, **kwargs: Any) -> Any:
    with jax.named_scope(group.scope), label("holds", "grads"):
        return jax.lax.psum_scatter(x, group.axis, **kwargs)


def make_zero_group(
    axes: Sequence[MeshAxis],
    tensors: Sequence[TensorSpec],
    unreduced: Collection[int] = (),
) -> ZeroGroup | None:
    """Groups the parameters that ZeRO shards into buckets.

    Args:
        axes: The mesh axes, outermost first.
        tensors: Parameter specs in leaf order, as returned by `shard_tensors`.
        unreduced: The leaves of replicated parameters whose gradients the caller sums.

    Returns:
        The group, or None if ZeRO has no axis that is larger than 1.
    """
    zero_axes = list_zero_axes(axes)
    if not zero_axes:
        return None
    groups = {
        axis.name: DeviceGroup(axis.name, axis.size, f"{SCOPE}{axis.name}.zero")
        for axis in zero_axes
    }

    def find_cut(index: int, tensor: TensorSpec) -> ZeroCut:
        own = () if index in unreduced else select_zero_axes(tensor, axes)
        own_groups = tuple(groups[axis.name] for axis in own)
        for dim, names in enumerate(tensor.cuts):
            if own and own[0].name in names:
                length = find_full_tensor(tensor, axes).shape[dim]
                return ZeroCut(own_groups, dim, length, tensor.is_exact)
        return ZeroCut(own_groups, is_exact=tensor.is_exact)

    cuts = tuple(itertools.starmap(find_cut, enumerate(tensors)))
    settings = zero_axes[0].zero
    assert settings is not None
    # Stage 3 gathers each layer only when a pass needs it.
    buckets = fill_buckets(tensors, cuts, by_layer=settings.stage == 3)
    return ZeroGroup(tuple(groups.values()), settings.stage, cuts, buckets)


def fill_buckets(
    tensors: Sequence[TensorSpec], cuts: Sequence[ZeroCut], *, by_layer: bool
) -> tuple[tuple[int, ...], ...]:
    """Groups the shards that may share a message, as latency dominates small ones."""
    buckets: dict[Hashable, list[int]] = {}
    for index, (tensor, cut) in enumerate(zip(tensors, cuts, strict=True)):
        if cut.dim is None:
            continue
        layer = get_layer_name(tensor.path) if by_layer else ""
        # Parameters without a gradient stay apart, as they need no reduce-scatter.
        key = layer, tensor.dtype, tensor.needs_gradient, cut.groups, cut.is_exact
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


def stack_shards(x: jax.Array, dim: Any, num_shards: int) -> jax.Array:
    """Splits `x` along `dim` and stacks the shards on a new leading dim.

    Example:
        >>> stack_shards(jnp.zeros((2, 6)), dim=1, num_shards=3).shape
        (3, 2, 2)
    """
    x = x.reshape(*x.shape[:dim], num_shards, -1, *x.shape[dim + 1 :])
    return jnp.moveaxis(x, dim, 0)


def _merge_shards(shards: jax.Array, dim: Any) -> jax.Array:
    """Inverts `stack_shards`."""
    x = jnp.moveaxis(shards, 0, dim)
    return x.reshape(*x.shape[:dim], -1, *x.shape[dim + 2 :])


def _unpack(x: jax.Array, shapes: Sequence[tuple[int, ...]]) -> Iterator[jax.Array]:
    """Splits `[..., values]` into one array `[..., *shape]` per shape."""
    ends = list(itertools.accumulate(map(math.prod, shapes)))
    for flat, shape in zip(jnp.split(x, ends[:-1], axis=-1), shapes, strict=True):
        yield flat.reshape(*x.shape[:-1], *shape)
