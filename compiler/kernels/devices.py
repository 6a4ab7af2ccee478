"""Finds a local device of a kind, and the generation of an NVIDIA GPU."""

from typing import Any

import jax

from diamond.dsl.vocabulary.hardware import ACCELERATORS

# These are the major compute capabilities of three generations of NVIDIA's GPUs.
AMPERE, HOPPER, BLACKWELL = 8, 9, 10


def find_local_device(kind: str) -> Any:
    """Returns one of this process's devices of a kind, or None."""
    return next((d for d in jax.local_devices() if d.device_kind == kind), None)


def find_capability(kind: str) -> int:
    """Returns the major compute capability of a GPU, also of one that is described."""
    if device := find_local_device(kind):
        return int(float(device.compute_capability))
    known = (each for each in ACCELERATORS.values() if f" {each.kind} " in f"{kind} ")
    # An unknown kind is that of another host, where the trial will judge it.
    return next((each.chip.major for each in known if each.chip), HOPPER)
