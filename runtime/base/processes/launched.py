"""Passes the launcher's context to `diamond.run` calls inside a user's script.

With `diamondc launch script.py`, each worker joins its peers and starts a heartbeat
before it executes the script. The script does not know about either, so the worker
publishes them in `LAUNCHED`, where `diamond.run` picks them up.
"""

from contextvars import ContextVar
from typing import NamedTuple

from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.processes.peers import Peers


class LaunchedProcess(NamedTuple):
    """The context of one worker that is running a user's script.

    Attributes:
        peers: The process group, already connected.
        progress: Reports steps to the supervisor and, on rank 0, to the user.
    """

    peers: Peers
    progress: Progress


# Set by `diamondc script` while the script runs. None in a script started directly.
LAUNCHED: ContextVar[LaunchedProcess | None] = ContextVar("LAUNCHED", default=None)
