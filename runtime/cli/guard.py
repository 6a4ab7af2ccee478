"""Converts exceptions from `diamondc` subcommands to messages and exit codes.

There are three classes of errors. A `SchemeError` is a mistake in a `.diamond` file and
is shown with source excerpts. A `Failure` is an anticipated runtime problem that
carries its message and exit code, and a plugin's exception becomes one. Anything else
is a bug in Diamond, whose traceback is saved to a report file.
"""

import contextlib
import errno
import os
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

import click

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.runtime import failures
from diamond.runtime.base.system.libraries import (
    LibraryError,
    as_import_failure,
    as_version_failure,
)
from diamond.runtime.base.system.plugin_errors import as_plugin_failure
from diamond.runtime.cli.output import (
    get_exit_code,
    print_diagnostics,
    print_error,
    print_note,
)
from diamond.runtime.failures import Failure, RunError, RunInterruptedError, SetupError

# EX_SOFTWARE in <sysexits.h>.
BUG_EXIT_CODE = 70
# OS errors that the user can fix, such as a full disk or missing permissions.
ENVIRONMENT_ERRNOS = {
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EFBIG,
    errno.EIO,
    errno.EROFS,
    errno.EACCES,
    errno.EPERM,
    errno.EISDIR,
    errno.EMFILE,
    errno.ENFILE,
}


def run_guarded(
    command: click.Command, arguments: Sequence[str], tracebacks: Sequence[str] = ()
) -> int:
    """Runs a click command, reports any error on stderr, and returns the exit code.

    Args:
        command: Command whose callback returns an exit code, or None for success.
        arguments: Command-line arguments, without the program name. `obj` has them.
        tracebacks: Live list from `capture_tracebacks`, to include in bug reports.
    """
    try:
        # In standalone mode, click would handle exceptions and exit by itself.
        exit_code = command.main(
            list(arguments), prog_name="diamondc", standalone_mode=False, obj=arguments
        )
        # Surface write errors now, while they can still be handled.
        sys.stdout.flush()
        return exit_code if isinstance(exit_code, int) else 0
    except click.ClickException as error:
        error.show()
        return 2
    except (click.Abort, KeyboardInterrupt) as error:
        # click also aborts on an `EOFError`, which a plugin gets from an empty file.
        failure: Failure | None = as_plugin_failure(error)
        # 128 + SIGINT, by shell convention.
        return _report_failure(failure) if failure else 130
    except SchemeError as error:
        print_diagnostics(error.diagnostics, error.source)
        if failure := as_plugin_failure(error):
            print_note(str(failure))
        return get_exit_code(error.diagnostics)
    except SystemExit as error:
        # A plugin's `sys.exit(0)` must not look like a run that has ended well.
        if failure := as_plugin_failure(error):
            return _report_failure(failure)
        raise
    except BrokenPipeError:
        # The reader of stdout has closed it, as `head` does. Python flushes stdout
        # again at exit, which must not fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except Exception as error:
        failure = _as_failure(error)
        return _report_failure(failure) if failure else _report_bug(error, tracebacks)


@contextlib.contextmanager
def report_reason(report: Callable[[str], None]) -> Iterator[None]:
    """Passes a one-line summary of any exception to `report`, then re-raises it."""
    try:
        yield
    except SchemeError as error:
        errors = (d for d in error.diagnostics if d.severity == "error")
        report(next(errors).message)
        raise
    except Exception as error:
        failure = _as_failure(error) or as_version_failure(error)
        bug = f"a bug: {_summarize_error(error)}"
        report(str(failure).splitlines()[0].removesuffix(":") if failure else bug)
        raise


def exit_now(exit_code: int) -> NoReturn:
    """Flushes the standard streams and exits without running `atexit` handlers.

    In a multi-process run, `sys.exit` would deadlock: JAX's shutdown waits for the
    other processes, which are waiting for this one.
    """
    with contextlib.suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(exit_code)


def exit_with_failure(failure: Failure) -> NoReturn:
    """Prints a failure and calls `exit_now` with its exit code."""
    exit_now(_report_failure(failure))


def _report_failure(failure: Failure) -> int:
    """Prints a failure and returns its exit code."""
    if isinstance(failure, RunInterruptedError):
        print_note(str(failure))
    elif isinstance(failure, LibraryError):
        # A command that is wrapped to the terminal's width could not be pasted.
        text, _, command = str(failure).rpartition("\n")
        print_error(text)
        click.echo(command, err=True)
    else:
        print_error(str(failure))
    return failure.exit_code


def _as_failure(error: Exception) -> Failure | None:
    """Classifies an exception as an anticipated failure, or returns None for a bug."""
    if import_failure := as_import_failure(error):
        return import_failure
    if device_failure := failures.as_device_failure(error):
        return device_failure

    from diamond.runtime.base.processes.peer_failure import as_peer_failure

    if type(error) is SetupError and isinstance(error.__cause__, RuntimeError):
        # JAX also fails to find devices if a peer is lost while it lists them.
        error = as_peer_failure(error.__cause__) or error
    if isinstance(error, Failure):
        return as_plugin_failure(error) or error
    if failure := as_peer_failure(error) or as_plugin_failure(error):
        return failure
    if failures.is_out_of_memory(error):
        return RunError(f"out of memory: {failures.OUT_OF_MEMORY_ADVICE}")
    if isinstance(error, OSError) and error.errno in ENVIRONMENT_ERRNOS:
        file = f"{error.filename}: " if error.filename else ""
        return SetupError(f"{file}{failures.format_reason(error)}")
    return None


def _summarize_error(error: Exception) -> str:
    """Returns the exception's type and the first line of its message."""
    return "".join(traceback.format_exception_only(error)).strip().splitlines()[0]


def _report_bug(error: Exception, tracebacks: Sequence[str]) -> int:
    """Writes a report to a temporary file, and returns the exit code."""
    with tempfile.NamedTemporaryFile(
        "w", prefix="diamondc-", suffix=".txt", delete=False, encoding="utf-8"
    ) as file:
        file.write(f"diamondc {' '.join(sys.argv[1:])}\nPython {sys.version}\n\n")
        traceback.print_exception(error, file=file)
        file.writelines(f"\nin a thread:\n{text}" for text in tracebacks)
    if failure := as_version_failure(error):
        print_note(f"the traceback of this error is in {file.name}")
        return _report_failure(failure)
    print_error(f"diamondc has a bug: {_summarize_error(error)}")
    print_note(f"this is not an error in your scheme; the report is in {file.name}")
    return BUG_EXIT_CODE
