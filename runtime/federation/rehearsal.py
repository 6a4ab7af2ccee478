"""Checks a site's data, description and policy as `join` does, with no coordinator."""

from collections.abc import Mapping
from pathlib import Path

from diamond.dsl.vocabulary import Policy, Scheme
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.explain import describe_reading
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.disclosure import describe_study
from diamond.runtime.federation.site_setup import SiteSetup
from diamond.runtime.federation.study import check_site_scheme
from diamond.runtime.policy.daily_limit import collect_policies


def rehearse_site(
    scheme: Scheme, site: int, own: Mapping[Path, Policy], note: LogFn
) -> str:
    """Returns what `join` would show in this directory, or raises what it would."""
    check_site_scheme(scheme)
    if site >= (num_sites := scheme.mesh[0].size):
        raise SetupError(f"the scheme has the sites 0 to {num_sites - 1}, not {site}")
    policies = collect_policies(scheme, Path(), own)
    setup = SiteSetup(scheme, site, Path(), policies, bool(own), note)
    data, study = setup.open_alone()
    parts = (
        describe_study(scheme, site, "the scheme", (data, study)),
        describe_reading(data.fingerprint.preprocessing),
        "this site's data fits the scheme, and nothing was sent",
    )
    return "\n\n".join(filter(None, parts))
