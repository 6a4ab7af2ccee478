"""Adapts the Flax layers whose result would depend on how a batch is sharded.

    nnx.BatchNorm            pools its statistics over devices, weighted by any `mask`
    nnx.Dropout              with the first dim in `broadcast_dims`, and
    nnx.MultiHeadAttention   with `broadcast_dropout`, draw one mask for all examples

A device with a single example cannot tell a shared mask from that example's own by its
shape, so these layers say which one they draw.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.parallelism.rows import RowSubset
from diamond.runtime.core.models.example_keys import make_shared_key


class PoolsVariables(nnx.Module):
    """A module that itself keeps its `nnx.BatchStat`s equal along `pooled_axes`."""

    pooled_axes: tuple[str, ...]

    def list_unpooled(self) -> set[tuple[str, ...]]:
        """Returns the paths of those that it may write from one device's examples."""
        return set()


def adapt_layers(module: Any, statistics_axes: tuple[str, ...]) -> None:
    """Adapts, in place, the layers of a module that was rebuilt for one microbatch.

    Args:
        module: A temporary copy of the model, which its author never sees again.
        statistics_axes: Mesh axes over which batch statistics are pooled.
    """
    for _, layer in nnx.iter_graph(module):
        if isinstance(layer, nnx.MultiHeadAttention) and layer.deterministic is None:
            layer.deterministic = False  # Flax leaves the default to `module.train()`.
        if isinstance(layer, PoolsVariables):
            layer.pooled_axes = statistics_axes
        elif isinstance(layer, nnx.BatchNorm):
            layer.axis_name = statistics_axes or None  # type: ignore[assignment]
            if statistics_axes:
                _override_call(layer, _PooledBatchNorm)
        elif isinstance(layer, nnx.Dropout) and layer.broadcast_dims:
            _override_call(layer, _BroadcastDropout)
        # A user's `attention_fn` may ignore `broadcast_dropout`.
        elif (
            isinstance(layer, nnx.MultiHeadAttention)
            and layer.attention_fn is nnx.dot_product_attention
            and layer.broadcast_dropout
        ):
            layer.attention_fn = _attend_with_shared_mask


def _attend_with_shared_mask(*args: Any, **kwargs: Any) -> Any:
    if kwargs.get("dropout_rng") is not None:
        kwargs["dropout_rng"] = make_shared_key(kwargs["dropout_rng"])
    return nnx.dot_product_attention(*args, **kwargs)


class _BroadcastDropout(nnx.Dropout):
    """Draws from a shared key if the mask is broadcast over the examples."""

    def __call__(
        self, inputs: Any, *, deterministic: bool | None = None, rngs: Any = None
    ) -> jax.Array:
        is_off = self.deterministic if deterministic is None else deterministic
        is_shared = not {0, -jnp.ndim(inputs)}.isdisjoint(self.broadcast_dims)
        if is_shared and not is_off and 0 < self.rate < 1:
            rngs = self.rngs if rngs is None else rngs
            if isinstance(rngs, nnx.Rngs):
                rngs = rngs[self.rng_collection]
            if isinstance(rngs, nnx.RngStream):
                rngs = rngs()
            if isinstance(rngs, jax.Array):
                rngs = make_shared_key(rngs)
        return super().__call__(inputs, deterministic=deterministic, rngs=rngs)


