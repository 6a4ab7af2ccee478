"""Converts a Flax NNX module into pure functions over nested dicts of arrays.

The compiler sees a model only as functions such as `init` and `apply`. The module is
split into its graph and arrays once and is reassembled while tracing, so each step
passes plain dicts to `jax.jit` and avoids NNX's Python overhead.

Here "parameters" are the `nnx.Param`s, which the optimizer updates. "Variables" are all
other `nnx.Variable`s, such as batch statistics and RNG streams, which the module
updates itself (see `variables.py`).
"""

import functools
import inspect
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.compiler.parallelism.model_axes import ModelAxes
from diamond.compiler.parallelism.stages.stacked_blocks import BlockOrder
from diamond.compiler.plan.roles import ArrayRole, Roles, name_role
from diamond.compiler.step.task import BlockUse, Params
from diamond.dsl.signatures import read_signature
from diamond.runtime.core.models.array_trees import (
    TreeParam,
    list_stateful_layers,
    trace_without_mesh,
    unwrap_arrays,
    wrap_arrays,
)
from diamond.runtime.core.models.blocks import locate_blocks
from diamond.runtime.core.models.dim_names import (
    drop_linen_constraints,
    has_declared_dims,
    read_annotation,
    read_dim_names,
)
from diamond.runtime.core.models.layers import PackedParam, read_stored
from diamond.runtime.core.models.modes import Mode, get_mode
from diamond.runtime.core.models.sharded_layers import (
    PoolsVariables,
    adapt_tables,
    find_tables,
    widen_layers,
)
from diamond.runtime.core.models.switched_modules import switch_model
from diamond.runtime.core.models.variables import (
    Path,
    VariableFunctions,
    get_raw_array,
    make_variable_functions,
    nest_by_strings,
    stringify_path,
)

ModuleFactory = Callable[[nnx.Rngs], nnx.Module]


class FunctionalModule(NamedTuple):
    """An NNX module as pure functions of a nested, string-keyed parameter dict.

    Attributes:
        init: Maps a PRNG key to initial parameters.
        merge: Rebuilds the module from `params`, in the current mode (`modes.py`).
            If it has variables, NNX's layers are always in evaluation mode. Variables
            are read from the same dict if present, or else keep their initial values.
        export: Converts `params` to the form `nnx.update` accepts, in which list
            indices are ints instead of strings.
        dims: Tree like `params` with a tuple of logical dim names per leaf. The tuple
            is empty for an unannotated parameter.
        dtypes: Dtype of each parameter that is not packed, keyed by its dotted path.
        roles: That of each parameter, and of each variable but the random streams.
        variables: Functions that thread the variables through training, or None if the
            module has no variables.
        tables: The `/`-joined path of each `nnx.Embed`'s parameter.
        num_blocks: The number of its blocks, or 0 if none are known.
        block_use: What the step may do with them. `route_blocks` finds that out.
        shard: Builds one device's part of the model. None if only XLA can shard it.
        has_experts: Whether it has experts with a capacity or with a balance loss.
        frozen: The `/`-joined paths of parameters that the model itself has frozen.
        packings: The layout of each packed kernel, by its `/`-joined path.
        annotations: The result of `read_annotation` for each parameter, likewise.
        router: Implements `route`, if the blocks are found in traces of the model.
        block_order: The block in each row of a pipeline's stack, if it has one.
        rewrite: Turns a function for `route` into one that computes the same from a
            trace of it, as `traced_adapters.py` does.
    """

    init: Callable[[jax.Array], Params]
    merge: Callable[[Params], Any]
    export: Callable[[Params], Any]
    dims: Any
    dtypes: dict[str, Any]
    roles: Roles
    variables: VariableFunctions | None = None
    tables: tuple[str, ...] = ()
    num_blocks: int = 0
    block_use: BlockUse = BlockUse()
    shard: Callable[[ModelAxes], Any] | None = None
    has_experts: bool = False
    frozen: frozenset[str] = frozenset()
    packings: Mapping[str, Packing] = {}
    annotations: Mapping[str, tuple[tuple[str, ...], ...]] = {}
    router: Callable[..., Any] | None = None
    block_order: BlockOrder = ()
    rewrite: Callable[[Callable[..., Any]], Callable[..., Any]] | None = None

    def route(self, function: Callable[..., Any], params: Params, *args: Any) -> Any:
        """Computes `function(model, params, *args)`, with the blocks as the step asks.

        The function rebuilds the module from the `model` and the `params` that it gets.
        """
        function = self.rewrite(function) if self.rewrite else function
        if self.router is None:
            return function(self, params, *args)
        return self.router(self, function, params, *args)

    def apply(self, params: Params, *inputs: Any) -> Any:
        """Calls the module that `merge` rebuilds."""
        return self.merge(params)(*inputs)


