"""ZeRO: shards optimizer state, gradients and parameters.

Each device of the axis takes its own shard of the batch and owns one shard of each
parameter: only the owner updates it and keeps its optimizer state.

    stage 1, 2   g <- reduce-scatter of g/N; the shard is updated; x <- all-gather
    stage 3      x stays sharded: all-gather before use and again for the gradient,
                 whose transpose is the reduce-scatter

The largest dim that N divides is sharded, the first of equal ones. A parameter without
one is replicated, and its gradients are summed. Stage 1 accumulates whole gradients
over microbatches, stages 2 and 3 only shards. The parameters of a layer with the same
element type are sent in one message, since latency dominates for small ones. Frozen
parameters are only sharded at stage 3, and are gathered in separate messages; their
gradients are never sent.

With `compression`, gradients are encoded before sending, and summed by the receiver.
With g_i the whole gradient of device i's share of the batch,

    p_i  = g_i + e_i        e_i <- p_i - C(p_i)
    g[j] = (1/N) sum_i C(p_i)[j]  at the device that owns shard j

A device cuts its gradient into one piece for each owner before encoding, so that no
block spans two pieces. The owner decodes the pieces that it receives and adds them up
in the order of the devices. Parameters are gathered uncompressed. Tensors whose pieces
are smaller than a block, and those of `exclude`, are reduced uncompressed. This works
with codecs that encode each block separately (`cast`, `int8`, `int4`, `qsgd`, `sign`);
others are refused.

Gradients are encoded once per step, after all microbatches. So until then each device
holds whole gradients at every stage, and a residual of the same size with `feedback`.
With other strategies, the codec encodes one device's shard of the gradient; over
`sequence` and `expert`, whole gradients are summed first.

Cost, for V values on a device and M microbatches: 2V(N-1)/N at stage 1, (M+1)V(N-1)/N
at stage 2, and at most 3MV(N-1)/N at stage 3, since parameters that the gradient does
not need are gathered once. With `precision = bf16` stage 3 gathers 2 bytes per value
and reduces 4; at stages 1 and 2 the fp32 parameters are gathered. A device holds the
optimizer's state of V/N values, and at stage 3 V/N parameters between steps. Encoded
gradients of p bytes take p(N-1)/N once per step instead of the gradients' bytes, and 4V
bytes of gradients and 4V of feedback on each device.

Special cases: the result equals that of training on one device, except for the rounding
of a codec.

References: S. Rajbhandari, J. Rasley, O. Ruwase and Y. He, "ZeRO: memory optimizations
toward training trillion parameter models", arXiv 1910.02054, 2019; G. Wang et al.,
"ZeRO++: extremely efficient collective communication for giant model training", arXiv
2306.10209, 2023, for compressed gradients (there in two hops and without feedback).
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.custom_derivatives import custom_vjp

from diamond.compiler.parallelism.layers.precision import (
    move_as_bits,
    round_to_bf16,
    widen_to_fp32,
)
from diamond.compiler.parallelism.layers.remat import checkpoint_policy
from diamond.compiler.plan import MeshAxis, TensorSpec
from diamond.compiler.plan.scopes import SCOPE, strategy_scope
from diamond.dsl import vocabulary
from diamond.dsl.legality.models import get_layer_name

Leaves = list[Any]
Tree = Any

# Functions that only reshape or convert a gathered parameter: their results must not be
# saved for the backward pass either.
_FORMS = {"bitcast_convert_type", "broadcast_in_dim", "convert_element_type"}
_FORMS |= {"dynamic_slice", "reshape", "slice", "split", "squeeze", "transpose"}


class ZeroGroup(NamedTuple):
    """The shards of one axis, inside `shard_map`.

    Attributes:
        axis: Name of the axis.
        size: Devices along it.
        stage: 1, 2 or 3.
        dims: The sharded dim of each parameter; None if it is replicated.
        buckets: The sharded parameters, message by message.
        scope: Name that its collectives carry in compiled programs.
    """

    axis: str
    size: int
    stage: int
    dims: tuple[int | None, ...]
    buckets: tuple[tuple[int, ...], ...]
    scope: str

    def select_shards(self, params: Tree) -> Tree:
        """Returns this device's shards of whole parameters."""
        leaves, tree = jax.tree.flatten(params)
        shards = [
            x
            if dim is None
            else jax.lax.dynamic_slice_in_dim(
                x,
                jax.lax.axis_index(self.axis) * (x.shape[dim] // self.size),
                x.shape[dim] // self.size,
                dim,
            )
            for x, dim in zip(leaves, self.dims, strict=True)
        ]
        return jax.tree.unflatten(tree, shards)

    def all_gather(self, shards: Tree) -> Tree:
        """Returns whole parameters from everyone's shards."""
        return self._map_buckets(shards, self._gather_bucket)

    def all_gather_bf16(self, shards: Tree) -> Tree:
        """Returns whole parameters in bf16; their gradients are summed in fp32."""
        return self._map_buckets(shards, self._gather_bf16)

    def all_gather_without_transpose(
        self, gather: Callable[[Tree], Tree], shards: Tree, slots: Leaves
    ) -> Tree:
        """Gathers parameters so that their whole gradient goes to `slots`.

        Args:
            gather: `all_gather` or `all_gather_bf16`.
            shards: This device's shards; they get no gradient.
            slots: Arrays of the parameters' shapes, whose values are not used.
        """

        def gather_shards(shards: Tree, slots: Leaves) -> Tree:
            del slots
            return gather(shards)

        def backward(_: None, cotangent: Tree) -> tuple[None, Leaves]:
            pairs = zip(jax.tree.leaves(cotangent), slots, strict=True)
            return None, [g.astype(x.dtype) for g, x in pairs]

        gathered = custom_vjp(gather_shards)
        gathered.defvjp(lambda *args: (gather_shards(*args), None), backward)
        return gathered(shards, slots)

    def reduce_scatter(self, gradients: Tree) -> Tree:
        """Returns this device's shards of the sum over devices."""
        return self._map_buckets(self.sum_unsharded(gradients), self._scatter_bucket)

    def sum_unsharded(self, gradients: Tree) -> Tree:
        """Sums the gradients of replicated parameters, and leaves the others."""
        leaves, tree = jax.tree.flatten(gradients)
        with jax.named_scope(self.scope):
            sums = [
                jax.lax.psum(g, self.axis) if dim is None else g
                for g, dim in zip(leaves, self.dims, strict=True)
            ]
        return jax.tree.unflatten(tree, sums)

    def checkpoint(
        self, function: Callable[..., Any], remat: str
    ) -> Callable[..., Any]:
        """Returns a function whose backward pass gathers parameters again."""
        return jax.checkpoint(
            function, policy=checkpoint_policy(remat) or self._is_saveable
        )

    def _is_saveable(self, primitive: Any, *operands: Any, **params: Any) -> bool:
        if primitive.name == "all_gather":
            return (
                self.axis not in params["axis_name"]
            )  # those of other strategies are saved
        if primitive.name == "concatenate":  # of vectors: `pack_shards`
            return bool(operands[0].ndim > 1)
        return primitive.name not in _FORMS

    def _map_buckets(
        self, params: Tree, exchange: Callable[[Leaves, Sequence[int]], Leaves]
    ) -> Tree:
        leaves, tree = jax.tree.flatten(params)
        for indices in self.buckets:
            dims = [dim for i in indices if (dim := self.dims[i]) is not None]
            exchanged = exchange([leaves[i] for i in indices], dims)
            for i, leaf in zip(indices, exchanged, strict=True):
                leaves[i] = leaf
        return jax.tree.unflatten(tree, leaves)

    def _gather_bucket(self, shards: Leaves, dims: Sequence[int]) -> Leaves:
        if len(shards) == 1:
            return [self._gather(shards[0], axis=dims[0], tiled=True)]
        return join_shards(self._gather(pack_shards(shards)), shards, dims)

    def _gather_bf16(self, shards: Leaves, dims: Sequence[int]) -> Leaves:
        def gather_rounded(shards: Leaves) -> Leaves:
            return self._gather_bucket(round_to_bf16(shards), dims)

        def backward(_: None, cotangents: Leaves) -> tuple[Leaves]:
            return (
                self._scatter_bucket(
                    [widen_to_fp32(cotangent) for cotangent in cotangents], dims
                ),
            )

        gathered = custom_vjp(gather_rounded)
        gathered.defvjp(lambda shards: (gather_rounded(shards), None), backward)
        params: Leaves = gathered(shards)
        return params

    def _scatter_bucket(self, leaves: Leaves, dims: Sequence[int]) -> Leaves:
        if len(leaves) == 1:
            return [self._scatter(leaves[0], scatter_dimension=dims[0], tiled=True)]
        rows, shards = split_for_owners(leaves, dims, self.size)
        return unpack_shards(self._scatter(rows), shards)

    def _gather(self, x: Any, **options: Any) -> Any:
        with jax.named_scope(self.scope):
            return move_as_bits(
                lambda x: jax.lax.all_gather(x, self.axis, **options), x
            )

    def _scatter(self, x: Any, **options: Any) -> Any:
        with jax.named_scope(self.scope):
            return jax.lax.psum_scatter(x, self.axis, **options)


def make_zero_group(axis: MeshAxis, tensors: Sequence[TensorSpec]) -> ZeroGroup | None:
    """Returns the shards of an axis of `zero`, or None for other axes."""
    if not isinstance(axis.strategy, vocabulary.Zero) or axis.size == 1:
        return None
    dims: list[int | None] = []
    buckets: dict[tuple[str, str, bool], list[int]] = {}
    for index, tensor in enumerate(tensors):
        cut = [dim for dim, axes in enumerate(tensor.cuts) if axis.name in axes]
        dims.append(cut[0] if cut else None)
        if cut:
            # Latency dominates for small messages, so the parameters of a layer with
            # the same type are sent together. Those without a gradient are separate,
            # since nothing is sent back for them.
            key = get_layer_name(tensor.path), tensor.dtype, tensor.needs_gradient
            buckets.setdefault(key, []).append(index)
    return ZeroGroup(
        axis.name,
        axis.size,
        axis.strategy.stage,
        tuple(dims),
        tuple(map(tuple, buckets.values())),
        SCOPE + strategy_scope(axis),
    )


Arrays = Sequence[jax.Array]


def pack_shards(shards: Arrays) -> jax.Array:
    """Returns arrays of one element type as one vector.

    Example:
        >>> pack_shards([jnp.zeros((2, 3)), jnp.zeros(4)]).shape
        (10,)
    """
    return jnp.concatenate([shard.reshape(-1) for shard in shards])


def unpack_shards(vector: jax.Array, templates: Sequence[Any]) -> list[jax.Array]:
    """Returns the arrays of a packed vector, given templates of their shapes."""
    pieces = _split_vector(vector, templates, 0)
    return [part.reshape(x.shape) for part, x in zip(pieces, templates, strict=True)]


def join_shards(
    rows: jax.Array, shards: Arrays, dims: Sequence[int]
) -> list[jax.Array]:
    """Returns whole arrays from everyone's packed shards.

    Args:
        rows: The vectors, `[devices, values]`.
        shards: The shards of one device.
        dims: The sharded dim of each array.

    Example:
        >>> rows = jnp.stack([pack_shards([jnp.full((2, 1), k)]) for k in range(2)])
        >>> join_shards(rows, [jnp.zeros((2, 1))], [1])[0].tolist()
        [[0, 1], [0, 1]]
    """
    pieces = _split_vector(rows, shards, 1)
    return [
        _join(piece.reshape(len(rows), *shard.shape), dim)
        for piece, shard, dim in zip(pieces, shards, dims, strict=True)
    ]


def split_for_owners(
    wholes: Arrays, dims: Sequence[int], devices: int
) -> tuple[jax.Array, list[Any]]:
    """Returns everyone's packed shards, `[devices, values]`, and the shards' shapes."""
    pieces = [split_dim(x, dim, devices) for x, dim in zip(wholes, dims, strict=True)]
    rows = jnp.concatenate([piece.reshape(devices, -1) for piece in pieces], 1)
    return rows, [jax.ShapeDtypeStruct(p.shape[1:], p.dtype) for p in pieces]


def _split_vector(x: jax.Array, templates: Sequence[Any], dim: int) -> list[jax.Array]:
    ends = list(itertools.accumulate(template.size for template in templates))
    return jnp.split(x, ends[:-1], axis=dim)


def _join(shards: jax.Array, dim: int) -> jax.Array:
    """Joins the shards of all devices, `[devices, ...]`, along one of their dims."""
    whole = jnp.moveaxis(shards, 0, dim)
    return whole.reshape(*whole.shape[:dim], -1, *whole.shape[dim + 2 :])


def split_dim(whole: jax.Array, dim: int, parts: int) -> jax.Array:
    """Splits a dim into equal parts, `[parts, ...]`.

    Example:
        >>> split_dim(jnp.zeros((2, 6)), 1, 3).shape
        (3, 2, 2)
    """
    shape = whole.shape
    split = whole.reshape(*shape[:dim], parts, -1, *shape[dim + 1 :])
    return jnp.moveaxis(split, dim, 0)
