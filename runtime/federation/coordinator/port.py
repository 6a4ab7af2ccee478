"""Chooses the port on which a coordinator listens, so that its sites find it again."""

from pathlib import Path

from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network.addresses import (
    parse_address,
    resolve_listen_address,
)
from diamond.runtime.federation.network.authority import Authority, NotServedError


def recall_port(listen: str, run_dir: Path, progress: Progress) -> str:
    """Returns `listen` with the run's earlier port in place of 0, if that is free.

    The sites' invitations have that port, so they would never reach another one.
    """
    address = parse_address(listen)
    try:
        earlier = address._replace(port=address.port or Authority.open(run_dir).port)
    except NotServedError:
        return listen
    if earlier != address:
        try:
            resolve_listen_address(earlier)
        except SetupError:
            message = (
                f"this run had port {earlier.port}, which is not free now, and the "
                "sites invited so far still dial it: free it and serve with "
                f"`--listen {earlier}`, or tell them the new address"
            )
            progress.note(as_warning(message))
            return listen
    return str(earlier)