def functionalize(model: nnx.Module | ModuleFactory) -> FunctionalModule:
    """Converts an NNX module or a module factory to pure functions.

    A module's arrays outside any `nnx.Variable` are constants. For a factory, they take
    the values produced with `nnx.Rngs(0)`. A factory may also return a tree of arrays.

    Args:
        model: A function or module class that takes `nnx.Rngs`, positionally or as
            `rngs`. Alternatively a module instance, in which case `init` ignores its
            key and returns the instance's current parameters.

    Raises:
        ValueError: If a parameter is not floating-point, or the factory requires
            arguments besides `rngs`.

    Example:
        >>> f = functionalize(lambda rngs: nnx.Linear(2, 3, rngs=rngs))
        >>> params = f.init(jax.random.key(0))
        >>> f.apply(params, jnp.ones((4, 2))).shape
        (4, 3)
    """
    if isinstance(model, nnx.Module):
        template = _split_module(model)
        # Return copies, because a training step donates the buffers of its parameters.
        return _make_functional(template, lambda key: _copy_state(template))
    factory = select_submodule(model, wrap_arrays)
    template, init = _trace_factory(factory)
    module = _make_functional(
        template, lambda key: _split_module(factory(nnx.Rngs(key)))
    )
    return module._replace(init=init)


def select_submodule(
    model: nnx.Module | ModuleFactory, select: Callable[[Any], Any]
) -> Any | ModuleFactory:
    """Applies `select` to a module, or composes it with a module factory.

    Example:
        >>> make = lambda rngs: nnx.Sequential(nnx.Linear(2, 3, rngs=rngs))
        >>> f = functionalize(select_submodule(make, lambda module: module.layers[0]))
        >>> f.init(jax.random.key(0))["kernel"].shape
        (2, 3)
    """
    if isinstance(model, nnx.Module):
        return select(model)
    factory = _with_positional_rngs(model)
    return lambda rngs: select(factory(rngs))


def _with_positional_rngs(factory: Callable[..., nnx.Module]) -> ModuleFactory:
    """Wraps a factory to take `rngs` positionally, which Flax's layers do not.

    Raises:
        ValueError: If the factory requires arguments besides `rngs`.
    """
    arguments = _list_arguments(factory)
    has_rngs_keyword = any(
        arg.name == "rngs" and arg.kind in (arg.POSITIONAL_OR_KEYWORD, arg.KEYWORD_ONLY)
        for arg in arguments
    )
    required = [
        f"`{arg.name}`"
        for arg in arguments
        if arg.default is arg.empty
        and arg.kind not in (arg.VAR_POSITIONAL, arg.VAR_KEYWORD)
        and arg.name != "rngs"
    ]
    if has_rngs_keyword and required:
        name = getattr(factory, "__name__", "the model")
        raise ValueError(
            f"`{name}` needs {', '.join(required)}: pass "
            f"`lambda rngs: {name}(..., rngs=rngs)` instead"
        )

    def make_module(rngs: nnx.Rngs) -> nnx.Module:
        # Flax would otherwise shard annotated parameters on creation, which fails
        # without an active mesh.
        with nnx.use_eager_sharding(False):
            try:
                return factory(rngs=rngs) if has_rngs_keyword else factory(rngs)
            except TypeError as error:
                if "Rngs" not in str(error):
                    raise
                raise ValueError(
                    "the model's function gets an `nnx.Rngs`, and not a key: call "
                    "`rngs.params()` for each key"
                ) from error

    return make_module


def _list_arguments(factory: Any) -> list[inspect.Parameter]:
    """Returns the arguments of a function, or of a constructor without `self`."""
    is_class = isinstance(factory, type)
    try:
        # Inspecting a module class itself would give the signature of NNX's metaclass.
        signature = read_signature(factory.__init__ if is_class else factory)
    except TypeError, ValueError:  # Some C callables have no signature.
        return []
    arguments = list(signature.parameters.values())
    return arguments[1:] if is_class else arguments


