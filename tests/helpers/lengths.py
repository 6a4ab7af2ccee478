"""Makes tiny sequences count as long, and lists the arrays of a trace."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from jax.extend import core

from diamond.compiler.backend.compat import iter_inner_jaxprs
from diamond.compiler.kernels import token_blocks


@contextlib.contextmanager
def blocks_of(size: int) -> Iterator[None]:
    """Cuts whatever is traced here into blocks. JAX's caches do not notice."""
    limits = {"MAX_SHORT_TOKENS": size, "MAX_BLOCK_TOKENS": size}
    with mock.patch.multiple(token_blocks, **limits):
        yield


def iter_equations(jaxpr: core.Jaxpr) -> Iterator[core.JaxprEqn]:
    """Yields all equations, including those in calls and loops."""
    for equation in jaxpr.eqns:
        yield equation
        for inner in iter_inner_jaxprs(equation):
            yield from iter_equations(inner)
