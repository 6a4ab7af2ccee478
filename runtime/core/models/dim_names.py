"""Reads the logical dim names of NNX parameters from their metadata.

Tensor parallelism selects the dims to shard by name, such as `mlp`, `heads` or `vocab`.
Built-in layers store these names in the metadata entry `dims`. User-defined models can
supply the same names through Flax's sharding annotations (`out_sharding`). These may
also name mesh axes, whose meaning depends on the scheme and is resolved with it.
"""

import warnings
from typing import Any

from flax import nnx
from flax.core.meta import Partitioned
from jax.sharding import PartitionSpec

from diamond.dsl.diagnostics.wording import find_nearest
from diamond.dsl.vocabulary.parallelism import (
    ANNOTATED_EXPERT,
    SHARDED_DIMS,
    UNSHARDED_DIMS,
)

# Candidates for spelling suggestions. `head_dim` is included so that it is not reported
# as a typo for `heads`.
_DIM_NAMES = (*SHARDED_DIMS, *UNSHARDED_DIMS, "head_dim")


def read_dim_names(variable: nnx.Variable[Any]) -> tuple[str, ...]:
    """Returns one logical name per dim of a parameter, or `()` if it is unannotated.

    Unrecognized entries of a sharding annotation become `"none"`, with a warning if
    they resemble a shardable name.

    Example:
        >>> weights = nnx.Param([[1.0, 2.0]], dims=("embed", "mlp"))
        >>> read_dim_names(weights)
        ('embed', 'mlp')
    """
    metadata = variable.get_metadata()
    if isinstance(metadata.get("dims"), tuple) and metadata["dims"]:
        return tuple(metadata["dims"])
    return tuple(map(_select_dim_name, read_annotation(variable)))


def has_declared_dims(variable: nnx.Variable[Any]) -> bool:
    """Returns whether a parameter's layer says what it is, by naming all its dims.

    An annotation says only how to shard it. A `scan` adds a dim that has no name.
    """
    dims = variable.get_metadata().get("dims")
    return isinstance(dims, tuple) and len(dims) in (0, variable.ndim)


def read_annotation(variable: nnx.Variable[Any]) -> tuple[tuple[str, ...], ...]:
    """Returns the names that Flax's annotation gives each dim, or `()` without one."""
    metadata = variable.get_metadata()
    sharding = metadata.get("out_sharding")
    # The annotation may be a `NamedSharding`, a `PartitionSpec` or a plain sequence.
    spec = getattr(sharding, "spec", sharding)
    if not isinstance(spec, tuple | list | PartitionSpec) or not tuple(spec):
        return ()
    entries = (entry if isinstance(entry, tuple | list) else [entry] for entry in spec)
    names = tuple(tuple(x for x in entry if isinstance(x, str)) for entry in entries)
    # A partition spec may omit trailing dims.
    num_omitted: int = variable.ndim - len(names)
    return names + ((),) * num_omitted


def drop_linen_constraints(module: Any) -> None:
    """Keeps a module of Linen from constraining its own arrays to mesh axes.

    It would do so at each use, which fails if such an axis is manual or missing.
    """
    for _, leaf in nnx.iter_graph(module):
        metadata = leaf.get_metadata() if isinstance(leaf, nnx.Variable) else {}
        if metadata.get("linen_meta_type") is Partitioned:
            # The bridge calls this to wrap an array before it passes it to Linen.
            leaf.set_metadata(linen_meta_type=_leave_unwrapped)


def _leave_unwrapped(value: Any, **metadata: Any) -> Any:
    return value


def _select_dim_name(names: tuple[str, ...]) -> str:
    """Returns the logical name among those of one dim, or `"none"`."""
    # A shardable name takes priority.
    for name in (*SHARDED_DIMS, "embed"):
        if name in names:
            return name
    if "expert" in names:
        return ANNOTATED_EXPERT
    for name in names:
        nearest = find_nearest(name, _DIM_NAMES)
        if nearest in SHARDED_DIMS:
            warnings.warn(
                f"unknown dim name `{name}` will not be sharded by a tensor axis: did "
                f"you mean `{nearest}`?",
                stacklevel=2,
            )
    return "none"
