"""Keeps accelerators from rounding the operands of fp32 products."""

import contextlib
from collections.abc import Iterator

import jax


def needs_fp32_products(platform: str, precision: str) -> bool:
    """Returns whether a scheme must raise `jax_default_matmul_precision` to "highest".

    By default, GPUs round the fp32 operands of matrix products and convolutions to
    TF32, and TPUs to bfloat16. A setting of the user's is left alone.

    Args:
        platform: That of the devices which compute.
        precision: The scheme's. Under `"bf16"`, the user has asked for speed.
    """
    # This runs at every step, and `jax.config.values` would copy all of JAX's options.
    is_unset = jax.default_matmul_precision.value is None
    return is_unset and platform != "cpu" and precision != "bf16"


@contextlib.contextmanager
def use_fp32_products(platform: str, precision: str) -> Iterator[None]:
    """Makes the products traced here keep all their bits, if `needs_fp32_products`.

    The setting holds only in this context and thread, so it reaches no other program.
    """
    with contextlib.ExitStack() as stack:
        if needs_fp32_products(platform, precision):
            stack.enter_context(jax.default_matmul_precision("highest"))
        yield
