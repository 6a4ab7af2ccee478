"""Tracks which hosts take part in an elastic run.

After a worker is lost, the supervisor drops its host and restarts on a smaller mesh,
and later tries all hosts again. A host keeps its index, and hence its accelerators,
across restarts. Ranks are renumbered to count only the active hosts.
"""

import math
from dataclasses import dataclass

from diamond.runtime.base.processes.elastic import ElasticMesh
from diamond.runtime.base.supervisor.blame import PAUSED, Cause

HostIndices = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ElasticConfig:
    """Settings that allow a run to continue on fewer hosts.

    Attributes:
        mesh: The supported host counts and the mesh size for each.
        rejoin_seconds: Time to run on a reduced set before trying all hosts again.
    """

    mesh: ElasticMesh
    rejoin_seconds: float


class FixedHosts:
    """The counterpart of `ElasticHosts` for a run that always uses every host."""

    has_changed = False
    rejoin_seconds = math.inf
    resize_arguments = ()

    def __init__(self, num_hosts: int) -> None:
        self.active = tuple(range(num_hosts))

    def update(self, cause: Cause) -> None:
        """Keeps every host, whatever ended the attempt."""

    def __str__(self) -> str:
        return "all"


class ElasticHosts:
    """The hosts to use for the next attempt of an elastic run.

    Args:
        num_hosts: Total number of hosts.
        config: The supported host counts, and when to try the lost hosts again.

    Attributes:
        has_changed: Whether a host has ever been dropped or readmitted.

    Example:
        >>> mesh = ElasticMesh("host", {2: 2, 4: 4})
        >>> hosts = ElasticHosts(4, ElasticConfig(mesh, 300))
        >>> rank_1_killed = Cause(1, 12, "signal", 9, "was killed by SIGKILL")
        >>> hosts.update(rank_1_killed)
        >>> hosts.active, str(hosts)
        ((0, 2), '2 of 4 hosts (host = 2)')
        >>> hosts.update(rank_1_killed)  # host 3 was idle, since 3 hosts cannot run it
        >>> hosts.active
        (0, 3)
        >>> hosts.update(rank_1_killed)  # too few are left: all are tried again
        >>> hosts.active, hosts.rejoin_seconds
        ((0, 1, 2, 3), inf)
    """

    def __init__(self, num_hosts: int, config: ElasticConfig) -> None:
        self.has_changed = False
        self._all_hosts = self._available = tuple(range(num_hosts))
        self._config = config

    @property
    def active(self) -> HostIndices:
        """The hosts that take part. Rank `i` runs on `active[i]`."""
        num_hosts = self._config.mesh.count_usable_hosts(len(self._available))
        # Not every host count is supported, so some available hosts may stay idle.
        return self._available[:num_hosts]

    @property
    def rejoin_seconds(self) -> float:
        """Time to run before trying all hosts again. Infinite if all are active."""
        if self.active == self._all_hosts:
            return math.inf
        return self._config.rejoin_seconds

    @property
    def resize_arguments(self) -> tuple[str, ...]:
        """Extra `diamondc run` arguments that resize the mesh to the active hosts."""
        mesh = self._config.mesh
        size = mesh.axis_sizes[len(self.active)]
        # `--resize` is needed even at full size, since the checkpoint may come from a
        # reduced run.
        return "--set", f"mesh.{mesh.axis}={size}", "--resize"

    def update(self, cause: Cause) -> None:
        """Drops the failed host. Readmits all after a pause, or if too few remain."""
        lost_host = self.active[cause.rank]
        survivors = tuple(host for host in self._available if host != lost_host)
        are_too_few = self._config.mesh.count_usable_hosts(len(survivors)) is None
        readmits_all = cause.kind == PAUSED or are_too_few
        self._available = self._all_hosts if readmits_all else survivors
        self.has_changed = True

    def __str__(self) -> str:
        mesh = self._config.mesh
        num_hosts = len(self.active)
        axis = f"{mesh.axis} = {mesh.axis_sizes[num_hosts]}"
        return f"{num_hosts} of {len(self._all_hosts)} hosts ({axis})"