class _SplitModule(NamedTuple):
    """The result of `nnx.split`, with the arrays grouped by role.

    Attributes:
        graph: Static structure of the module.
        params: NNX state of the parameters, possibly abstract.
        variables: NNX state of all other variables.
        constants: NNX state of the arrays outside any variable.
        statistic_paths: The variables that are `nnx.BatchNorm` running averages.
        table_paths: The parameters of `nnx.Embed` layers.
        blocks_path: Where the module has its blocks.
        num_blocks: How many they are.
        has_outside_state: Whether a layer updates a state that its caller holds.
    """

    graph: Any
    params: Any
    variables: Any
    constants: Any
    statistic_paths: frozenset[Path]
    table_paths: tuple[Path, ...]
    blocks_path: str
    num_blocks: int
    has_outside_state: bool


def _split_module(module: nnx.Module) -> _SplitModule:
    states: Any = nnx.split(module, nnx.Param, nnx.Variable, ...)
    graph, params, variables, constants = states
    statistic_paths = [
        (*path, name)
        for path, node in nnx.iter_graph(module)
        if isinstance(node, nnx.BatchNorm)
        for name in ("mean", "var")
    ]
    if isinstance(module, PoolsVariables):
        statistics = nnx.to_flat_state(nnx.state(module, nnx.BatchStat))
        own = module.list_unpooled()
        statistic_paths += [x for x, _ in statistics if stringify_path(x) not in own]
    return _SplitModule(
        graph,
        params,
        variables,
        constants,
        frozenset(statistic_paths),
        find_tables(module),
        *locate_blocks(module),
        not isinstance(module, nnx.Module) and bool(list_stateful_layers(module)),
    )


def _copy_state(template: _SplitModule) -> _SplitModule:
    params, variables = jax.tree.map(jnp.copy, (template.params, template.variables))
    return template._replace(params=params, variables=variables)


def _trace_factory(
    factory: ModuleFactory,
) -> tuple[_SplitModule, Callable[[jax.Array], Params]]:
    """Returns a factory's split module, and its `FunctionalModule.init`.

    The parameters are `ShapeDtypeStruct`s, since they may not fit on one device. A
    module that holds plain arrays is built for real: their concrete values are needed,
    and NNX would treat them as static attributes during tracing.
    """
    # The graph is passed out through this variable. If it were returned, JAX would
    # compare the module's static attributes, which need not support `==`.
    template: _SplitModule | None = None

    # Checks, planning and compilation all trace `init`. With jit they share this trace
    # instead of each running the module's constructor.
    @functools.partial(jax.jit, inline=True)
    def init(key: jax.Array) -> Params:
        nonlocal template
        module = factory(nnx.Rngs(key))
        nodes = [node for _, node in nnx.iter_graph(module)]
        traced = _split_module(module)
        if not any(isinstance(node, jax.Array | np.ndarray) for node in nodes):
            states = traced.params, traced.variables, traced.constants
            params, variables, constants = jax.tree.map(_to_abstract, states)
            template = traced._replace(
                params=params, variables=variables, constants=constants
            )
        return _convert_to_dict(traced.params)

    jax.eval_shape(init, jax.eval_shape(lambda: jax.random.key(0)))
    if template is None:
        return _split_module(factory(nnx.Rngs(0))), init
    if not nnx.to_flat_state(template.variables):
        return template, init
    # Variables need concrete values. Under jit, the parameters are dead code.
    variables = jax.jit(lambda: _split_module(factory(nnx.Rngs(0))).variables)()
    return template._replace(variables=variables), init


def _to_abstract(value: Any) -> jax.ShapeDtypeStruct:
    aval = jax.typeof(value)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


