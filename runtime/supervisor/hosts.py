"""Selects the hosts of the next start, if a run can continue with fewer.

Hosts keep their numbers, from 0, and therefore their accelerators. The ranks of the
processes only count the active hosts.
"""

from dataclasses import dataclass

from diamond.runtime.processes.elastic import ElasticMesh

Hosts = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ElasticConfig:
    """How the number of hosts may change.

    Attributes:
        elastic: The mesh for each number of hosts that the scheme can run on.
        rejoin: Seconds with fewer hosts after which all hosts are tried again.
    """

    elastic: ElasticMesh
    rejoin: float


class ActiveHosts:
    """The active hosts of a run: all, or with a `ElasticConfig` the available ones.

    Attributes:
        has_changed: Whether the active hosts have changed.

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

    def __init__(self, num_hosts: int, membership: ElasticConfig | None) -> None:
        self.has_changed = False
        self._all: Hosts = tuple(range(num_hosts))
        self._available = self._all
        self._membership = membership

    @property
    def hosts(self) -> Hosts:
        """The numbers of the active hosts, in the order of ranks."""
        if self._membership is None:
            return self._all
        size = self._membership.elastic.largest_within(len(self._available))
        return self._available[:size]

    @property
    def is_reduced(self) -> bool:
        """Whether some hosts are not active."""
        return self.hosts != self._all

    @property
    def options(self) -> tuple[str, ...]:
        """The options that give `run` a mesh for these hosts."""
        if self._membership is None:
            return ()
        elastic = self._membership.elastic
        size = elastic.axis_sizes[len(self.hosts)]
        return "--set", f"mesh.{elastic.axis}={size}", "--resize"

    def drop_host_of(self, rank: int) -> None:
        """Removes the host of a process, or readmits all if too few would remain."""
        if self._membership is None:
            return
        lost_host = self.hosts[rank]
        others = tuple(host for host in self._available if host != lost_host)
        are_enough = self._membership.elastic.largest_within(len(others)) is not None
        self._available = others if are_enough else self._all
        self.has_changed = True

    def readmit_all(self) -> None:
        """Makes all hosts available again."""
        self._available = self._all
        self.has_changed = True

    def __str__(self) -> str:
        if self._membership is None:
            return "all"
        elastic, num_hosts = self._membership.elastic, len(self.hosts)
        size = f"{elastic.axis} = {elastic.axis_sizes[num_hosts]}"
        return f"{num_hosts} of {len(self._all)} hosts ({size})"