class _PooledBatchNorm(nnx.BatchNorm):
    """Pools masked statistics as sums and counts.

    Flax averages the devices' means, which is right only if their counts are equal.
    """

    def __call__(
        self, x: Any, use_running_average: bool | None = None, *, mask: Any = None
    ) -> Any:
        if use_running_average is None:
            use_running_average = self.use_running_average
        if mask is None or use_running_average in (True, None):
            return super().__call__(x, use_running_average, mask=mask)

        scale, bias = (None if p is None else p[...] for p in (self.scale, self.bias))
        arrays = x, self.mean[...], self.var[...], scale, bias
        x, _, _, scale, bias = self.promote_dtype(arrays, dtype=self.dtype)
        axis: Any = self.axis
        features = {dim % x.ndim for dim in ((axis,) if jnp.isscalar(axis) else axis)}
        dims = tuple(dim for dim in range(x.ndim) if dim not in features)
        wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))

        def pool_means(*arrays: jax.Array) -> jax.Array:
            sums = [a.sum(dims, where=mask) for a in (*arrays, jnp.ones_like(wide))]
            pooled: jax.Array = jax.lax.psum(
                jnp.stack(sums),
                self.axis_name,
                axis_index_groups=self.axis_index_groups,
            )
            return pooled[:-1] / pooled[-1]

        if self.use_fast_variance:
            mean, mean_square = pool_means(wide, wide**2)
            variance = jnp.maximum(0.0, mean_square - mean**2)
        else:
            [mean] = pool_means(wide)
            [variance] = pool_means((wide - jnp.expand_dims(mean, dims)) ** 2)
        for average, value in ((self.mean, mean), (self.var, variance)):
            moved = self.momentum * average[...] + (1 - self.momentum) * value
            average[...] = jax.lax.stop_gradient(moved)

        shape = [1 if dim in dims else size for dim, size in enumerate(x.shape)]
        factor = jax.lax.rsqrt(variance + self.epsilon).reshape(shape)
        if scale is not None:
            factor *= scale.reshape(shape)
        normed = (wide - mean.reshape(shape)) * factor
        if bias is not None:
            normed += bias.reshape(shape)
        return normed.astype(x.dtype)


def widen_layers(module: nnx.Module) -> None:
    """Makes the layers that remember a dtype follow parameters widened to fp64."""
    if not jax.config.read("jax_enable_x64"):
        return
    for _, layer in nnx.iter_graph(module):
        if isinstance(layer, nnx.RNNCellBase | nnx.Embed):
            params = jax.tree.leaves(nnx.state(layer, nnx.Param))
            # An `nnx.Embed` rounds its rows to `dtype`. A cell creates its first carry
            # in `param_dtype`, and a scan must keep that type.
            name = "dtype" if isinstance(layer, nnx.Embed) else "param_dtype"
            if hasattr(layer, name) and any(p.dtype == jnp.float64 for p in params):
                setattr(layer, name, jnp.float64)


def find_tables(module: nnx.Module) -> tuple[tuple[Any, ...], ...]:
    """Returns the paths of the parameters of a module's `nnx.Embed` layers."""
    nodes = list(nnx.iter_graph(module))
    # By identity, since a table that layers share is stored under only one path.
    tables = {id(node.embedding) for _, node in nodes if isinstance(node, nnx.Embed)}
    return tuple(p for p, x in nodes if id(x) in tables and isinstance(x, nnx.Param))


def adapt_tables(module: Any) -> None:
    """Lets each `nnx.Embed` of a rebuilt module that holds a `RowSubset` look it up."""
    for _, layer in nnx.iter_graph(module):
        if isinstance(layer, nnx.Embed) and isinstance(
            layer.embedding.get_value(), RowSubset
        ):
            _override_call(layer, _SubsetEmbed)


class _SubsetEmbed(nnx.Embed):
    """Has only the rows that the step has fetched."""

    def __call__(self, inputs: Any, out_sharding: Any = None) -> jax.Array:
        if not jnp.issubdtype(inputs.dtype, jnp.integer):
            raise ValueError(f"`nnx.Embed` looks up integers, not {inputs.dtype}")
        subset: Any = self.embedding.get_value()
        (rows,) = self.promote_dtype(
            (subset.look_up(inputs),), dtype=self.dtype, inexact=False
        )
        return jnp.asarray(rows)


def _override_call(layer: nnx.Module, override: type) -> None:
    object.__setattr__(layer, "__class__", _insert_class(type(layer), override))


@functools.cache
def _insert_class(cls: type, override: type) -> type:
    """Returns `cls` with `override` directly above the Flax layer that both extend.

    A user's subclass thus keeps its `__call__`, and reaches `override` by `super()`.
    """
    bases = (override,) if issubclass(override, cls) else (cls, override)
    return derive_class(cls, bases, {})


def derive_class(cls: type, bases: tuple[type, ...], members: dict[str, Any]) -> type:
    """Returns a new class of modules with the name and the kind of `cls`."""
    # Flax's metaclass takes `pytree` from the class statement, not from the bases.
    is_pytree = getattr(cls, "_pytree__is_pytree", True)
    metaclass: Any = type(cls)
    inserted: type = metaclass(cls.__name__, bases, members, pytree=is_pytree)
    return inserted
