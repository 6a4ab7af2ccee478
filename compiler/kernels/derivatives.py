"""Tells the kernels whether the loss that is being traced takes a derivative itself."""

from collections.abc import Iterator
from contextlib import contextmanager

import jax

NO_SECOND_DERIVATIVE = "the loss takes a derivative, and a kernel has no second one"
# JAX keys its cached traces by this context, which it would not do for a `ContextVar`.
_has_own_derivatives = jax.make_user_context(False)


@contextmanager
def declare_derivatives(has_own_derivatives: bool) -> Iterator[None]:
    """Says whether the loss that is traced here takes a derivative itself.

    Such a loss, as one with a gradient penalty, needs the second derivative of
    the model. The fused kernels have none, so it does not get them.
    """
    with _has_own_derivatives(has_own_derivatives):
        yield


def needs_second_derivative() -> bool:
    """Returns what the innermost `declare_derivatives` says, or else False."""
    return bool(_has_own_derivatives.value)
