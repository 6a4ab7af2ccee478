"""Rejects schemes that `diamondc launch --engine actors` cannot run.

That engine runs each member (model replica along the outermost mesh axis) in a separate
process, and supports a subset of the valid schemes (training configurations). If
members exchange in rounds, the scheme must stay valid as members drop out. If they
push to a parameter server, each gradient must be decodable by itself. The launcher
checks this before it starts any process.
"""

from collections.abc import Iterator

from diamond.dsl.vocabulary import (
    AllReduce,
    NoCompression,
    ParameterServer,
    Scheduled,
    Scheme,
    Synchronous,
    Zero,
    members,
)
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import BLOCKWISE_CODECS
from diamond.runtime.failures import SetupError
from diamond.runtime.islands.rounds.protocol import make_round_config
from diamond.runtime.processes.elastic import find_size_problem


def check_scheme(scheme: Scheme, min_members: int) -> None:
    """Checks that a scheme can run with `--engine actors`.

    Args:
        scheme: A scheme that has passed the language's checks.
        min_members: Smallest number of live members with which training continues.

    Raises:
        SetupError: If the scheme is unsupported, with one line per problem.
    """
    axis = scheme.mesh[0]
    if all(block.axis != axis.name for block in scheme.replicas):
        raise SetupError(
            f"--engine actors requires replicas on the outermost axis `{axis.name}`; "
            "move an axis with a `replicas` block to the front of the mesh"
        )
    problems = []
    if scheme.policy:
        problems.append("`policy` is only supported by the mesh engine; remove it")
    if members.needs_server(members.find_outer_replicas(scheme)):
        problems += _find_server_problems(scheme)
    else:
        problems += _find_size_problems(scheme, min_members)
    if problems:
        raise SetupError("\n".join(problems))


def find_group_problem(scheme: Scheme, size: int) -> str | None:
    """Returns why `size` members cannot form a group, or None if they can."""
    return find_size_problem(members.resize_members(scheme, size), size)


def _find_size_problems(scheme: Scheme, min_members: int) -> Iterator[str]:
    """Yields the problem of the largest invalid group size, if there is one."""
    config = make_round_config(scheme, min_members)
    num_ranks = config.num_ranks
    # Search downwards, so that the suggested minimum excludes all invalid sizes.
    for size in reversed(range(config.min_group_size, num_ranks)):
        if problem := find_group_problem(scheme, size):
            yield (
                f"{size} of {num_ranks} members cannot exchange: {problem}; change the "
                f"scheme, or pass --hosts {size + 1}:{num_ranks} and raise any "
                f"`quorum` to {size + 1}"
            )
            return


def _find_server_problems(scheme: Scheme) -> Iterator[str]:
    """Yields a message for each setting that the parameter server does not support."""
    outer = members.find_outer_replicas(scheme)
    clauses = (outer.centralization, outer.consistency, outer.compression)
    centralization, consistency, compression = clauses
    server = f"the parameter server of `{outer.axis}`"
    if any(isinstance(clause, Scheduled) for clause in clauses):
        yield f"{server} does not support schedules; use a single term per clause"
        return
    if not isinstance(consistency, (Synchronous, *members.STALE_RULES)):
        yield f"`{term_name(consistency)}` exchanges in rounds; use it with `allreduce`"
    if not isinstance(compression, (NoCompression, *BLOCKWISE_CODECS)):
        yield (
            f"{server} cannot decode `{term_name(compression)}` from a single member; "
            "use a blockwise codec, such as `int8`"
        )
    has_backup = isinstance(centralization, ParameterServer) and centralization.backup
    if has_backup and isinstance(consistency, members.STALE_RULES):
        yield f"{server} never waits under `{term_name(consistency)}`; remove `backup`"
    # Members have no optimizer and only compute gradients, so the axes inside a member
    # must reduce gradients synchronously and without compression.
    for name in _find_inexact_inner_axes(scheme):
        yield (
            f"{server} requires each member's exact gradient; remove the "
            f"consistency, centralization and compression settings of `{name}`"
        )


def _find_inexact_inner_axes(scheme: Scheme) -> Iterator[str]:
    """Yields the axes inside a member that do not compute the exact mean gradient."""
    exact_clauses = (AllReduce(), Synchronous(), NoCompression())
    for block in scheme.replicas:
        clauses = (block.centralization, block.consistency, block.compression)
        if block.axis != scheme.mesh[0].name and clauses != exact_clauses:
            yield block.axis
    for parallel in scheme.parallelism:
        strategy = parallel.strategy
        if isinstance(strategy, Zero) and strategy.compression != NoCompression():
            yield parallel.axis
