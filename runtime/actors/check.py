"""Rejects schemes that `diamondc launch --engine actors` cannot run.

That engine runs each member (model replica along the outermost mesh axis) in a separate
process. `dsl/support.py` says which features of a scheme (training configuration) it
supports. Beyond that, the hosts must match the mesh, and if members exchange in rounds,
the scheme must stay valid as they drop out. The launcher checks this before it starts
any process.
"""

from diamond.dsl.support import check_support, choose_replica_runner
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries import members
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.runtime.actors.rounds.protocol import RoundConfig, make_round_config
from diamond.runtime.base.processes.elastic import find_size_problem
from diamond.runtime.failures import SetupError


def check_host_count(scheme: Scheme, num_hosts: int, condition: str = "") -> None:
    """Raises `SetupError` unless `--hosts` counts a scheme's replicas or its stages.

    `condition` begins the reason, for a command that allows other counts in other uses.
    """
    hosted = find_hosted_pipeline(scheme)
    axes = hosted.axes if hosted else scheme.mesh[:1]
    if axes and num_hosts in (axes[0].size, hosted and hosted.num_hosts):
        return
    need = "each replica of the outermost axis needs one host"
    if hosted is not None:
        need = f"each stage needs one host, so pass --hosts {hosted.num_hosts}"
        if len(axes) > 1:
            need += f", or {hosted.num_replicas} for a whole pipeline on each host"
        else:
            need += f", or change the stages with --set mesh.{hosted.axis.name}=N"
    elif axes:
        need += f", so pass --hosts {axes[0].size}"
    sizes = ", ".join(f"{axis.name} = {axis.size}" for axis in axes) or "no axis"
    raise SetupError(
        f"--hosts {num_hosts}, but the mesh has {sizes}: {condition}{need}"
    )


def check_scheme(scheme: Scheme, min_members: int) -> None:
    """Checks that a scheme can run with `--engine actors`.

    Args:
        scheme: A scheme that has passed the language's checks.
        min_members: Smallest number of live members with which training continues.

    Raises:
        SetupError: If the scheme is unsupported, with one line per problem.
    """
    runner = choose_replica_runner(scheme)
    check_support(scheme, runner, SetupError)
    axis = scheme.mesh[0]
    if all(block.axis != axis.name for block in scheme.replicas):
        raise SetupError(
            "--engine actors requires replicas, or a pipeline of several stages, on "
            f"the outermost axis `{axis.name}`; move such an axis to the front of the "
            "mesh"
        )
    if runner == "server":  # It forms no groups of members.
        return
    if invalid := find_invalid_size(scheme, make_round_config(scheme, min_members)):
        size, problem = invalid
        raise SetupError(
            f"{size} of {axis.size} workers cannot exchange: {problem}; change the "
            f"scheme, or pass --hosts {size + 1}:{axis.size} and raise any "
            f"`quorum` to {size + 1}"
        )


def check_stages(hosted: HostedPipeline) -> None:
    """Checks that the stages of a pipeline can each be a member.

    Raises:
        SetupError: If the scheme is unsupported, with one line per problem.
    """
    check_support(hosted.scheme, "stages", SetupError)


def find_group_problem(scheme: Scheme, size: int) -> str | None:
    """Returns why `size` members cannot form a group, or None if they can."""
    if find_regime(scheme.model).step_reads_all_rows:
        is_complete = size == scheme.mesh[0].size
        return None if is_complete else "the fit needs the rows of all"
    return find_size_problem(members.resize_members(scheme, size), size)


def find_invalid_size(scheme: Scheme, config: RoundConfig) -> tuple[int, str] | None:
    """Returns the largest invalid group size that `config` allows, and its problem."""
    # Search downwards, so that the suggested minimum excludes all invalid sizes.
    for size in reversed(range(config.min_group_size, config.num_ranks)):
        if problem := find_group_problem(scheme, size):
            return size, problem
    return None
