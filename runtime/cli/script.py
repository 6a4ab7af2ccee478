"""`diamondc script`, which `diamondc launch` starts for a Python script."""

import json
import runpy
import sys
import traceback
from pathlib import Path

import click

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.runtime.cli.guard import report_reason
from diamond.runtime.cli.process import ProcessOptions, process_options
from diamond.runtime.failures import Failure, RunError
from diamond.runtime.processes.heartbeat import Heartbeat
from diamond.runtime.processes.peer_failure import die_with_parent


@click.command(hidden=True)
@click.argument("file", type=click.Path())
@click.option("--arguments", default="[]", help="Arguments of the script, as JSON.")
@process_options
def script(file: str, arguments: str, process: ProcessOptions) -> int:
    """Run a Python script as one of the processes that train with diamond.run."""
    if process.parent is not None:
        die_with_parent(process.parent)
    with (
        Heartbeat(process.heartbeat_file).keep_writing() as progress,
        report_reason(progress.set_exit_reason),
    ):
        # Before the script runs: its first array would start JAX without the others.
        peers = process.join(Path(file).name, progress)

        from diamond.runtime.bar import open_progress
        from diamond.runtime.processes.launched import LAUNCHED, LaunchedProcess
        from diamond.runtime.progress import NoProgress

        progress.progress = NoProgress() if peers.rank else open_progress(sys.stderr)
        LAUNCHED.set(LaunchedProcess(peers, progress))
        # Like `python FILE ARGUMENTS`.
        sys.argv[:] = [file, *json.loads(arguments)]
        sys.path.insert(0, str(Path(file).resolve().parent))
        try:
            runpy.run_path(file, run_name="__main__")
        except (Failure, SchemeError):
            raise
        except SystemExit as leaving:
            if leaving.code not in (None, 0):
                raise RunError(f"{file} ended with {leaving.code}") from leaving
        except Exception as error:
            traceback.print_exception(error)
            raise RunError(f"{file} failed: {type(error).__name__}") from error
    return 0
