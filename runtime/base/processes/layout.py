"""Checks that a device mesh can be divided evenly among processes.

Devices are ordered by process and fill the mesh in row-major order. Each process must
own a rectangular block: some complete inner axes and an equal slice of the next axis.
Only the outer axes then communicate between processes. For example, a 2 x 3 mesh can be
split among 1, 2 or 6 processes, but not 3.
"""

import math
from collections.abc import Sequence

from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.failures import SetupError


def count_local_devices(mesh: Sequence[Axis], num_processes: int) -> int:
    """Returns the number of mesh devices that each process owns.

    Args:
        mesh: Mesh axes, outermost first. Empty for a single device.
        num_processes: Total number of processes.

    Raises:
        SetupError: If the mesh cannot be divided. The message lists the valid counts.

    Example:
        >>> count_local_devices((Axis("site", 2), Axis("chip", 4)), 4)
        2
    """
    check_process_count(mesh, num_processes)
    return math.prod(axis.size for axis in mesh) // num_processes


def check_process_count(mesh: Sequence[Axis], num_processes: int) -> None:
    """Raises `SetupError` unless the mesh can be divided among the processes."""
    if _can_divide(mesh, num_processes):
        return
    if not mesh:
        raise SetupError(
            f"a scheme without a mesh runs in one process, not {num_processes}"
        )
    axes = "; ".join(f"{axis.name} = {axis.size}" for axis in mesh)
    num_devices = math.prod(axis.size for axis in mesh)
    valid_counts = [n for n in range(1, num_devices + 1) if _can_divide(mesh, n)]
    raise SetupError(
        f"{num_processes} processes cannot share `mesh {{ {axes} }}`: each takes an "
        f"equal part, outermost axes first; use {join_choices(valid_counts)} "
        f"{'process' if valid_counts == [1] else 'processes'}"
    )


def _can_divide(mesh: Sequence[Axis], num_processes: int) -> bool:
    """Returns whether the mesh splits into equal, contiguous, rectangular blocks."""
    for axis in mesh:
        num_parts = math.gcd(num_processes, axis.size)
        num_processes //= num_parts
        # Once a process spans several positions of an axis, it must own all inner axes
        # in full, so they cannot be split any further.
        if num_parts < axis.size:
            break
    return num_processes == 1


def join_choices(numbers: Sequence[int]) -> str:
    """Formats a non-empty list of alternatives for an error message.

    Example:
        >>> join_choices([1, 2, 4])
        '1, 2 or 4'
    """
    *others, last = map(str, numbers)
    return f"{', '.join(others)} or {last}" if others else last
