"""Shims for the private parts of JAX's persistent cache of compiled programs."""

import functools
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import jax

from diamond.compiler.backend.compat.private import (
    get_private,
    set_private,
)

_COLLECTIVE = re.compile(r" (all-[a-z-]+|reduce-scatter|collective-[a-z-]+)\(")


@functools.cache
def guard_cache() -> None:
    """Makes JAX's persistent cache miss CPU programs with nested collectives.

    Once read from the cache, such a program no longer orders the collectives of a loop
    and those outside it. Devices then pair different ones, and overwrite memory.
    """
    read = get_private("get_executable_and_time")

    def read_if_safe(key: str, options: Any, backend: Any, *rest: Any) -> Any:
        executable, seconds = read(key, options, backend, *rest)
        if executable and backend.platform == "cpu" and options.num_partitions > 1:
            # The entry computation is printed last.
            nested = executable.hlo_modules()[0].to_string().rpartition("\nENTRY ")[0]
            if _COLLECTIVE.search(nested):
                return None, None
        return executable, seconds

    set_private("get_executable_and_time", read_if_safe)


def install_cache(
    store: object, while_loading: Callable[[], AbstractContextManager[None]]
) -> None:
    """Makes JAX keep every program that it compiles in `store`, behind `guard_cache`.

    Args:
        store: Has `get(key)`, which returns bytes or None, and `put(key, value)`.
        while_loading: Returns a context in which an entry is read and loaded.
    """
    guard_cache()
    read = get_private("get_executable_and_time")

    def read_in_context(*arguments: Any) -> Any:
        with while_loading():
            return read(*arguments)

    set_private("get_executable_and_time", read_in_context)
    set_private("_cache", store)
    set_private("_cache_initialized", True)
    # A start compiles many small programs, which together take as long as the step.
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
