"""Emits a multi-output XLA fusion that updates several arrays in place, on CPUs.

By itself, XLA gives each loop a single result. Its pass for loops with several results
copies every array that such a loop overwrites. A fusion that is already in the program
can declare which operands its results replace, and needs no copies. JAX has no public
way to write one.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Primitive
from jax.interpreters import mlir

from diamond.compiler.backend.compat.private import get_private

Elementwise = Callable[..., Sequence[jax.Array]]


def overwrite_in_one_loop(
    function: Elementwise, targets: Sequence[jax.Array], others: Sequence[jax.Array]
) -> Sequence[jax.Array]:
    """Returns `function(*targets, *others)`, computed in the memory of `targets`.

    The function must be elementwise, read all its arguments, and return one array for
    each of two or more targets of one shape. XLA copies a target that is needed later.
    Only `compile_traced` for a CPU may compile the result.
    """
    # Without the barrier, XLA would pull the operands' computation into the loop. That
    # renumbers the operands, and the results would then overwrite the wrong ones.
    operands = jax.lax.optimization_barrier([*targets, *others])
    results: Sequence[jax.Array] = _loop_p.bind(
        *operands, function=function, count=len(targets)
    )
    return results


def _lower(context: Any, *operands: Any, function: Elementwise, count: int) -> Any:
    def compute(*arrays: jax.Array) -> Any:
        # XLA needs a layout for each result, but gives one only to the last operation
        # of a fusion. A reduction over a dim of size 1 is a single operation that
        # returns them all, unchanged.
        results = [jax.lax.broadcast(x, (1,)) for x in function(*arrays)]
        zeros = [x.dtype.type(0) for x in results]
        return jax.lax.reduce(results, zeros, lambda _, values: values, (0,))

    types = [x.type for x in operands]
    make_alias = get_private("mhlo.OutputOperandAlias").get
    aliases = [make_alias([index], index, []) for index in range(count)]
    fusion = get_private("mhlo.FusionOp")(
        types[:count],
        operands,
        fusion_kind=get_private("mhlo.FusionKindAttr").get("kLoop"),
        output_operand_aliases=mlir.ir.ArrayAttr.get(aliases),
    )
    block = fusion.regions[0].blocks.append(*types)
    with mlir.ir.InsertionPoint(block):
        results = mlir.lower_fun(compute)(context, *block.arguments)
        get_private("mhlo.ReturnOp")(list(results))
    return fusion.results


_loop_p = Primitive("overwrite_in_one_loop")
_loop_p.multiple_results = True
_loop_p.def_abstract_eval(lambda *operands, function, count: operands[:count])
mlir.register_lowering(_loop_p, _lower, platform="cpu")
