"""Checks a site's data and policy as `join` does, but without a coordinator.

A site can thus find its mistakes, and read what would leave it, before the coordinator
serves the run. The scheme is planned as if all sites had this site's data, and nothing
is sent. If the site has a file that describes how to read its table, that file is
checked too.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.site_data import Descriptions
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.explain import describe_reading
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.policy.daily_limit import collect_policies
from diamond.runtime.extensions.privacy.budget import check_budgets
from diamond.runtime.extensions.tables.sites.comparison import compare_sites
from diamond.runtime.failures import Failure, SetupError
from diamond.runtime.federation.disclosure.statement import Preview, describe_run
from diamond.runtime.federation.site.replicas.setup import SiteSetup
from diamond.runtime.federation.spec.check import check_site_scheme
from diamond.runtime.federation.stages.readers import open_own_data
from diamond.runtime.federation.stages.spec import PipelineSpec, plan_stages


def dry_run_site(
    scheme: Scheme,
    site: int,
    own: Mapping[Path, Policy],
    note: LogFn,
    descriptions: Descriptions | None = None,
    num_hosts: int | None = None,
) -> str:
    """Returns the text that `join` would show in the current directory.

    If `join` would refuse the data or the scheme, this raises the same error.
    `num_hosts` is the `--hosts` with which the coordinator will serve the scheme.
    """
    hosted, num_sites = check_site_scheme(scheme, num_hosts, has_policy=bool(own))
    if site >= num_sites:
        raise SetupError(f"the scheme has the sites 0 to {num_sites - 1}, not {site}")
    if hosted:
        if site not in hosted.readers:  # What it sends depends on others' data.
            if scheme.train.pretrained or get_folder(scheme.model):
                _note_files(hosted, site, note)
            return describe_run(
                scheme=scheme,
                site=site,
                address="the scheme",
                preview=None,
                policies=(),
                num_hosts=num_hosts,
            )
        stages = _plan_alone(hosted, site, note, descriptions)
        for line in stages.budget.describe():
            note(line)
        for stage in range(stages.num_stages):
            for line in stages.describe_files(stage):
                note(line)
        if not find_hub_model(scheme):  # `join` fetches those files itself.
            stages.shards.require(stages.list_unread(site))
        return describe_run(
            scheme, site, "the scheme", Preview(stages.session.data, stages)
        )
    policies = collect_policies(scheme, Path(), own)
    check_budgets(scheme, Path(), policies, note)
    setup = SiteSetup(
        scheme=scheme,
        site=site,
        root=Path(),
        policies=policies,
        has_own_policy=bool(own),
        note=note,
        known_tokenizer=None,
        descriptions=descriptions,
    )
    scans: list[Any] = []

    def keep_scans(scan: Callable[[], Any]) -> list[Any]:
        scans.extend(scan())
        return [scans]

    data, spec = setup.open_alone(keep_scans)
    reading = describe_reading(data.fingerprint.preprocessing)
    values = list[str]()
    # An overview of the columns, with their means, deviations and categories, lets the
    # user spot a wrong unit, or codes such as 1 and 2 where 0 and 1 were agreed.
    if reading and scans:
        compare_sites({site: scans[site]}, scheme.data, values.append)
    parts = (
        describe_run(
            scheme=scheme,
            site=site,
            address="the scheme",
            preview=Preview(data, spec),
            policies=policies.values(),
        ),
        reading,
        # The first output of `compare_sites` is the overview of the columns. The rest
        # is left out, since it warns of differences between sites, and here there is
        # only one site.
        *values[:1],
        "this site's data fits the scheme, and nothing was sent",
    )
    return "\n\n".join(filter(None, parts))


def _plan_alone(
    hosted: HostedPipeline, site: int, note: LogFn, descriptions: Descriptions | None
) -> PipelineSpec:
    """Plans a pipeline as if all sites with data had that of this one."""
    run = RunDirectory(Path())  # Nothing is read from it or written to it.
    opened = open_own_data(hosted, site, ReadOptions(log=note), descriptions)
    assumed = opened.assume_alike(hosted)
    return plan_stages(hosted, Path(), run, assumed, note, own=opened.data)


def _note_files(hosted: HostedPipeline, site: int, note: LogFn) -> None:
    """Names a site's files of weights. They follow from the cut, which needs data."""
    try:
        stages = _plan_alone(hosted, 0, note, None)
    except Failure:
        note("`explain --site 0` at that site names the files of weights for this one")
        return
    for line in stages.describe_files(stages.grid.locate(site).stage):
        note(line)
