"""Chooses the products of a model that run in eight bits, for `train.products`.

They are those of the linear layers in its blocks, and only in training. Embeddings, the
head, adapters and the router of a mixture keep their precision. All of them reach
`apply_kernel` with an `EightBitKernel`, in one of two ways:

- The built-in layers and the graphs of PyTorch's models call that function anyway, so
  `use_products` only tells them the format.
- Any other model may multiply in any way, so `replace_products` finds the products in
  its trace.
"""

import functools
import math
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from diamond.compiler.backend.compat import (
    count_scan_operands,
    is_var,
    replace_equations,
)
from diamond.compiler.kernels.quantized_matmul.linear import (
    EightBitKernel,
    apply_kernel,
)
from diamond.compiler.parallelism.model_axes import UNSHARDED, ModelAxes
from diamond.compiler.parallelism.stages.block_paths import Keys
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS
from diamond.compiler.plan.roles import Roles
from diamond.dsl.vocabulary.queries.groups import is_head
from diamond.runtime.core.models.adapters import is_adapter_param
from diamond.runtime.core.models.dim_names import read_dim_names
from diamond.runtime.core.models.functional import ModuleFactory, select_submodule
from diamond.runtime.core.models.layers import Dense
from diamond.runtime.core.models.weight_trace import Atom, Traced

# Each of these passes its operands on to one body, which is the parameter of this name.
_BODIES = dict.fromkeys(("jit", "checkpoint", "remat2", "scan"), "jaxpr")
_BODIES["closed_call"] = "call_jaxpr"


def _may_round(keys: Iterable[Any]) -> bool:
    """Returns whether the layer or parameter at a path in a block gets eight bits."""
    path = "/".join(map(str, keys))
    return not (is_head(path) or is_adapter_param(path))


def may_round_tensor(name: str, shape: Sequence[int], role: str) -> bool:
    """Returns whether a PyTorch tensor with this name in a block gets eight bits."""
    is_linear = role in ("matrix", "transposed") and len(shape) == 2
    return is_linear and _may_round(name.split("."))


def use_products(
    model: nnx.Module | ModuleFactory, products: str, axes: ModelAxes = UNSHARDED
) -> Any:
    """Returns a built-in model or a PyTorch model with the setting `products`.

    `axes` are the device groups that have yet to shard a built-in model.

    Raises:
        ValueError: If it would have no effect on the PyTorch model.
    """

    def set_format(original: Any) -> Any:
        module = nnx.clone(original)
        if hasattr(module, "graph_model"):
            _check_graph_model(module.graph_model, products)
            module.products = products
            return module
        for keys, layer in nnx.iter_graph(module):
            if isinstance(layer, Dense) and keys[0] == BLOCKS and _may_round(keys):
                layer.products, layer.deterministic = products, False
                # The whole layer rotates the same blocks as its shards, so that the
                # reference engine rounds as a mesh does.
                dims = read_dim_names(vars(layer)["kernel"])
                layer.block = math.prod(map(axes.local_size, dims, layer.in_shape))
        return module

    return model if products == "none" else select_submodule(model, set_format)


def _check_graph_model(model: Any, products: str) -> None:
    tensors = (x for block in model.blocks for x in model.list_shapes(block).items())
    if not any(may_round_tensor(name, *layout) for name, layout in tensors):
        raise ValueError(
            f"`products = {products}` finds no `nn.Linear` in a block of "
            f"`{model.name}`: remove it"
        )


def list_rounded(roles: Roles) -> frozenset[Keys]:
    """Returns the parameters of a traced model whose products may get eight bits."""
    return frozenset(
        tuple(path.split("/"))
        for path, role in roles.items()
        if role.kind in ("matrix", "unknown")
        and not (role.is_exact or is_adapter_param(path))
        and not (role.source != "found" and is_head(path))
    )


def replace_products(traced: Traced, names: Iterable[Keys], products: str) -> Traced:
    """Returns a trace whose linear layers multiply in the format `products`.

    A linear layer multiplies a value that depends on the batch by one that does not,
    and that is computed from one of the parameters `names`. If there is none, the trace
    keeps its `jaxpr`.
    """
    kernels = [traced.params[keys] for keys in names]
    jaxpr = _replace_in(traced.jaxpr, kernels, traced.data, products)
    return traced._replace(jaxpr=jaxpr)


