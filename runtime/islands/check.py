"""What a scheme must be like for its members to have processes of their own."""

from collections.abc import Iterator

from diamond.dsl.vocabulary import (
    AllReduce,
    NoCompression,
    Scheduled,
    Scheme,
    Synchronous,
)
from diamond.dsl.vocabulary.members import (
    STALE_RULES,
    find_outer_replicas,
    needs_server,
    resize_members,
)
from diamond.dsl.vocabulary.tables import term_name
from diamond.dsl.vocabulary.traits import BLOCKWISE_CODECS
from diamond.runtime.failures import SetupError
from diamond.runtime.islands.rounds.protocol import make_round_config
from diamond.runtime.processes.elastic import find_size_problem


def check_scheme(scheme: Scheme, min_members: int) -> None:
    """Checks that a scheme can run with `--engine actors`.

    Args:
        scheme: The scheme.
        min_members: The fewest members that go on.

    Raises:
        SetupError: If not, with the reasons.
    """
    axis, train = scheme.mesh[0], scheme.train
    if all(block.axis != axis.name for block in scheme.replicas):
        raise SetupError(
            "--engine actors gives each copy of the outermost axis a process of its "
            f"own, but `{axis.name}` has no copies: put an axis with `replicas` first"
        )
    of_mesh = {
        "train.keep": train.keep,
        "train.stop": train.stop,
        "train.non_finite": train.non_finite != "stop",
        "policy": scheme.policy,
    }
    problems = [
        f"`{name}` needs the mesh engine: leave it out"
        for name, value in of_mesh.items()
        if value
    ]
    if needs_server(find_outer_replicas(scheme)):
        problems += _find_server_problems(scheme)
    else:
        problems += _find_size_problems(
            scheme, make_round_config(scheme, min_members).min_group_size
        )
    if problems:
        raise SetupError("\n".join(problems))


def find_group_problem(scheme: Scheme, size: int) -> str:
    """Returns why fewer members than all cannot meet; "" if they can."""
    return find_size_problem(resize_members(scheme, size), size)


def _find_size_problems(scheme: Scheme, fewest: int) -> Iterator[str]:
    most = scheme.mesh[0].size
    for size in reversed(range(fewest, most)):
        if problem := find_group_problem(scheme, size):
            yield (
                f"{size} of {most} members cannot meet: {problem}; change that, or let "
                f"{size + 1} be needed, by --hosts {size + 1}:{most} and any `quorum`"
            )
            return


def _find_server_problems(scheme: Scheme) -> Iterator[str]:
    block = find_outer_replicas(scheme)
    center, rule, codec = block.centralization, block.consistency, block.compression
    server = f"the members of `{block.axis}` push to a real server"
    if any(isinstance(clause, Scheduled) for clause in (center, rule, codec)):
        yield f"{server}, which has no phases: take one term for each clause"
        return
    if not isinstance(rule, (Synchronous, *STALE_RULES)):
        yield f"`{term_name(rule)}` meets in rounds: take an `allreduce` with it"
    if not isinstance(codec, (NoCompression, *BLOCKWISE_CODECS)):
        yield (
            f"{server}, which cannot decode `{term_name(codec)}` from one of them: "
            "take a codec that goes by blocks, such as `int8`"
        )
    if isinstance(rule, STALE_RULES) and getattr(center, "backup", 0) > 0:
        yield f"{server}, where `{term_name(rule)}` waits for nobody: drop `backup`"
    inexact = [
        inner.axis
        for inner in scheme.replicas
        if inner is not block
        and (inner.centralization, inner.consistency, inner.compression)
        != (AllReduce(), Synchronous(), NoCompression())
    ]
    for inner in scheme.parallelism:
        if getattr(inner.strategy, "compression", NoCompression()) != NoCompression():
            inexact.append(inner.axis)
    for name in inexact:
        yield (
            f"{server}, each the exact gradient of its examples: leave out what "
            f"`{name}` says of consistency, centralization and compression"
        )
