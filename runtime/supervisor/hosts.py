"""Tracks which hosts take part in an elastic run.

After a worker is lost, the supervisor drops its host and restarts on a smaller mesh,
and later tries all hosts again. A host keeps its index, and hence its accelerators,
across restarts. Ranks are renumbered to count only the active hosts.
"""

from dataclasses import dataclass

from diamond.runtime.processes.elastic import ElasticMesh

Hosts = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ElasticConfig:
    """Settings that allow a run to continue on fewer hosts.

    Attributes:
        mesh: The supported host counts and the mesh size for each.
        rejoin_after: Seconds to run on a reduced set before trying all hosts again.
    """

    mesh: ElasticMesh
    rejoin_after: float


class ActiveHosts:
    """The set of hosts to use for the next attempt.

    Args:
        num_hosts: Total number of hosts.
        config: Elastic settings, or None to always use every host.

    Attributes:
        has_changed: Whether a host has ever been dropped or readmitted.

    Example:
        >>> active = ActiveHosts(
        ...     4, ElasticConfig(ElasticMesh("host", {2: 2, 4: 4}), 300)
        ... )
        >>> active.drop_host_of(1)
        >>> active.hosts, str(active)
        ((0, 2), '2 of 4 hosts (host = 2)')
        >>> active.drop_host_of(0)  # host 3 was available, but 3 hosts cannot run it
        >>> active.hosts
        (2, 3)
        >>> active.drop_host_of(0)  # too few are left: all are tried again
        >>> active.hosts, active.is_reduced
        ((0, 1, 2, 3), False)
    """

    def __init__(self, num_hosts: int, config: ElasticConfig | None) -> None:
        self.has_changed = False
        self._all_hosts: Hosts = tuple(range(num_hosts))
        self._available = self._all_hosts
        self._config = config

    @property
    def hosts(self) -> Hosts:
        """Indices of the active hosts. Rank `i` runs on `hosts[i]`."""
        if self._config is None:
            return self._all_hosts
        num_hosts = self._config.mesh.largest_within(len(self._available))
        # Not every host count is supported, so some available hosts may stay idle.
        return self._available[:num_hosts]

    @property
    def is_reduced(self) -> bool:
        """Whether any host is lost or idle."""
        return self.hosts != self._all_hosts

    @property
    def resize_arguments(self) -> tuple[str, ...]:
        """Extra `diamondc run` arguments that resize the mesh to the active hosts."""
        if self._config is None:
            return ()
        mesh = self._config.mesh
        size = mesh.axis_sizes[len(self.hosts)]
        # `--resize` is needed even at full size, since the checkpoint may come from a
        # reduced run.
        return "--set", f"mesh.{mesh.axis}={size}", "--resize"

    def drop_host_of(self, rank: int) -> None:
        """Marks the host of `rank` as lost, or readmits all if too few would remain."""
        if self._config is None:
            return
        lost_host = self.hosts[rank]
        survivors = tuple(host for host in self._available if host != lost_host)
        are_enough = self._config.mesh.largest_within(len(survivors)) is not None
        self._available = survivors if are_enough else self._all_hosts
        self.has_changed = True

    def readmit_all(self) -> None:
        """Makes all hosts available again."""
        self._available = self._all_hosts
        self.has_changed = True

    def __str__(self) -> str:
        if self._config is None:
            return "all"
        mesh = self._config.mesh
        num_hosts = len(self.hosts)
        axis = f"{mesh.axis} = {mesh.axis_sizes[num_hosts]}"
        return f"{num_hosts} of {len(self._all_hosts)} hosts ({axis})"
