"""Reads the logical dim names of NNX parameters from their metadata.

Tensor parallelism selects the dims to shard by name, such as `mlp`, `heads` or `vocab`.
Built-in layers store these names in the metadata entry `dims`. User-defined models can
supply the same names through Flax's sharding annotations (`out_sharding`).
"""

import warnings
from typing import Any

from flax import nnx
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
    sharding = metadata.get("out_sharding")
    # The annotation may be a `NamedSharding`, a `PartitionSpec` or a plain sequence.
    spec = getattr(sharding, "spec", sharding)
    if not isinstance(spec, tuple | list | PartitionSpec) or not tuple(spec):
        return ()
    names = tuple(map(_parse_spec_entry, spec))
    # A partition spec may omit trailing dims.
    num_omitted: int = variable.ndim - len(names)
    return names + ("none",) * num_omitted


def _parse_spec_entry(entry: Any) -> str:
    """Returns the logical name in one entry of a partition spec, or `"none"`."""
    # An entry may list several axes, in which case a shardable name takes priority.
    names = entry if isinstance(entry, tuple | list) else (entry,)
    for name in (*SHARDED_DIMS, "embed"):
        if name in names:
            return name
    if "expert" in names:
        return ANNOTATED_EXPERT
    for name in names:
        nearest = find_nearest(name, _DIM_NAMES) if isinstance(name, str) else None
        if nearest in SHARDED_DIMS:
            warnings.warn(
                f"unknown dim name `{name}` will not be sharded by a tensor axis: did "
                f"you mean `{nearest}`?",
                stacklevel=2,
            )
    return "none"
