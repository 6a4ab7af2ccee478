"""`diamondc script`: the worker process of `diamondc launch train.py`.

The command joins the JAX cluster and then executes the user's script as `__main__`.
When the script calls `diamond.run`, that call finds the process group in the `LAUNCHED`
context variable, so the script needs no distributed setup code. The command is internal
and hidden from the help.
"""

import json
import runpy
import sys
import traceback
from pathlib import Path
from typing import Any

import click

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.runtime.base.processes.peer_failure import as_peer_failure
from diamond.runtime.cli.process import ProcessOptions, process_options
from diamond.runtime.failures import Failure, RunError

_COLLECTIVE_PACKAGES = ("diamond", "jax", "orbax")


@click.command(hidden=True)
@click.argument("file", type=click.Path())
@click.option("--arguments", default="[]", help="Arguments of the script, as JSON.")
@process_options
def script(file: str, arguments: str, **process_values: Any) -> None:
    """Run a Python script as one of the processes that train with diamond.run."""
    process = ProcessOptions(**process_values)
    with process.report_to_supervisor() as heartbeat:
        # Join first. Otherwise the script's first array would initialize JAX in
        # single-process mode.
        peers = process.join(Path(file).name, heartbeat)

        from diamond.runtime.base.console.progress import NoProgress
        from diamond.runtime.base.console.progress_bar import open_progress
        from diamond.runtime.base.processes.launched import LAUNCHED, LaunchedProcess

        heartbeat.progress = NoProgress() if peers.rank else open_progress(sys.stderr)
        LAUNCHED.set(LaunchedProcess(peers, heartbeat))
        # Set up `argv` and the import path as `python FILE ARGUMENTS` would.
        sys.argv[:] = [file, *json.loads(arguments)]
        sys.path.insert(0, str(Path(file).resolve().parent))
        try:
            runpy.run_path(file, run_name="__main__")
        # Diamond's errors keep their messages and exit codes.
        except Failure, SchemeError:
            raise
        except SystemExit as error:
            if error.code not in (None, 0):
                raise RunError(f"{file} exited with {error.code}") from error
        except Exception as error:
            raise explain_failure(file, error) from error


def explain_failure(file: str, error: Exception) -> Failure:
    """Wraps a script's error, so that it is not reported as a bug in Diamond.

    The traceback is printed, unless the error only says that another process was lost.
    """
    from jax.errors import JaxRuntimeError

    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    # The script's own connections can break with the same words as those of Gloo.
    is_from_jax = isinstance(error, JaxRuntimeError) or package in _COLLECTIVE_PACKAGES
    if is_from_jax and (lost := as_peer_failure(error)):
        return lost
    traceback.print_exception(error)
    return RunError(f"{file} failed: {type(error).__name__}")
