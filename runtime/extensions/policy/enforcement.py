"""Applies the policies of this process's sites to a run that is about to start.

A *site* is one holder of data, and a *policy* limits what a run may use and send of
that data. `check_enforceable` refuses a run that could bypass those limits.
A statistical model, such as a regression, is fitted from sums over the rows, and
`limit_passes` checks that no such sum describes only a few rows. `limit_run` checks the
planned traffic. The data itself is checked by `admission.py`.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from diamond.dsl.needs import Option
from diamond.dsl.support import check_option_support
from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.queries.roles import find_inter_site_axis, is_masked
from diamond.dsl.vocabulary.sums import KMeans
from diamond.runtime.base.processes import Peers
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.python.user_datasets import count_held_out
from diamond.runtime.core.data.sites.dataset import SiteDataset
from diamond.runtime.core.tasks.sums_contract import Arrays, StudyRows
from diamond.runtime.core.training.session import Session
from diamond.runtime.extensions.policy.cells import check_cells
from diamond.runtime.extensions.policy.daily_limit import (
    DailyLimit,
    collect_policies,
    enforce_policies,
)
from diamond.runtime.extensions.policy.disclosure import count_loss_steps
from diamond.runtime.extensions.policy.limits import make_limits
from diamond.runtime.extensions.statistics.method import BySums
from diamond.runtime.extensions.statistics.models.kmeans import close_small_clusters
from diamond.runtime.extensions.statistics.passes import RestrictFn
from diamond.runtime.failures import InvalidSchemeError, SetupError


def check_enforceable(
    scheme: Scheme, data: Dataset | None, peers: Peers, policies: Sequence[Policy]
) -> None:
    """Refuses a run in which a policy, or secure aggregation, would not take effect.

    `data` is a dataset that the caller has opened already, or None.

    Raises:
        SetupError: If some traffic would leave without the random masks of secure
            aggregation, or without being counted against a quota.
        InvalidSchemeError: If a policy limits data that Diamond does not read itself.
    """
    if is_masked(scheme) and peers.num_processes > 1:
        check_option_support([Option.MASKED_PROCESSES], "mesh", SetupError)
    axis = find_inter_site_axis(scheme)
    policies = [policy for policy in (*policies, scheme.policy) if policy is not None]
    if axis is None or not policies:
        return
    if peers.num_processes > axis.size:
        # A site would then span several processes. The mesh axes within the site would
        # send over the network too, but a quota counts only the axis between sites.
        raise SetupError(
            f"a policy needs a process for each site, but {peers.num_processes} "
            f"processes share the {axis.size} members of `{axis.name}`"
        )
    # Data that Diamond has yet to open will be checked then. A dataset that lacks some
    # sites' files was opened for `diamondc explain` by `open_present_sites`, which has
    # already checked it. Any other dataset comes from the user's Python code, and has
    # not been checked.
    is_checked = data is None or (isinstance(data, SiteDataset) and data.absent_sites)
    limits = [x for p in policies for x in (p.models, p.files, p.columns, p.rows)]
    if not is_checked and any(limit is not None for limit in limits):
        raise InvalidSchemeError(
            "the policy's `models`, `files`, `columns` and `rows` cannot be checked "
            "for data from Python: use the scheme's `data` block, or remove them"
        )


def limit_run(
    session: Session, ledger_dir: Path, own: Mapping[Path, Policy]
) -> tuple[dict[Path, Policy], list[DailyLimit], int]:
    """Checks a run's planned traffic against a site's `own` policies and the scheme's.

    A *ledger* is the file that records the bytes sent under a policy. If the scheme
    itself has a policy, its ledger is kept in `ledger_dir`.

    Returns:
        Three values: all policies by the path of their ledger, their daily quotas, and
            the number of steps over which the loss must be averaged before it may leave
            this process. The loss is averaged because one step's batch may have fewer
            rows than the policy requires behind any number that is sent.

    Raises:
        LegalityError: If a duration that was given in epochs violates a policy.
        InvalidSchemeError: If the run would exceed a total quota.
    """
    scheme, quotas, min_loss_steps = session.scheme, [], 1
    policies = collect_policies(scheme, ledger_dir, own)
    if session.peers.num_processes > 1:
        min_loss_steps = count_loss_steps(scheme, session.plan, policies.values())
    if session.engine == "mesh":
        evaluates = count_held_out(session.data) > 0
        quotas = enforce_policies(scheme, session.plan, policies, evaluates=evaluates)
    return policies, quotas, min_loss_steps


def limit_passes(
    session: Session, root: Path, policies: Sequence[Policy], note: LogFn
) -> None:
    """Applies the policies to a model that is fitted from sums, such as a regression.

    Any other model is left alone. `note` is warned if the limits change the result of
    `kmeans`.

    Raises:
        DataError: If the sums would single out a few rows of a local site.
    """
    if not isinstance(session.method, BySums):
        return
    scheme, passes = session.scheme, session.method.passes
    if (limits := make_limits(scheme, root, policies)) is None:
        return
    # The check below counts the rows behind each sum in the site's whole table. To save
    # time, a fit may normally estimate some sums from a sample of the rows. That is
    # turned off here, since a value that is common enough in the table could occur in
    # only one row of the sample.
    passes.min_rows, passes.may_sample = limits.min_rows, False
    # The rows behind the sums of `kmeans` change with its centers, so they cannot be
    # checked in advance, and are counted in each pass.
    if isinstance(scheme.model, KMeans) and limits.min_rows > 1:
        passes.restrict = _restrict_clusters(limits.min_rows, note)
    absent, columns = passes.data.absent_sites, passes.columns
    for site, data in passes.data.datasets.items():
        if site in absent:
            continue
        if withhold := check_cells(scheme.model, columns, data, site, limits.min_rows):
            passes.withhold[site] = withhold


def _restrict_clusters(min_rows: int, note: LogFn) -> RestrictFn:
    """Returns `Passes.restrict` for `kmeans`, which warns when it first moves rows."""
    has_warned = False

    def restrict(params: Arrays, chunks: Iterator[StudyRows]) -> Arrays:
        nonlocal has_warned
        restricted = close_small_clusters(params, chunks, min_rows)
        if restricted and not has_warned:
            has_warned = True
            warning = as_warning(
                f"while a cluster has fewer than {min_rows:,} of this site's rows, "
                "they count for the nearest larger one, which can change the centers: "
                "to send their sums as they are, join with a policy of `rows = 1`"
            )
            note(warning)
        return restricted or params

    return restrict
