"""Tells for which vector instructions a program for the CPU is tuned.

The answer follows the processor's features and never a timing, so that runs repeat.
Every choice that depends on it changes a program's text or its compiler's options, and
so the key under which the program is cached.
"""

import functools
import os
import re
from pathlib import Path

import jax


def is_tuned_for_avx512() -> bool:
    """Returns whether programs get the choices for AVX-512, and not those for AVX2."""
    # The processes of a mesh must compile the same program, whatever their processors.
    if jax.distributed.is_initialized():
        return False
    # The user may hold XLA to older instructions. Of several such flags, the last wins.
    limits = re.findall(r"--xla_cpu_max_isa=(\w+)", os.environ.get("XLA_FLAGS", ""))
    if limits and not limits[-1].upper().startswith(("AVX512", "AMX")):
        return False
    return "avx512f" in _read_features()


@functools.cache
def _read_features() -> list[str]:
    """Returns the features of an x86 processor under Linux, and elsewhere none."""
    try:
        with Path("/proc/cpuinfo").open() as lines:
            return next((x.split() for x in lines if x.startswith("flags")), [])
    except OSError:
        return []
