"""Checks that `diamondc serve` can run a scheme, with sites as replicas or stages."""

from collections.abc import Iterator

from diamond.dsl.needs import Option
from diamond.dsl.support import (
    check_option_support,
    check_served_support,
    choose_served_runner,
)
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline, find_hosted_pipeline
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import get_partition
from diamond.runtime.actors.check import check_host_count
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.federation.spec.robust import find_bypasses


def find_served_pipeline(
    scheme: Scheme, num_hosts: int | None = None
) -> HostedPipeline | None:
    """Returns the pipeline whose stages are the sites, or None if they are replicas.

    `num_hosts` is the value of `--hosts`.
    """
    hosted = find_hosted_pipeline(scheme)
    return hosted if hosted and hosted.has_site_per_stage(num_hosts) else None


def check_site_scheme(
    scheme: Scheme, num_hosts: int | None = None, *, has_policy: bool = False
) -> tuple[HostedPipeline | None, int]:
    """Returns any pipeline whose stages are the sites, and the number of sites.

    `num_hosts` is as in `find_served_pipeline`. With `has_policy`, the caller is a site
    that has a policy of its own.

    Raises:
        InvalidSchemeError: If a valid scheme cannot be served to sites.
        SetupError: If `num_hosts` counts neither its replicas nor its stages, or the
            sites are stages and a setting needs a whole pipeline.
    """
    if scheme.mesh and num_hosts is not None:
        check_host_count(scheme, num_hosts)
    runner = choose_served_runner(scheme, num_hosts)
    if has_policy:
        check_option_support([Option.POLICY], runner, InvalidSchemeError)
    check_served_support(scheme, runner, InvalidSchemeError, SetupError)
    problems = ["the scheme has no `data` block"] if scheme.data is None else []
    if runner == "serve":
        problems += _find_problems(scheme)
    if problems := [*problems, *find_bypasses(scheme)]:
        raise InvalidSchemeError("\n".join(problems))
    hosted = find_served_pipeline(scheme, num_hosts)
    return hosted, hosted.num_hosts if hosted else scheme.mesh[0].size


def _find_problems(scheme: Scheme) -> Iterator[str]:
    """Yields what a scheme lacks for its replicas to be sites."""
    axes = {block.axis for block in scheme.replicas}
    if not scheme.mesh or scheme.mesh[0].name not in axes or scheme.mesh[0].size < 2:
        yield (
            "the outermost axis of the mesh must be that of two or more sites: write "
            "`mesh { site = 2 }`, and `replicas over site { ... }` or a `pipeline` "
            "over `site`"
        )
    if find_regime(scheme.model).step_reads_all_rows and get_partition(scheme) is None:
        yield "each site must add up rows of its own: add `partition = files` to `data`"
    if scheme.train.privacy and get_partition(scheme) is None:
        yield (
            "under `privacy`, each site must sample rows of its own and add all of its "
            "noise: add `partition = files` to `data`"
        )
