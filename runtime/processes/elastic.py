"""Finds the numbers of hosts on which a scheme can run, and the mesh for each.

The outermost axis of the mesh must hold replicas. With fewer hosts there are fewer
replicas, and each host has the same number of devices as before. The batch stays the
same, so each replica takes a larger shard of it.
"""

from dataclasses import dataclass, replace

from diamond.dsl.legality import iter_findings
from diamond.dsl.vocabulary import ParameterServer, Scheme
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.failures import SetupError
from diamond.runtime.processes.layout import devices_per_process, join_choices


@dataclass(frozen=True, slots=True)
class ElasticMesh:
    """A mesh whose outermost axis has a size for each number of hosts.

    Attributes:
        axis: The name of the outermost axis.
        axis_sizes: Number of hosts -> size of the axis, in ascending order; only these
            numbers of hosts are possible.
    """

    axis: str
    axis_sizes: dict[int, int]

    def largest_within(self, num_hosts: int) -> int | None:
        """Returns how many of some hosts a run can use; None if there are too few.

        Example:
            >>> ElasticMesh("host", {2: 4, 4: 8}).largest_within(3)
            2
        """
        return max((n for n in self.axis_sizes if n <= num_hosts), default=None)


def find_elastic_mesh(scheme: Scheme, min_hosts: int, max_hosts: int) -> ElasticMesh:
    """Returns the mesh of a scheme for each number of hosts that it can run on.

    Args:
        scheme: The scheme, whose mesh is that for `max_hosts`.
        min_hosts: The smallest number of hosts; the scheme must be able to run on it.
        max_hosts: The largest number of hosts.

    Raises:
        SetupError: If the number of copies over the outermost axis cannot
            change, or the scheme cannot run on `min_hosts`.

    Example:
        >>> from diamond.dsl.vocabulary import Digits
        >>> from diamond.dsl.vocabulary import Mlp
        >>> from diamond.dsl.vocabulary import Replicas
        >>> scheme = Scheme(
        ...     "a",
        ...     Mlp(),
        ...     Digits(batch=32),
        ...     mesh=(Axis("host", 4),),
        ...     replicas=(Replicas("host"),),
        ... )
        >>> find_elastic_mesh(scheme, 1, 4).axis_sizes
        {1: 1, 2: 2, 4: 4}
    """
    devices_per_process(scheme.mesh, max_hosts)  # raises if they cannot divide the mesh
    axis = find_elastic_axis(scheme)
    sizes, problems = {}, {}
    for num_hosts in range(1, max_hosts + 1):
        size, rest = divmod(axis.size * num_hosts, max_hosts)
        if rest:
            share = f"{num_hosts}/{max_hosts} of `{axis.name} = {axis.size}`"
            problem = f"{share} is not a whole number"
        else:
            problem = find_size_problem(scheme, size)
        if problem:
            problems[num_hosts] = problem
        else:
            sizes[num_hosts] = size
    if min_hosts in problems:
        raise SetupError(
            f"the scheme cannot run on {min_hosts} of {max_hosts} hosts: "
            f"{problems[min_hosts]}; it can run on {join_choices(list(sizes))}"
        )
    sizes = {
        num_hosts: size for num_hosts, size in sizes.items() if num_hosts >= min_hosts
    }
    return ElasticMesh(axis.name, sizes)


def find_size_problem(scheme: Scheme, size: int) -> str:
    """Returns why the outermost axis cannot have another size; "" if it can."""
    outermost, *inner_axes = scheme.mesh
    resized = replace(scheme, mesh=(Axis(outermost.name, size), *inner_axes))
    errors = (f for f in iter_findings(resized) if f.severity == "error")
    return next((error.message for error in errors), "")


def check_partition(scheme: Scheme) -> None:
    """Checks that no copy has examples of its own, which would go with it.

    Raises:
        SetupError: If the data has a `partition`.
    """
    if getattr(scheme.data, "partition", None) is not None:
        raise SetupError(
            "the number of copies cannot change with `partition`, which gives each "
            "site its own examples: use a fixed number of hosts, without --resize"
        )


def find_elastic_axis(scheme: Scheme) -> Axis:
    """Returns the outermost axis, whose number of copies can change.

    Raises:
        SetupError: If it has no replicas, if its members are sites with their
            own examples, or if it has a parameter server: then a lost member would lose
            its shard of the optimizer's state.
    """
    axis = scheme.mesh[0] if scheme.mesh else None
    check_partition(scheme)
    for block in scheme.replicas:
        if axis is not None and block.axis == axis.name:
            if isinstance(block.centralization, ParameterServer):
                raise SetupError(
                    f"the number of hosts along `{axis.name}` cannot change: with a "
                    "parameter server, each has a part of the optimizer's state; use "
                    "an all-reduce, or a fixed number of hosts"
                )
            return axis
    reason = "there is no mesh" if axis is None else f"`{axis.name}` has none"
    raise SetupError(
        "the number of hosts can only change if the outermost axis of the mesh has "
        f"replicas, but {reason}; use a fixed number of hosts"
    )
