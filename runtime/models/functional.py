"""Turns an nnx module into pure functions over a nested dict of arrays.

The module is split into its graph and its arrays once. Every step then passes plain
dicts to `jax.jit`, which costs far less Python than a module does. Parameters are
changed by the optimizer alone, and other variables by the module itself
(`variables.py`).
"""

import inspect
import warnings
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping
from jax.sharding import PartitionSpec

from diamond.compiler.parallelism.layers.precision import round_to_bf16
from diamond.compiler.step.task import EXAMPLE_INDICES, Batch, Params
from diamond.dsl.diagnostics.wording import find_nearest
from diamond.dsl.vocabulary.parallelism import SHARDED_DIMS, UNSHARDED_DIMS
from diamond.runtime.models.variables import (
    Path,
    VariableFunctions,
    as_strings,
    get_plain_value,
    make_variable_functions,
)

ModuleFactory = Callable[[nnx.Rngs], nnx.Module]
# Names that a misspelt dim is compared with. `head_dim` is among them so that it is not
# reported as a misspelling of `heads`.
_DIM_NAMES = (*SHARDED_DIMS, *UNSHARDED_DIMS, "head_dim")


class FunctionalModule(NamedTuple):
    """An nnx module as pure functions.

    Attributes:
        init: Key -> parameters, a nested dict of arrays with strings as keys.
        apply: (parameters, inputs) -> the module's outputs.
        merge: Parameters -> the nnx module with them, in evaluation mode. Its other
            variables come from the same tree if it has them; otherwise they keep their
            initial values.
        export: Parameters -> the same by the module's own keys, as `nnx.update` takes
            them: an index into a list is an int and not a string.
        cast_inputs: Casts the data's inputs to what the module computes in.
        dims: Parameters' tree with a tuple of logical dim names a leaf; an empty
            tuple where the module names none.
        dtypes: Dotted name of each parameter -> its element type.
        variables: How the module's other variables change in training; None where it
            has none.
    """

    init: Callable[[jax.Array], Params]
    apply: Callable[..., Any]
    merge: Callable[[Params], Any]
    export: Callable[[Params], Any]
    dims: Any
    dtypes: dict[str, Any]
    cast_inputs: Callable[[Any], Any] = lambda x: x
    variables: VariableFunctions | None = None


def functionalize(model: nnx.Module | ModuleFactory) -> FunctionalModule:
    """Turns an nnx module, or a function that makes one, into pure functions.

    Args:
        model: A module, whose present parameters are then the initial ones whatever
            the key; or a function or a module's class, called with `nnx.Rngs(key)`,
            by the name `rngs` where it takes that by name only.
            Arrays that a module holds outside of any `nnx.Variable` are constants;
            a function's are those that it makes with `nnx.Rngs(0)`.

    Raises:
        ValueError: If the module has parameters that are no floating-point numbers.

    Example:
        >>> f = functionalize(lambda rngs: nnx.Linear(2, 3, rngs=rngs))
        >>> params = f.init(jax.random.key(0))
        >>> f.apply(params, jnp.ones((4, 2))).shape
        (4, 3)
    """
    if isinstance(model, nnx.Module):
        parts = _split(model)
        # Copies, since a training step may donate its parameters' memory.
        return _make_functional(parts, lambda key: _copy_parts(parts))
    factory = _with_positional_rngs(model)
    shapes = _split_shapes(factory)
    if shapes is None:
        parts = _split(factory(nnx.Rngs(0)))
    else:
        parts = shapes._replace(variables=_init_variables(factory, shapes))
    return _make_functional(parts, lambda key: _split(factory(nnx.Rngs(key))))


def select_submodule(
    model: nnx.Module | ModuleFactory, take: Callable[[Any], Any]
) -> Any | ModuleFactory:
    """Returns a part of a module, or a function that makes that part.

    Example:
        >>> make = lambda rngs: nnx.Sequential(nnx.Linear(2, 3, rngs=rngs))
        >>> f = functionalize(select_submodule(make, lambda module: module.layers[0]))
        >>> f.init(jax.random.key(0))["kernel"].shape
        (2, 3)
    """
    if isinstance(model, nnx.Module):
        return take(model)
    factory = _with_positional_rngs(model)
    return lambda rngs: take(factory(rngs))


