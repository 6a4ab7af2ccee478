"""Turns the errors of file systems and of Orbax into failures with a message.

A `Failure` is an error that a command prints without a traceback. Orbax reports a full
disk and a lost process alike as exceptions of its own, so this module tells them apart.
"""

import contextlib
import logging
from collections.abc import Iterator

from diamond.runtime.base.processes.peer_failure import as_peer_failure
from diamond.runtime.failures import Failure, RunError, format_reason, is_out_of_memory


@contextlib.contextmanager
def wrap_io_errors(
    message: str,
    cls: type[Failure] = RunError,
    catching: type[Exception] | tuple[type[Exception], ...] = (OSError, ValueError),
) -> Iterator[None]:
    """Re-raises file system and Orbax errors as `cls("<message>: <reason>")`.

    Only exceptions of the types in `catching` are converted. Out-of-memory errors and
    `Failure`s pass through. An error that is caused by the loss of another process is
    reported as that loss.
    """

    def drop_record(record: logging.LogRecord) -> bool:
        return False

    # Silence Orbax, which logs a traceback for errors that it also raises. Each call
    # has its own filter, so that calls from several threads may overlap.
    logger = logging.getLogger("absl")
    logger.filters.insert(0, drop_record)
    try:
        yield
    except catching as error:
        if isinstance(error, Failure) or is_out_of_memory(error):
            raise
        peer_failure = as_peer_failure(error)
        if peer_failure is not None:
            raise peer_failure from error
        raise cls(f"{message}: {format_reason(error)}") from error
    finally:
        logger.removeFilter(drop_record)
