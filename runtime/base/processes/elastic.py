"""Computes the meshes on which a run can continue after losing hosts.

Before an elastic launch, `find_elastic_mesh` validates the scheme (the user's training
configuration) for each possible host count. The outermost mesh axis, which holds
replicas or ZeRO's shards, shrinks in proportion to the hosts. The devices per
host and the global batch size stay fixed, so each remaining device gets more work.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace

from diamond.dsl.legality import iter_findings
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.roles import get_partition
from diamond.dsl.vocabulary.queries.traits import optimizes_at_server
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.base.processes.layout import check_process_count, join_choices
from diamond.runtime.failures import SetupError


@dataclass(frozen=True, slots=True)
class ElasticMesh:
    """The supported host counts of a run, and the outermost axis size for each.

    Attributes:
        axis: Name of the outermost mesh axis.
        axis_sizes: Maps each supported host count, ascending, to the size of `axis`.
    """

    axis: str
    axis_sizes: dict[int, int]

    def count_usable_hosts(self, num_hosts: int) -> int | None:
        """Returns the largest supported host count up to `num_hosts`, or None.

        Example:
            >>> ElasticMesh("host", {2: 4, 4: 8}).count_usable_hosts(3)
            2
        """
        return max((n for n in self.axis_sizes if n <= num_hosts), default=None)


def find_elastic_mesh(
    scheme: Scheme, min_hosts: int, max_hosts: int, reshardable: Collection[str] = ()
) -> ElasticMesh:
    """Finds the host counts in `[min_hosts, max_hosts]` on which a scheme is valid.

    Args:
        scheme: A scheme whose mesh is sized for `max_hosts`.
        min_hosts: Fewest hosts to continue with. Must itself be a valid count.
        max_hosts: Number of hosts when none is lost.
        reshardable: The axes for whose other sizes a checkpoint can be resharded.

    Raises:
        SetupError: If the outermost axis cannot be resized, `max_hosts` does not divide
            the mesh, or the scheme is invalid on `min_hosts`.

    Example:
        >>> from diamond.dsl.vocabulary import Digits, Mlp, Replicas
        >>> layout = {"mesh": (Axis("host", 4),), "replicas": (Replicas("host"),)}
        >>> scheme = Scheme("a", Mlp(), Digits(batch=32), **layout)
        >>> find_elastic_mesh(scheme, 1, 4).axis_sizes  # 3 does not divide 32.
        {1: 1, 2: 2, 4: 4}
    """
    check_process_count(scheme.mesh, max_hosts)
    axis = _find_elastic_axis(scheme, reshardable)
    sizes, problems = {}, {}
    # Include counts below `min_hosts`, so that the error can list every valid choice.
    for num_hosts in range(1, max_hosts + 1):
        size, remainder = divmod(axis.size * num_hosts, max_hosts)
        if remainder:
            fraction = f"{num_hosts}/{max_hosts} of `{axis.name} = {axis.size}`"
            problems[num_hosts] = f"{fraction} is not a whole number"
        elif problem := find_size_problem(scheme, size):
            problems[num_hosts] = problem
        else:
            sizes[num_hosts] = size
    if min_hosts in problems:
        raise SetupError(
            f"the scheme cannot run on {min_hosts} of {max_hosts} hosts: "
            f"{problems[min_hosts]}; it can run on {join_choices(list(sizes))}"
        )
    return ElasticMesh(axis.name, {n: sizes[n] for n in sizes if n >= min_hosts})


def find_size_problem(scheme: Scheme, size: int) -> str | None:
    """Returns the first error with the outermost axis at `size`, if any."""
    outermost, *inner_axes = scheme.mesh
    resized = replace(scheme, mesh=(Axis(outermost.name, size), *inner_axes))
    errors = (f.message for f in iter_findings(resized) if f.severity == "error")
    return next(errors, None)


def check_partition(scheme: Scheme) -> None:
    """Rejects resizing a run in which each replica has a private part of the data.

    Raises:
        SetupError: If the data has a `partition`. Dropping a replica would then drop
            its examples too.
    """
    if get_partition(scheme) is not None:
        raise SetupError(
            "the number of replicas cannot change with `partition`, which gives each "
            "site its own examples: use a fixed number of hosts, without --resize"
        )


def _find_elastic_axis(scheme: Scheme, reshardable: Collection[str]) -> Axis:
    """Returns the outermost mesh axis, after checking that it can be resized.

    Raises:
        SetupError: If the axis neither has replicas nor can be resharded, or losing a
            replica would lose its data or its part of a server's optimizer state.
    """
    check_partition(scheme)
    if not scheme.mesh:
        raise SetupError(
            "the number of hosts cannot change, since the scheme has no mesh; use a "
            "fixed number of hosts"
        )
    axis = scheme.mesh[0]
    if axis.name in reshardable:
        return axis
    replicas = {block.axis: block for block in scheme.replicas}
    if axis.name not in replicas:
        raise SetupError(
            f"the number of hosts cannot change: `{axis.name}`, the outermost axis, "
            "needs replicas, or `zero` without `expert` and `privacy`; use a fixed "
            "number of hosts"
        )
    if optimizes_at_server(replicas[axis.name]):
        raise SetupError(
            f"the number of hosts along `{axis.name}` cannot change: with a "
            "parameter server, each has a part of the server's state; use "
            "an all-reduce, or a fixed number of hosts"
        )
    return axis