def with_precision(model: FunctionalModule, precision: str) -> FunctionalModule:
    """Returns a model that computes in a precision, whatever its parameters' dtype.

    Args:
        model: The model.
        precision: With `bf16` parameters and inputs are rounded first; with `fp32` and
            `fp64` the model computes in the dtype of its parameters.

    Example:
        >>> f = functionalize(lambda rngs: nnx.Linear(2, 3, rngs=rngs))
        >>> params = f.init(jax.random.key(0))
        >>> with_precision(f, "bf16").merge(params).kernel[...].dtype
        dtype(bfloat16)
    """
    if precision != "bf16":
        return model

    def merge(params: Params) -> Any:
        return model.merge(round_to_bf16(params))

    def apply(params: Params, *inputs: Any) -> Any:
        return merge(params)(*round_to_bf16(inputs))

    variables = model.variables
    if variables is not None:
        merge_unrounded = variables.merge
        variables = variables._replace(
            merge=lambda params, *rest: merge_unrounded(round_to_bf16(params), *rest)
        )
    return model._replace(
        merge=merge, apply=apply, cast_inputs=round_to_bf16, variables=variables
    )


def call_in_training(
    part: FunctionalModule,
    params: Params,
    variables: Params | None,
    batch: Batch,
    axes: tuple[str, ...],
    call: Callable[[Any], Any],
) -> tuple[Any, Params | None]:
    """Calls a part of a model; returns the result and the updated variables.

    Args:
        part: The part.
        params: Its parameters.
        variables: Other variables, of this part and maybe others; None where the model
            has none, or is evaluated.
        batch: A microbatch, with the places of its examples.
        axes: The mesh axes over whose devices batch statistics are taken.
        call: Computes something with the module.
    """
    if variables is None or part.variables is None:
        return call(part.merge(params)), variables
    places = batch[EXAMPLE_INDICES]
    module = part.variables.merge(params, variables, places, axes)
    result = call(module)
    return result, {**variables, **part.variables.read(module, variables)}


def _with_positional_rngs(factory: Callable[..., nnx.Module]) -> ModuleFactory:
    """Returns a factory that is called with `rngs` alone, by position.

    The classes of flax take it by name only.

    Raises:
        ValueError: If the factory needs other arguments, too.
    """
    is_class = isinstance(factory, type)
    # The signature of a module's class is that of nnx's metaclass.
    function = getattr(factory, "__init__") if is_class else factory  # noqa: B009
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):  # some callables written in C have none
        parameters = []
    by_name = any(
        p.name == "rngs" and p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)
        for p in parameters
    )
    required = [
        f"`{p.name}`"
        for p in parameters[1 if is_class else 0 :]
        if p.default is p.empty
        and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
        and p.name != "rngs"
    ]
    if by_name and required:
        name = getattr(factory, "__name__", "the model")
        raise ValueError(
            f"`{name}` needs {', '.join(required)}: pass "
            f"`lambda rngs: {name}(..., rngs=rngs)` instead"
        )

    def make(rngs: nnx.Rngs) -> nnx.Module:
        # Otherwise flax would shard parameters that name their dims, and raise an error
        # if it has no mesh.
        with nnx.use_eager_sharding(False):
            return factory(rngs=rngs) if by_name else factory(rngs)

    return make


class _Parts(NamedTuple):
    """A module in parts: what is static, and the nnx states of its arrays.

    `statistics` has the paths of the running averages of batch normalization, which are
    among the variables; a variable is no parameter here.
    """

    graph: Any
    params: Any
    variables: Any
    constants: Any
    statistics: frozenset[Path]


def _split(module: nnx.Module) -> _Parts:
    parts: Any = nnx.split(module, nnx.Param, nnx.Variable, ...)
    graph, params, variables, constants = parts
    statistics = [
        (*path, name)
        for path, node in nnx.iter_graph(module)
        if isinstance(node, nnx.BatchNorm)
        for name in ("mean", "var")
    ]
    return _Parts(graph, params, variables, constants, frozenset(statistics))


def _copy_parts(parts: _Parts) -> _Parts:
    params, variables = jax.tree.map(jnp.copy, (parts.params, parts.variables))
    return parts._replace(params=params, variables=variables)


def _split_shapes(factory: ModuleFactory) -> _Parts | None:
    """Splits the module of a factory with shapes for arrays, computing nothing.

    Returns None where the module holds plain arrays: their values are needed, and
    nnx takes them for static attributes while JAX traces.
    """
    traced: list[_Parts] = []  # a graph is no array, which `eval_shape` could return

    def split() -> tuple[Any, Any, Any]:
        module = factory(nnx.Rngs(0))
        nodes = [node for _, node in nnx.iter_graph(module)]
        parts = _split(module)
        if not any(isinstance(node, jax.Array | np.ndarray) for node in nodes):
            traced.append(parts)
        return parts.params, parts.variables, parts.constants

    params, variables, constants = jax.eval_shape(split)
    if not traced:
        return None
    return _Parts(traced[0].graph, params, variables, constants, traced[0].statistics)


