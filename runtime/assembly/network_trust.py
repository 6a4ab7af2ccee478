"""Keeps a run on confidential data off a network that nobody has vouched for.

The collectives of gloo and NCCL have neither encryption nor authentication, and JAX
offers no way to add them. That is usual within a cluster. But sites that keep their
files to themselves, or train with a promise of privacy, would lose both to anyone on
the path, so their scheme has to state `trusted_network`.
"""

from collections.abc import Sequence

from diamond.dsl.vocabulary import Policy, Scheme
from diamond.dsl.vocabulary.queries.roles import find_party_axis, has_private_files
from diamond.runtime.base.processes.peers import CoordinatedPeers, Peers, fail_together
from diamond.runtime.failures import SetupError


def check_peers(scheme: Scheme, peers: Peers, policies: Sequence[Policy]) -> None:
    """Calls `check_trust` in all processes, if any of them leaves loopback."""
    if not (isinstance(peers, CoordinatedPeers) and peers.is_exposed):
        return
    # Parties have no other way to meet, whereas sites can use TLS.
    way_out = "" if find_party_axis(scheme) else "use `serve` and `join`, or "
    with fail_together(peers):
        check_trust(scheme, policies, way_out)


def check_trust(scheme: Scheme, policies: Sequence[Policy], way_out: str) -> None:
    """Raises `SetupError` unless a scheme may send in the clear.

    `way_out` begins the advice, and names a way to encrypt the traffic.
    """
    if scheme.trusted_network:
        return
    if find_party_axis(scheme):
        secret = "the targets and what `features` computes from each party's columns"
    elif has_private_files(scheme):
        secret = "what each site computes from its own files"
    elif scheme.train.privacy:
        secret = "what the run computes from the rows that `privacy` protects"
    elif scheme.policy or policies:
        secret = "what the policy lets leave a site"
    else:
        return
    raise SetupError(
        f"{secret} would cross the network without encryption: {way_out}set "
        "`trusted_network = true` in `hardware` if nobody else can read or reach that "
        "network, as in a VPN"
    )
