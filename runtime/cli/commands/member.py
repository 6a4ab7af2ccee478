"""`diamondc member`: the worker process of `diamondc launch --engine actors`.

A *member* trains one replica of the outermost mesh axis with an independent JAX
program. It synchronizes with the other members through the launching process, the
*coordinator*, which it locates from environment variables. The command is internal and
hidden from the help.
"""

import os
import platform
from pathlib import Path

import click

from diamond.runtime.base.processes.peer_failure import die_with_parent
from diamond.runtime.base.processes.peers import SEE_ITS_OUTPUT
from diamond.runtime.base.system.libraries import explain_library_errors
from diamond.runtime.base.system.plugin_errors import as_plugin_failure
from diamond.runtime.cli import options
from diamond.runtime.cli.output import print_error
from diamond.runtime.cli.plugin import plugins
from diamond.runtime.failures import (
    DataError,
    Failure,
    InvalidSchemeError,
    PeerLostError,
)


@click.command(hidden=True)
@options.scheme_file
@options.out_anywhere
@click.option(
    "--scheme", "scheme_text", required=True, help="Source text of the scheme."
)
@plugins
@click.option(
    "--parent", "parent_pid", type=int, required=True, help="Exit when this PID dies."
)
@click.option("--patience", type=float, help="Time limit per round, in seconds.")
@click.option("--stage", "is_stage", is_flag=True, help="Be one stage of a pipeline.")
@options.profile
def member(
    file: str,
    out: Path,
    scheme_text: str,
    parent_pid: int,
    patience: float | None,
    is_stage: bool,
    profile: bool,
) -> int:
    """Train one replica or stage, synchronizing through the coordinator."""
    die_with_parent(parent_pid)
    from diamond.runtime.actors.protocol import Failed, Running
    from diamond.runtime.actors.transports.processes import connect_to_coordinator

    # Connect before the slow imports and compilation, so that the coordinator knows
    # that this process is alive and can be told about setup failures.
    with connect_to_coordinator(os.environ) as link:
        link.send(Running(platform.node(), os.getpid()))
        try:
            # On a cluster, this host's libraries may differ from the coordinator's.
            with explain_library_errors():
                from diamond.dsl.load import load_text
                from diamond.runtime.actors.roles import run_member

            scheme, _ = load_text(scheme_text, f"{out}/scheme")
            # The scheme arrives as text. `file` only anchors its relative data paths.
            run_member(
                scheme,
                Path(file).parent,
                out,
                link,
                patience,
                is_stage=is_stage,
                profiles=profile,
            )
        except ConnectionError:
            return PeerLostError.exit_code  # The coordinator ended the run or died.
        except Exception as error:
            failure: Exception | None = as_plugin_failure(error)
            # After a plugin's `OSError`, a new member may fare better.
            is_plugin = isinstance(failure, InvalidSchemeError)
            failure = failure if is_plugin else error
            if not isinstance(failure, Failure):
                raise
            reason, code = str(failure), failure.exit_code
            if is_private := is_plugin or isinstance(failure, DataError):
                # The text may quote a site's private rows, so it stays here. It is
                # printed first, since the coordinator answers by ending this process.
                print_error(reason)
                subject = "run a plugin" if is_plugin else "read its data"
                reason = f"a worker could not {subject}; {SEE_ITS_OUTPUT}"
            link.send(Failed(reason, code))
            if is_private:
                return code
            raise
    return 0