def _replace_in(
    body: Any, kernels: Collection[Atom], varying: Collection[Atom], products: str
) -> Any:
    """Rewrites a jaxpr, given which inputs are kernels and which follow the batch."""
    kernels, varying, equations = set(kernels), set(varying), []
    originals = body.eqns
    for equation in originals:
        are_kernels = [is_var(x) and x in kernels for x in equation.invars]
        are_varying = [is_var(x) and x in varying for x in equation.invars]
        name, replaced = equation.primitive.name, equation
        if any(are_kernels) and any(are_varying) and _is_matrix_product(equation):
            replaced = _replace_product(equation, are_kernels[0], products)
        elif any(are_kernels) and any(are_varying) and name in _BODIES:
            replaced = _replace_body(equation, are_kernels, are_varying, products)
        if any(are_varying):
            varying.update(equation.outvars)
        elif any(are_kernels):
            kernels.update(equation.outvars)
        equations.append(replaced)
    is_same = all(new is old for new, old in zip(equations, originals, strict=True))
    return body if is_same else replace_equations(body, equations)


def _is_matrix_product(equation: Any) -> bool:
    """Returns whether an equation sums products of real floating-point numbers."""
    if equation.primitive.name != "dot_general":
        return False
    # An `einsum` that only applies the scale of a norm sums over nothing.
    (summed, _), _ = equation.params["dimension_numbers"]
    dtypes = (x.aval.dtype for x in equation.invars)
    return bool(summed) and all(jnp.issubdtype(x, jnp.floating) for x in dtypes)


def _replace_body(
    equation: Any, are_kernels: list[bool], are_varying: list[bool], products: str
) -> Any:
    key = _BODIES[equation.primitive.name]
    inputs = equation.params[key].invars
    varying = {x for x, flag in zip(inputs, are_varying, strict=True) if flag}
    if equation.primitive.name == "scan":
        # A carry may begin as a constant, and follow the batch from then on.
        start, num_carry = count_scan_operands(equation.params)
        varying.update(inputs[start : start + num_carry])
    kernels = {x for x, flag in zip(inputs, are_kernels, strict=True) if flag} - varying
    body = _replace_in(equation.params[key], kernels, varying, products)
    if body is equation.params[key]:
        return equation
    return equation.replace(params={**equation.params, key: body})


def _replace_product(equation: Any, is_kernel_first: bool, products: str) -> Any:
    """Returns a call that computes a `dot_general` by `apply_kernel`."""
    names = "dimension_numbers", "precision", "preferred_element_type"
    options = tuple((name, equation.params[name]) for name in names)
    multiply = functools.partial(
        _multiply, options=options, is_kernel_first=is_kernel_first, products=products
    )
    [call] = jax.make_jaxpr(multiply)(*(x.aval for x in equation.invars)).eqns
    return call.replace(
        invars=equation.invars,
        outvars=equation.outvars,
        source_info=equation.source_info,
    )


# Under `jit`, equal layers get one body, by which equal blocks are still recognized.
@functools.partial(jax.jit, static_argnames=("options", "is_kernel_first", "products"))
def _multiply(
    left: jax.Array,
    right: jax.Array,
    options: tuple[tuple[str, Any], ...],
    is_kernel_first: bool,
    products: str,
) -> jax.Array:
    def product(x: jax.Array, kernel: jax.Array) -> jax.Array:
        operands = (kernel, x) if is_kernel_first else (x, kernel)
        (summed, shared), others = options[0][1], dict(options[1:])
        if len(summed[0]) == 1:
            return jax.lax.dot_general(*operands, (summed, shared), **others)
        # `int8` rotates blocks of one dim, which must not depend on a split by heads.
        left, right = map(_merge_summed, operands, summed, shared)
        batch = range(len(shared[0]))
        numbers = ([left.ndim - 1], [right.ndim - 1]), (batch, batch)
        return jax.lax.dot_general(left, right, numbers, **others)

    x, kernel = (right, left) if is_kernel_first else (left, right)
    return apply_kernel(product, x, EightBitKernel(kernel, products))


def _merge_summed(
    x: jax.Array, summed: Sequence[int], shared: Sequence[int]
) -> jax.Array:
    """Returns an operand of a product as `[*shared, *others, summed]`."""
    others = (dim for dim in range(x.ndim) if dim not in (*summed, *shared))
    return jax.lax.collapse(
        x.transpose(*shared, *others, *summed), x.ndim - len(summed)
    )
