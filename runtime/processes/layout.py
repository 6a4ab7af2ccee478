"""Divides the devices of a mesh among processes.

Devices are numbered process by process, and fill the mesh in that order, its innermost
axis first. So a process has whole inner axes and an equal part of the next outer one,
and the outermost axes span processes.
"""

import math
from collections.abc import Sequence

from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.failures import SetupError


def devices_per_process(mesh: Sequence[Axis], num_processes: int) -> int:
    """Returns how many devices of a mesh each process has.

    Args:
        mesh: The axes, outermost first.
        num_processes: The number of processes.

    Raises:
        SetupError: If the processes cannot divide the outermost axes evenly.

    Example:
        >>> devices_per_process((Axis("site", 2), Axis("chip", 4)), 4)
        2
    """
    num_devices = math.prod(axis.size for axis in mesh)
    if _can_divide(mesh, num_processes):
        return num_devices // num_processes
    if not mesh:
        raise SetupError(
            f"a scheme without a mesh runs in one process, not {num_processes}"
        )
    axes = "; ".join(f"{axis.name} = {axis.size}" for axis in mesh)
    possible = [n for n in range(1, num_devices + 1) if _can_divide(mesh, n)]
    raise SetupError(
        f"{num_processes} processes cannot share `mesh {{ {axes} }}`: each takes an "
        f"equal part, outermost axes first; use {join_choices(possible)} "
        f"{'process' if possible == [1] else 'processes'}"
    )


def _can_divide(mesh: Sequence[Axis], num_processes: int) -> bool:
    """Whether processes can have equal parts of the mesh, outermost axes first."""
    for axis in mesh:
        num_parts = math.gcd(num_processes, axis.size)
        num_processes //= num_parts
        # Otherwise, a process has several positions of this axis, and whole inner axes.
        if num_parts < axis.size:
            break
    return num_processes == 1


def join_choices(numbers: Sequence[int]) -> str:
    """Lists numbers for a message.

    Example:
        >>> join_choices([1, 2, 4])
        '1, 2 or 4'
    """
    *others, last = map(str, numbers)
    return f"{', '.join(others)} or {last}" if others else last
