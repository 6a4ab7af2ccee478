"""Puts a trained model on one device, or says what to do if it does not fit there."""

import contextlib
from collections.abc import Iterator
from typing import Any

import jax

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.runtime.base.system.memory import find_host_memory
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.base.weights.lazy import show_progress
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.failures import RunError, is_out_of_memory


def place_weights(tree: Any, device: Any = None, note: NoteFn = no_log) -> Any:
    """Moves a tree of weights to a device, and reads `Deferred` ones one at a time.

    Raises:
        RunError: If the weights alone exceed the device's memory.
    """
    leaves, structure = jax.tree.flatten(tree)
    needed, target = sum(x.nbytes for x in leaves), device or jax.local_devices()[0]
    if needed > (limit := count_device_bytes(target)):
        raise RunError(
            f"the weights take {format_bytes(needed)}, but the {target.device_kind} "
            f"has {format_bytes(limit)}: {_advise()}"
        )
    tensors = show_progress(dict(enumerate(leaves)), "loading the weights", note)
    # A tensor exists twice until it has been moved, so the largest go while there is
    # the most room.
    for index in sorted(tensors, key=lambda index: -leaves[index].nbytes):
        leaves[index] = jax.device_put(tensors[index][()], device).block_until_ready()
    return jax.tree.unflatten(structure, leaves)


def count_device_bytes(device: Any) -> int:
    """Returns the memory that JAX may use on a device. A CPU has the host's."""
    host = find_host_memory()
    return int((device.memory_stats() or {}).get("bytes_limit", host))


@contextlib.contextmanager
def explain_full_device() -> Iterator[None]:
    """Adds a way out if the block runs out of memory."""
    try:
        yield
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        raise RunError(f"out of memory: shorten the input, {_advise()}") from error


def _advise() -> str:
    advice = "set JAX_PLATFORMS=cpu to compute slowly in the host's memory"
    if jax.default_backend() == "cpu":
        advice = "use a machine with more memory"
    return f"{advice}, or `export` the model for a program that can divide it"
