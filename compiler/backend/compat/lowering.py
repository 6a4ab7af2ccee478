"""Lowers a step with faster convolutions and collectives for CPUs.

JAX has no public way to replace a lowering rule for one program.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh

from diamond.compiler.backend.compat.meshes import get_manual_device_kind, is_on_cpus
from diamond.compiler.backend.compat.private import (
    get_private,
)
from diamond.compiler.backend.cores import count_cores

# Maps the kind, the operand's bytes and the mesh axes of an all-gather or a
# reduce-scatter to a function `(x, dim, is_tiled)` that computes it, or to None for
# XLA's own.
ReplaceCollective = Callable[
    [str, int, tuple[str, ...]], Callable[..., jax.Array] | None
]


def lower_traced(
    traced: jax.stages.Traced,
    mesh: Mesh | AbstractMesh,
    replace: ReplaceCollective | None,
    convolve: Callable[..., jax.Array],
) -> Any:
    """Lowers with rules of Diamond's own, which leave other programs as they are."""

    def is_local() -> bool:
        # Where XLA partitions a program, it might move a rearranged array between
        # devices, so only what one device computes by itself gets another algorithm.
        return mesh.size == 1 or get_manual_device_kind() is not None

    is_nested = False  # It is true while a convolution's algorithm is lowered.

    def lower_convolution(context: Any, *operands: Any, **params: Any) -> Any:
        nonlocal is_nested
        avals = [*context.avals_in, *context.avals_out]
        is_plain = all(
            x.size and x.ndim > 2 and jax.numpy.issubdtype(x.dtype, np.floating)
            for x in avals
        )
        # `convolve` may choose XLA's own convolution, which then arrives here again.
        if is_nested or not is_plain:
            return get_private("_conv_general_dilated_lower")(
                context, *operands, **params, expand_complex_convolutions=True
            )
        # The processes of a mesh must compile the same program, whatever their cores.
        num_cores = count_cores() // mesh.size if jax.process_count() == 1 else 2
        lower = _make_rule(convolve)
        # The mesh axes over which the operands vary no longer matter, and a loop would
        # refuse a total that begins as a constant.
        plain = [jax.core.ShapedArray(x.shape, x.dtype) for x in context.avals_in]
        is_nested = True
        result = lower(
            context.replace(avals_in=plain),
            *operands,
            num_cores=max(num_cores, 1),
            is_local=is_local(),
            **params,
        )
        is_nested = False
        return result

    rules: Any = ()
    if replace:
        rules += _make_collective_rules(replace)
    if is_on_cpus(mesh):
        rules += ((jax.lax.conv_general_dilated_p, lower_convolution),)
    if not rules:
        return traced.lower()
    parameters = get_private("LoweringParameters")(override_lowering_rules=rules)
    return traced.lower(_private_parameters=parameters)


def _make_rule(compute: Callable[..., jax.Array]) -> Any:
    """Returns a lowering rule that traces `compute` in place of an operation."""
    return get_private("lower_fun")(compute, multiple_results=False)


def _make_collective_rules(replace: ReplaceCollective) -> tuple[Any, ...]:
    """Returns lowering rules for all-gathers and reduce-scatters that ask `replace`."""

    def lower(
        kind: str, dim: str, own: Any, context: Any, x: Any, **params: Any
    ) -> Any:
        [aval] = context.avals_in
        names = tuple(jax.tree.leaves(params["axis_name"]))
        compute = replace(kind, aval.size * aval.dtype.itemsize, names)
        if compute is None or params["axis_index_groups"] is not None:
            return own(context, x, **params)
        compute = functools.partial(compute, dim=params[dim], is_tiled=params["tiled"])
        return _make_rule(compute)(context, x)

    own_scatter = functools.partial(
        get_private("_reduce_scatter_lowering"), jax.lax.add_p
    )
    return (
        (
            jax.lax.all_gather_p,
            functools.partial(
                lower,
                "all-gather",
                "all_gather_dimension",
                get_private("_all_gather_lowering"),
            ),
        ),
        (
            get_private("reduce_scatter_p"),
            functools.partial(
                lower, "reduce-scatter", "scatter_dimension", own_scatter
            ),
        ),
    )
