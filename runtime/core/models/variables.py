"""Threads the non-parameter state of an NNX module through training.

For each microbatch, the module is rebuilt from its parameters and from the variables
that the previous microbatch produced. Two adjustments make an ordinary module train the
same way on any number of devices:

* `BatchNorm` layers pool their statistics across devices (`sharded_layers.py`, and
  `switched_modules.py` for Linen).
* RNG streams, as used by `nnx.Dropout`, derive each example's random numbers from its
  index in the global batch (see `example_keys.py`).
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.step.task import Params
from diamond.runtime.core.models.example_keys import KEY_WORDS, make_example_keys
from diamond.runtime.core.models.layers import read_stored
from diamond.runtime.core.models.sharded_layers import adapt_layers
from diamond.runtime.core.models.switched_modules import pool_linen_statistics

Path = tuple[Any, ...]  # Attribute names and list indices from the root module.


class VariableFunctions(NamedTuple):
    """Pure functions over a module's variables, stored as a string-keyed nested dict.

    Attributes:
        init: Maps a PRNG key to the initial variables.
        merge: `(params, variables, indices, axes) -> module`. `indices` are the
            examples' consecutive indices in the global batch, and `axes` the mesh axes
            for batch statistics. Layers keep the train/eval mode they were built with.
        read: `(module, old_variables) -> variables`. Collects updates after a call.
        start_next_step: Advances the RNG streams in `variables` by one training step.
        are_statistics: Tree like the variables, with True for each running average of
            an `nnx.BatchNorm`.
    """

    init: Callable[[jax.Array], Params]
    merge: Callable[[Params, Params, jax.Array, tuple[str, ...]], Any]
    read: Callable[[Any, Params], Params]
    start_next_step: Callable[[Params], Params]
    are_statistics: Any


def make_variable_functions(
    template: nnx.State[Any, Any],
    statistic_paths: frozenset[Path],
    init: Callable[[jax.Array], Params],
    merge: Callable[[Params, Mapping[Path, Any]], Any],
) -> VariableFunctions:
    """Builds the `VariableFunctions` of a module.

    Args:
        template: The non-parameter variables. Only their paths and types are used.
        statistic_paths: Paths of the batch normalization running averages.
        init: Maps a PRNG key to the initial variables.
        merge: Rebuilds the module from `(params, {NNX path: variable value})`.
    """
    variable_types = {path: type(v) for path, v in nnx.to_flat_state(template)}

    def merge_for_training(
        params: Params, variables: Params, indices: jax.Array, axes: tuple[str, ...]
    ) -> Any:
        """Rebuilds the module with per-example keys and pooled batch statistics."""
        values = _select_paths(variables, variable_types)
        for path, cls in variable_types.items():
            if issubclass(cls, nnx.RngKey):
                # The stored count advances once per step. Fold it into the key, and let
                # NNX count this forward pass's calls from zero.
                count_path = (*path[:-1], "count")
                keys = make_example_keys(values[path], indices[0], len(indices))
                values[path] = jnp.vectorize(jax.random.fold_in)(
                    keys, values[count_path]
                )
                values[count_path] = jnp.zeros_like(values[count_path])
        module = merge(params, values)
        adapt_layers(module, axes)
        pool_linen_statistics(module, axes)
        return module

    def read(module: Any, old_variables: Params) -> Params:
        """Returns the module's updated variables, in their stored dtypes."""
        values = _select_paths(old_variables, variable_types)
        module_variables = dict(nnx.to_flat_state(nnx.state(module, nnx.Variable)))
        for path, old in values.items():
            # RNG state is not read back, so all microbatches of a step share keys.
            if not issubclass(variable_types[path], nnx.RngState):
                values[path] = module_variables[path].get_value().astype(old.dtype)
        return nest_by_strings(values)

    def start_next_step(variables: Params) -> Params:
        values = _select_paths(variables, variable_types)
        for path, value in values.items():
            if issubclass(variable_types[path], nnx.RngCount):
                values[path] = value + 1
        return nest_by_strings(values)

    are_statistics = nest_by_strings({p: p in statistic_paths for p in variable_types})
    return VariableFunctions(
        init, merge_for_training, read, start_next_step, are_statistics
    )


def get_raw_array(variable: nnx.Variable[Any]) -> Any:
    """Returns a variable's value, with PRNG keys unwrapped to `uint32[..., 2]`."""
    value = read_stored(variable)
    if isinstance(variable, nnx.RngKey):
        return jax.random.key_data(value)[..., :KEY_WORDS]
    return value


def stringify_path(path: Path) -> tuple[str, ...]:
    """Converts the list indices in an NNX path to strings."""
    return tuple(map(str, path))


def nest_by_strings(values: Mapping[Path, Any]) -> Params:
    """Converts `{NNX path: value}` to a nested dict with string keys.

    Example:
        >>> nest_by_strings({("norms", 0, "mean"): 0.5})
        {'norms': {'0': {'mean': 0.5}}}
    """
    return unflatten_mapping({stringify_path(p): x for p, x in values.items()})


def _select_paths(tree: Params, paths: Iterable[Path]) -> dict[Path, Any]:
    """Inverts `nest_by_strings` for the given paths, skipping any that are absent."""
    leaves = flatten_mapping(tree)
    keys = {path: stringify_path(path) for path in paths}
    return {path: leaves[key] for path, key in keys.items() if key in leaves}
