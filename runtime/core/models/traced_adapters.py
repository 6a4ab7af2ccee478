"""Gives LoRA's adapters to the matrices of any model, wherever it keeps them.

The factors of a matrix W stand beside it among the parameters, as `W_lora/a` and
`W_lora/b`. Both have the dims of W and then the rank. `a` has length 1 along the
outputs of W, and `b` along its inputs, so that in any layout

    W' = W + (alpha / rank) sum_r a[..., r] b[..., r]

The model itself knows nothing of them. A user gets it with W' in the place of W. In
training, that would cost a gradient of the size of W, and bf16 would round a small
update away. So the model is traced with W, and `factored_products.py` runs that trace
with the factors.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax.nnx.traversals import flatten_mapping, unflatten_mapping

from diamond.compiler.parallelism.rows import RowSubset
from diamond.compiler.parallelism.stages.block_paths import Keys
from diamond.compiler.plan.roles import ArrayRole
from diamond.compiler.step.task import Params, trace_init
from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.vocabulary.models import Lora
from diamond.dsl.vocabulary.queries.groups import (
    ADAPTER_KEY,
    ADAPTER_SUFFIX,
    is_adapted,
    name_layer,
)
from diamond.runtime.core.models.factored_products import (
    Adapted,
    merge_all,
    run_factored,
)
from diamond.runtime.core.models.functional import FunctionalModule
from diamond.runtime.core.models.roles.parameters import Use
from diamond.runtime.core.models.weight_trace import trace_function

Shape = tuple[int, ...]


def adapt_matrices(
    model: FunctionalModule,
    base: Params,
    uses: Mapping[str, Use],
    lora: Lora,
    key: jax.Array,
) -> FunctionalModule:
    """Adapts each target that `add_adapters` has not, and draws all first factors.

    Args:
        model: The result of `add_adapters`, with the roles of the model without them.
        base: The shapes of that model's parameters.
        uses: Where its trace uses those whose layers do not declare their roles.
        lora: The settings.
        key: Seeds the factors.

    Raises:
        ValueError: If `lora` has a `dropout` that no adapter could apply.
    """
    shapes = {path: x.shape for path, x in flatten_mapping(base, sep="/").items()}
    own = flatten_mapping(trace_init(model.init), sep="/")
    matrices = {
        x: model.roles[x] for x in uses if model.roles[x].kind in ("matrix", "head")
    }
    roles, added, drawn = dict(model.roles), {}, {}
    for path, role in matrices.items():
        shape, held = shapes[path], f"{name_layer(path)}{ADAPTER_KEY}"
        role = replace(role, is_exact=False)
        if path.rpartition("/")[2] == "kernel" and f"{held}/a" in own:
            rank = own[f"{held}/a"].ndim - 1
            stack = rank + own[f"{held}/b"].ndim - 1 - len(shape)
            outputs = tuple(range(stack + 1, own[f"{held}/b"].ndim))
            roles[f"{held}/a"] = replace(
                role, inputs=(*range(stack, rank),), outputs=(rank,)
            )
            roles[f"{held}/b"] = replace(role, inputs=(stack,), outputs=outputs)
            if role.inputs == (*range(stack, rank),):
                drawn[f"{held}/a"] = path
        elif is_adapted(name_layer(path), lora.targets):
            a, b = (f"{path}{ADAPTER_SUFFIX}/{factor}" for factor in "ab")
            for name, dropped in ((a, role.outputs), (b, role.inputs)):
                sizes = (1 if dim in dropped else n for dim, n in enumerate(shape))
                added[name] = (*sizes, lora.rank)
            roles[a] = replace(role, outputs=(len(shape),))
            roles[b] = replace(role, inputs=(len(shape),))
            drawn[a] = path
    if lora.dropout and added and own.keys() == shapes.keys():
        raise ValueError(
            "`dropout` of `lora` needs the linear layers of NNX or PyTorch"
            f"{NOT_BUILT}: remove it"
        )
    numbers = _number_by_use(matrices, shapes, uses)

    def init(seed: jax.Array) -> Params:
        params = flatten_mapping(model.init(seed), sep="/")
        params |= {name: jnp.zeros(shape, jnp.float32) for name, shape in added.items()}
        by_inputs = defaultdict(list)
        for name in drawn:
            by_inputs[roles[name].fold_shape(params[name].shape)[1]].append(name)
        for size, names in by_inputs.items():
            own = [numbers[drawn[name]] for name in names]
            noise = _draw(key, np.concatenate(own), (size, lora.rank)) * size**-0.5
            parts = jax.lax.split(noise, [*map(len, own)])
            for name, part in zip(names, parts, strict=True):
                params[name] = roles[name].unfold(part, params[name].shape)
        return unflatten_mapping(params, sep="/")

    dims = flatten_mapping(model.dims, sep="/") | dict.fromkeys(added, ())
    dtypes = {name.replace("/", "."): np.dtype("float32") for name in added}
    adapted = model._replace(
        init=init,
        dims=unflatten_mapping(dims, sep="/"),
        dtypes=model.dtypes | dtypes,
        roles=roles,
    )
    return apply_adapters(adapted, lora) if added else adapted


def _number_by_use(
    roles: Mapping[str, ArrayRole], shapes: Mapping[str, Shape], uses: Mapping[str, Use]
) -> dict[str, np.ndarray]:
    """Numbers the matrices of all stacks in the order in which the model applies them.

    A number seeds a factor, which thus depends on neither names nor stacking.
    """
    places = []
    for path, role in roles.items():
        dims = role.list_stack_dims(len(shapes[path]))
        for index in np.ndindex(*(shapes[path][dim] for dim in dims)):
            places.append(
                (uses[path].locate(dict(zip(dims, index, strict=True))), path)
            )
    numbers = np.argsort(sorted(range(len(places)), key=places.__getitem__))
    paths = np.array([path for _, path in places])
    return {path: numbers[paths == path].astype(np.uint32) for path in roles}


def _draw(key: jax.Array, numbers: np.ndarray, shape: Shape) -> jax.Array:
    def draw(number: jax.Array) -> jax.Array:
        return jax.random.normal(jax.random.fold_in(key, number), shape, jnp.float32)

    # XLA would merge a later factor into the draw, which rounds otherwise than without
    # `jit`.
    noise: jax.Array = jax.lax.optimization_barrier(
        jax.vmap(draw)(jnp.asarray(numbers))
    )
    return noise


def apply_adapters(model: FunctionalModule, lora: Lora) -> FunctionalModule:
    """Lets a model take parameters with factors beside some matrices."""
    scale = lora.alpha / lora.rank

    def fold(params: Params) -> Params:
        arrays, adapted = _split(params)
        merged = {keys: x.merge(scale) for keys, x in adapted.items()}
        return unflatten_mapping(arrays | merged)

    def export(params: Params) -> Any:
        arrays, adapted = _split(params)
        exported = model.export(unflatten_mapping(arrays))
        for (*parents, name), (_, a, b) in adapted.items():
            holder = functools.reduce(_get_child, parents, exported)
            # JAX sorts the keys of a dict, so those of a list cannot stay numbers here.
            holder.update({str(index): holder.pop(index) for index in [*holder]})
            holder[name + ADAPTER_SUFFIX] = {"a": a, "b": b}
        return exported

    def rewrite(function: Callable[..., Any]) -> Callable[..., Any]:
        function = model.rewrite(function) if model.rewrite else function
        return _factor_products(scale, function)

    variables = inner = model.variables
    if inner is not None:
        variables = inner._replace(merge=lambda x, *rest: inner.merge(fold(x), *rest))
    return model._replace(
        merge=lambda params: model.merge(fold(params)),
        export=export,
        variables=variables,
        rewrite=rewrite,
    )


def _get_child(tree: Any, name: str) -> Any:
    return tree[name] if name in tree else tree[int(name)]


def _split(params: Params) -> tuple[dict[Keys, Any], dict[Keys, Adapted]]:
    """Returns all arrays but the factors, and each matrix that has some with them."""
    arrays, adapted = flatten_mapping(params), {}
    for *parents, name in [*arrays]:
        a, b = ((*parents, name + ADAPTER_SUFFIX, factor) for factor in "ab")
        if a in arrays:
            base = arrays[*parents, name]
            adapted[*parents, name] = Adapted(base, arrays.pop(a), arrays.pop(b))
    return arrays, adapted


def _factor_products(scale: float, function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `function(model, params, *args)` with no merged matrix in a product."""

    def run(model: FunctionalModule, params: Params, *args: Any) -> Any:
        arrays, adapted = _split(params)
        # Another trace would hide the look-ups from a table that only records them.
        if any(isinstance(x, RowSubset) and x.on_lookup for x in arrays.values()):
            return function(model, params, *args)
        bound, plain = functools.partial(function, model), unflatten_mapping(arrays)
        traced = trace_function(bound, adapted, plain, *args)
        values = traced.values | {traced.params[x]: adapted[x] for x in adapted}
        results = run_factored(traced.jaxpr, [*values.values()], scale)
        leaves = merge_all(results[: traced.result.num_leaves], scale)
        return jax.tree.unflatten(traced.result, leaves)

    return run
