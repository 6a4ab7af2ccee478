"""`diamondc member`: one member of a run, started by `diamondc launch`."""

import math
import os
import platform
from pathlib import Path

import click

from diamond.runtime.cli import options
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.failures import Failure, PeerLostError
from diamond.runtime.processes.peer_failure import die_with_parent


@click.command(hidden=True)
@options.scheme_file
@options.out
@click.option("--scheme", "text", required=True, help="FILE as the run began with it.")
@plugins
@click.option("--parent", type=int, required=True, help="The process to end with.")
@click.option("--patience", type=float, help="Seconds after which it counts as stuck.")
def member(
    file: str,
    out: Path,
    text: str,
    parent: int,
    patience: float | None,
) -> int:
    """Train as one member, and meet the others at the table of the parent."""
    die_with_parent(parent)
    from diamond.runtime.islands.messages import Message
    from diamond.runtime.islands.transports.interface import WatchdogLink
    from diamond.runtime.islands.transports.processes import connect_to_coordinator

    with connect_to_coordinator(os.environ) as link:
        link.send(
            Message({"kind": "running", "host": platform.node(), "pid": os.getpid()})
        )
        try:
            from diamond.dsl.load import load_text
            from diamond.runtime.devices import prepare_devices
            from diamond.runtime.islands.job import Job
            from diamond.runtime.islands.roles import compile_member
            from diamond.runtime.training.run_folder import RunFolder
            from diamond.runtime.training.session import open_session

            scheme, _ = load_text(text, f"{out}/scheme")
            num_devices = math.prod(axis.size for axis in scheme.mesh[1:])
            devices = prepare_devices(num_devices, precision=scheme.train.precision)
            session = open_session(scheme, Path(file).parent, engine=None)
            job = Job(session, RunFolder(out))
            compile_member(job, devices)(
                job, WatchdogLink(link, patience) if patience else link
            )
        except ConnectionError:
            return PeerLostError.exit_code  # the parent has ended the run, or is gone
        except Failure as failure:
            reason = {"reason": str(failure), "code": failure.exit_code}
            link.send(Message({"kind": "fail", **reason}))
            raise
    return 0
