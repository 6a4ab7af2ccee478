"""Gives a forward-mode derivative to a function that has a backward pass of its own.

JAX refuses `jvp` of a `custom_vjp`, and derives the gradient of a `custom_jvp` by
transposing its map of tangents. Here that map is one primitive, whose transpose is the
function's own backward pass. For any other use, JAX transposes that backward pass.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core
from jax.interpreters import ad, batching, mlir

Tree = Any
Function = Callable[[Tree, Tree], Tree]


def add_forward_mode(function: Function) -> Function:
    """Returns a function with the same values and gradient, which `jax.jvp` accepts.

    `function` maps `(inputs, constants)` to floats, and closes over no traced array.
    `inputs` is a tree of floats, and `constants` a tree of arrays without a derivative.
    Forward mode needs a backward pass that JAX can differentiate, unlike a kernel.
    """

    def differentiate(primals: tuple[Tree, Tree], tangents: tuple[Tree, Tree]) -> Tree:
        inputs, constants = primals
        outputs, pull_back = jax.vjp(lambda x: function(x, constants), inputs)
        # The tangents come first, where `_transpose` expects them. The leaves of
        # `pull_back` are what the backward pass keeps.
        operands, structure = jax.tree.flatten((tangents[0], pull_back))
        results, output_structure = jax.tree.flatten(outputs)
        types = tuple(map(jax.typeof, results))

        def pull(cotangents: Sequence[Any], operands: Sequence[Any]) -> list[Any]:
            _, pull_back = jax.tree.unflatten(structure, operands)
            d_outputs = jax.tree.unflatten(output_structure, cotangents)
            return jax.tree.leaves(pull_back(d_outputs))

        def push(*operands: Any) -> Any:
            # `pull` is linear, so its gradient at any point is its transpose.
            zeros = [jnp.zeros(x.shape, x.dtype) for x in types]
            gradients, transposed = jax.vjp(lambda x: pull(x, operands), zeros)
            [d_results] = transposed(list(operands[: len(gradients)]))
            return d_results

        d_results = _tangents_p.bind(*operands, push=push, pull=pull, types=types)
        return outputs, jax.tree.unflatten(output_structure, d_results)

    @jax.custom_jvp
    def apply(inputs: Tree, constants: Tree) -> Tree:
        return function(inputs, constants)

    apply.defjvp(differentiate)
    return apply


def _evaluate(*operands: Any, push: Any, **_: Any) -> Any:
    return push(*operands)


def _transpose(cotangents: Sequence[Any], *operands: Any, pull: Any, **_: Any) -> Any:
    gradients = pull([*map(ad.instantiate_zeros, cotangents)], operands)
    return [
        gradients[index] if ad.is_undefined_primal(operand) else None
        for index, operand in enumerate(operands)
    ]


def _differentiate_again(primals: Any, tangents: Any, *, push: Any, **_: Any) -> Any:
    return jax.jvp(push, [*primals], [*map(ad.instantiate_zeros, tangents)])


def _batch(operands: Any, dims: Any, *, push: Any, pull: Any, types: Any) -> Any:
    # The primitive has to stay, or a gradient would differentiate the backward pass.
    pairs = list(zip(operands, dims, strict=True))
    size = next(x.shape[dim] for x, dim in pairs if dim is not None)

    def pull_rows(cotangents: Sequence[Any], operands: Sequence[Any]) -> Any:
        # `pull` reads no tangent, so those that are still unknown can be left out.
        known = [None if ad.is_undefined_primal(x) else x for x in operands]
        return jax.vmap(pull)(cotangents, known)

    results = _tangents_p.bind(
        *(batching.bdim_at_front(x, dim, size) for x, dim in pairs),
        push=jax.vmap(push),
        pull=pull_rows,
        types=tuple(core.unmapped_aval(size, 0, x) for x in types),
    )
    return results, [0] * len(results)


_tangents_p = core.Primitive("map_tangents")
_tangents_p.multiple_results = True
_tangents_p.def_impl(_evaluate)
_tangents_p.def_abstract_eval(lambda *operands, types, **_: types)
mlir.register_lowering(_tangents_p, mlir.lower_fun(_evaluate, multiple_results=True))
ad.primitive_transposes[_tangents_p] = _transpose
ad.primitive_jvps[_tangents_p] = _differentiate_again
batching.primitive_batchers[_tangents_p] = _batch