def _init_variables(factory: ModuleFactory, shapes: _Parts) -> Any:
    """Returns the variables that a module begins with, without its parameters."""
    if not nnx.to_flat_state(shapes.variables):
        return shapes.variables
    return jax.jit(lambda: _split(factory(nnx.Rngs(0))).variables)()


def _make_functional(
    parts: _Parts, make_parts: Callable[[jax.Array], _Parts]
) -> FunctionalModule:
    """Returns the functions of a module.

    Args:
        parts: The module; its parameters may be shapes.
        make_parts: Key -> the module at the start of a training.
    """
    params = dict(nnx.to_flat_state(parts.params))
    _refuse_integer_params(params)
    variables = dict(nnx.to_flat_state(parts.variables))
    initial = {path: variable.get_value() for path, variable in variables.items()}
    random_streams = {p for p, v in variables.items() if isinstance(v, nnx.RngState)}
    module_paths = {
        as_strings(path): path
        for path in (*params, *variables)
        if path not in random_streams
    }

    def export(params: Params) -> Any:
        leaves = flatten_mapping(params).items()
        return unflatten_mapping(
            {module_paths[p]: x for p, x in leaves if p in module_paths}
        )

    def merge_with(params: Params, values: Mapping[Path, Any]) -> Any:
        state = unflatten_mapping(
            {**initial, **flatten_mapping(export(params)), **values}
        )
        return nnx.merge(parts.graph, state, parts.constants)

    def merge(params: Params) -> Any:
        module = merge_with(params, {})
        if variables:
            module.eval()
        return module

    def apply(params: Params, *inputs: Any) -> Any:
        return merge(params)(*inputs)

    dims, dtypes = {}, {}
    for path, variable in params.items():
        dims[as_strings(path)] = _read_dims(variable)
        dtypes[".".join(as_strings(path))] = variable.get_value().dtype
    return FunctionalModule(
        lambda key: _to_dict(make_parts(key).params),
        apply,
        merge,
        export,
        unflatten_mapping(dims),
        dtypes,
        variables=make_variable_functions(
            parts.variables,
            parts.statistics,
            lambda key: _to_dict(make_parts(key).variables),
            merge_with,
        )
        if variables
        else None,
    )


def _to_dict(state: Any) -> Params:
    leaves = nnx.to_flat_state(state)
    return unflatten_mapping(
        {as_strings(path): get_plain_value(leaf) for path, leaf in leaves}
    )


def _read_dims(variable: Any) -> tuple[str, ...]:
    """Returns the dim names of a parameter; an empty tuple where it has none.

    Our own layers write them as `dims`. Layers of flax may carry names of mesh axes for
    their first dims, which stand for a dim where they are one of our names.
    """
    metadata = variable.get_metadata()
    if isinstance(metadata.get("dims"), tuple) and metadata["dims"]:
        return tuple(metadata["dims"])
    sharding = metadata.get("out_sharding")
    spec = getattr(sharding, "spec", sharding)
    if not isinstance(spec, tuple | list | PartitionSpec) or not tuple(spec):
        return ()
    names = tuple(map(_read_dim, spec))
    return names + ("none",) * (len(variable.get_value().shape) - len(names))


def _read_dim(entry: Any) -> str:
    """Returns the dim name of an entry of a partition spec; `none` if it is unknown.

    An entry may name several axes. A tensor axis then shards by the name it knows.
    """
    names = entry if isinstance(entry, tuple | list) else (entry,)
    for name in (*SHARDED_DIMS, "embed"):
        if name in names:
            return name
    for name in names:
        nearest = find_nearest(name, _DIM_NAMES) if isinstance(name, str) else None
        if nearest in SHARDED_DIMS:
            warnings.warn(
                f"the model names a dim `{name}`, which no tensor axis cuts and which "
                f"stays whole: did you mean `{nearest}`?",
                stacklevel=2,
            )
    return "none"


def _refuse_integer_params(params: Mapping[Path, Any]) -> None:
    for path, variable in params.items():
        dtype = variable.get_value().dtype
        if not jnp.issubdtype(dtype, jnp.floating):
            name = ".".join(as_strings(path))
            raise ValueError(
                f"parameter `{name}` of the model has type {dtype}; parameters must "
                "be floating-point numbers: keep it as a plain array instead"
            )
