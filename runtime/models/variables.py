"""Variables of an nnx module that are no parameters, in training.

A module is made anew for each microbatch, from parameters and from what the microbatch
before has left. Two things are changed in it, so that a module as people write it
trains alike on any number of devices:

* its `nnx.BatchNorm` layers normalize over the examples of several devices;
* its streams of random numbers, such as those of `nnx.Dropout`, give each example the
  numbers of its place in the global batch (`example_keys.py`).
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.step.task import Params
from diamond.runtime.models.example_keys import KEY_WORDS, make_example_keys

Path = tuple[Any, ...]


class VariableFunctions(NamedTuple):
    """The variables of a module that are no parameters, and how they change.

    Attributes:
        init: Key -> the first variables, a nested dict of arrays with strings as keys.
        merge: (parameters, variables, places of the examples in the global batch, mesh
            axes over whose devices batch statistics are taken) -> the module, in the
            mode in which its author left it.
        read: (module, variables before) -> the variables that the module has left.
        start_next_step: Variables -> the same, whose random streams give new numbers.
        are_statistics: Variables' tree with a bool a leaf: whether it is a running
            average of an `nnx.BatchNorm`.
    """

    init: Callable[[jax.Array], Params]
    merge: Callable[[Params, Params, jax.Array, tuple[str, ...]], Any]
    read: Callable[[Any, Params], Params]
    start_next_step: Callable[[Params], Params]
    are_statistics: Any


def make_variable_functions(
    variables: Any,
    statistics: frozenset[Path],
    init: Callable[[jax.Array], Params],
    merge: Callable[[Params, Mapping[Path, Any]], Any],
) -> VariableFunctions:
    """Returns how a module's variables change in training.

    Args:
        variables: Their nnx state, or its shapes.
        statistics: Paths of the running averages of batch normalization.
        init: As in `VariableFunctions`.
        merge: (parameters, path of each variable -> its value) -> the module.
    """
    kinds = {path: type(variable) for path, variable in nnx.to_flat_state(variables)}

    def merge_for_training(
        params: Params, variables: Params, places: jax.Array, axes: tuple[str, ...]
    ) -> Any:
        values = dict(select_paths(variables, kinds))
        for path, kind in kinds.items():
            if issubclass(kind, nnx.RngKey):
                # A stream draws by its key and the number of draws so far. Here it
                # begins anew in each step, with a key that has the step in it.
                count = (*path[:-1], "count")
                keys = _fold_in(values[path], values[count])
                values[path] = make_example_keys(keys, places[0], len(places))
                values[count] = jnp.zeros_like(values[count])
        module = merge(params, values)
        for _, node in nnx.iter_graph(module):
            if isinstance(node, nnx.BatchNorm):
                node.axis_name = axes or None  # type: ignore[assignment]
        return module

    def read(module: Any, before: Params) -> Params:
        after = dict(nnx.to_flat_state(nnx.state(module, nnx.Variable)))
        return unflatten_mapping(
            {
                as_strings(path): value
                if issubclass(kinds[path], nnx.RngState)
                else after[path].get_value().astype(value.dtype)
                for path, value in select_paths(before, kinds)
            }
        )

    def start_next_step(variables: Params) -> Params:
        return unflatten_mapping(
            {
                as_strings(path): value + 1
                if issubclass(kinds[path], nnx.RngCount)
                else value
                for path, value in select_paths(variables, kinds)
            }
        )

    are_statistics = {as_strings(path): path in statistics for path in kinds}
    return VariableFunctions(
        init,
        merge_for_training,
        read,
        start_next_step,
        unflatten_mapping(are_statistics),
    )


def get_plain_value(variable: Any) -> Any:
    """Returns a variable's array; of random keys the numbers that they are made of."""
    value = variable.get_value()
    if isinstance(variable, nnx.RngKey):
        return jax.random.key_data(value)[..., :KEY_WORDS]
    return value


def select_paths(tree: Params, paths: Mapping[Path, Any]) -> Iterator[tuple[Path, Any]]:
    """Yields a module's paths with their values in a nested dict, where it has them."""
    flat = flatten_mapping(tree)
    for path in paths:
        if as_strings(path) in flat:
            yield path, flat[as_strings(path)]


def as_strings(path: Path) -> tuple[str, ...]:
    """Returns a path whose indices into lists are text, as keys of dicts have to be."""
    return tuple(map(str, path))


def _fold_in(keys: jax.Array, numbers: jax.Array) -> jax.Array:
    """Folds a number into each key: `uint32[..., 2]` and `uint32[...]`."""

    def fold_in(key: jax.Array, number: jax.Array) -> jax.Array:
        typed = jax.random.wrap_key_data(key, impl="threefry2x32")
        return jax.random.key_data(jax.random.fold_in(typed, number))

    folded = jax.vmap(fold_in)(keys.reshape(-1, KEY_WORDS), numbers.reshape(-1))
    return folded.reshape(keys.shape)