def _make_functional(
    template: _SplitModule, init_module: Callable[[jax.Array], _SplitModule]
) -> FunctionalModule:
    """Builds the pure functions of a split module.

    Args:
        template: The module to rebuild. Its parameters may be abstract.
        init_module: Maps a PRNG key to a freshly initialized split module.
    """
    flat_params = dict(nnx.to_flat_state(template.params))
    variables = dict(nnx.to_flat_state(template.variables))
    is_tree = any(isinstance(param, TreeParam) for param in flat_params.values())
    has_linen = any(
        "linen_meta_type" in x.get_metadata()
        for x in (flat_params | variables).values()
    )
    initial_values = {path: v.get_value() for path, v in variables.items()}
    # Map string paths back to NNX paths. RNG streams are stored as raw key data, which
    # NNX cannot use directly, so they are not exported.
    module_paths = {
        stringify_path(path): path
        for path in (*flat_params, *variables)
        if not isinstance(variables.get(path), nnx.RngState)
    }

    def export(params: Params) -> Any:
        leaves = flatten_mapping(params).items()
        return unflatten_mapping(
            {module_paths[p]: x for p, x in leaves if p in module_paths}
        )

    def merge_with_variables(params: Params, values: Mapping[Path, Any]) -> Any:
        """Rebuilds the module. `values` override `params` and the initial variables."""
        leaves = {**initial_values, **flatten_mapping(export(params)), **values}
        state = unflatten_mapping(leaves)
        module = nnx.merge(template.graph, state, template.constants)
        widen_layers(module)
        if has_linen:
            drop_linen_constraints(module)
        if template.table_paths:
            adapt_tables(module)
        return switch_model(unwrap_arrays(module) if is_tree else module)

    def merge(params: Params) -> Any:
        module = merge_with_variables(params, {})
        is_evaluated = get_mode() != Mode.TRAINING
        if variables or (is_evaluated and isinstance(module, nnx.Module)):
            module.eval()
        return module

    dims, dtypes, packings, annotations, roles = {}, {}, {}, {}, {}
    for path, variable in flat_params.items():
        keys, stored = stringify_path(path), read_stored(variable)
        name, key, dtype = ".".join(keys), "/".join(keys), stored.dtype
        dims[keys] = read_dim_names(variable)
        annotations[key] = read_annotation(variable)
        roles[key] = name_role(key, dims[keys], stored.ndim)
        if has_declared_dims(variable):
            roles[key] = replace(roles[key], source="declared")
        if isinstance(variable, PackedParam):
            packings[key] = variable.packing
            continue
        if not jnp.issubdtype(dtype, jnp.floating):
            raise ValueError(
                f"parameter `{name}` of the model has type {dtype}; parameters must "
                "be floating-point numbers: keep it as a plain array instead"
            )
        dtypes[name] = dtype
    for path, variable in variables.items():
        if not isinstance(variable, nnx.RngState):
            is_statistic = path in template.statistic_paths
            roles["/".join(stringify_path(path))] = _name_state(variable, is_statistic)
    variable_fns = make_variable_functions(
        template.variables,
        template.statistic_paths,
        init=lambda key: _convert_to_dict(init_module(key).variables),
        merge=merge_with_variables,
    )
    return FunctionalModule(
        init=lambda key: _convert_to_dict(init_module(key).params),
        merge=merge,
        export=export,
        dims=unflatten_mapping(dims),
        dtypes=dtypes,
        roles=roles,
        packings=packings,
        annotations=annotations,
        variables=variable_fns if variables else None,
        tables=tuple("/".join(stringify_path(path)) for path in template.table_paths),
        num_blocks=template.num_blocks,
        block_use=BlockUse(path=template.blocks_path),
        rewrite=trace_without_mesh if template.has_outside_state else None,
        frozen=frozenset(
            "/".join(stringify_path(path))
            for path, variable in flat_params.items()
            if variable.get_metadata().get("torch_frozen")
        ),
    )


def _name_state(variable: nnx.Variable[Any], is_statistic: bool) -> ArrayRole:
    """Returns the role of a variable, as far as its type and its layer tell it."""
    # Flax's bridge names the type after Linen's collection.
    if type(variable).__name__ == "_overwrite_with_gradient":
        return ArrayRole("state", combination="gradient", source="declared")
    source: Any = "declared" if is_statistic else "guessed"
    return ArrayRole("state", combination="mean", source=source)


def _convert_to_dict(state: Any) -> Params:
    """Converts an NNX state to a nested, string-keyed dict of plain arrays."""
    return nest_by_strings({p: get_raw_array(v) for p, v in nnx.to_flat_state(state)})
