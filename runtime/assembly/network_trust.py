"""Keeps a run on confidential data off a network that nobody has vouched for.

The collectives of gloo and NCCL have neither encryption nor authentication, and JAX
offers no way to add them. That is usual within a cluster. But sites that keep their
files to themselves, or train with a promise of privacy, would lose both to anyone on
the path, so their scheme has to state `trusted_network`.
"""

from collections.abc import Sequence
from pathlib import Path

from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.queries.roles import find_party_axis, has_private_files
from diamond.runtime.base.processes.peers import CoordinatedPeers, Peers, fail_together
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.former_defaults import state_former_trust
from diamond.runtime.upgrade.runs import read_origin


def is_exposed(peers: Peers) -> bool:
    """Returns whether any process of a run listens or sends beyond loopback."""
    return isinstance(peers, CoordinatedPeers) and peers.is_exposed


def check_peers(
    scheme: Scheme, peers: Peers, policies: Sequence[Policy], run_dir: Path | None
) -> None:
    """Calls `check_trust` in all processes, if any of them leaves loopback."""
    if not is_exposed(peers):
        return
    began_in = None
    if run_dir is not None:
        began_in = peers.run_on_first(lambda: read_origin(run_dir).format)
    # Parties have no other way to meet, whereas sites can use TLS.
    way_out = "" if find_party_axis(scheme) else "use `serve` and `join`, or "
    with fail_together(peers):
        check_trust(scheme, policies, began_in=began_in, way_out=way_out)


def check_trust(
    scheme: Scheme, policies: Sequence[Policy], *, began_in: int | None, way_out: str
) -> None:
    """Raises `SetupError` unless a scheme may send in the clear.

    Args:
        scheme: The run's scheme.
        policies: Those of this process's sites, besides the scheme's own.
        began_in: The format in which the run began, if it has begun.
        way_out: Begins the advice, and names a way to encrypt the traffic.
    """
    secret = describe_secret(scheme, policies)
    if secret and not state_former_trust(scheme, began_in).trusted_network:
        raise SetupError(
            f"{secret} would cross the network without encryption: {way_out}set "
            "`trusted_network = true` in `hardware` if nobody else can read or reach "
            "that network, as in a VPN"
        )


def describe_secret(scheme: Scheme, policies: Sequence[Policy] = ()) -> str | None:
    """Returns what is confidential among the things that a run sends, if anything."""
    if find_party_axis(scheme):
        return "the targets and what `features` computes from each party's columns"
    if has_private_files(scheme):
        return "what each site computes from its own files"
    if scheme.train.privacy:
        return "what the run computes from the rows that `privacy` protects"
    return "what the policy lets leave a site" if scheme.policy or policies else None
