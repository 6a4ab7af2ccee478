"""Hides the tracebacks of library threads from stderr.

An error in a thread of Orbax also fails the command, which reports it in one line. But
the threads report it too: Orbax in its log, tensorstore through Python's hook for
unraisable errors, and other threads through their hook. Python also warns about each
coroutine that was never awaited because of it.
"""

import logging
import os
import sys
import threading
import traceback
import warnings
from typing import Any

TRACEBACKS_ENV_VAR = "DIAMONDC_TRACEBACKS"


def capture_tracebacks() -> list[str]:
    """Returns a list that collects the tracebacks of threads from now on.

    If the variable `DIAMONDC_TRACEBACKS` is set, they are written to stderr as usual.

    Example:
        >>> hook = threading.excepthook
        >>> tracebacks = capture_tracebacks()
        >>> thread = threading.Thread(target=lambda: {}["gone"])
        >>> thread.start()
        >>> thread.join()
        >>> "KeyError: 'gone'" in tracebacks[0]
        True
        >>> threading.excepthook = hook
    """
    tracebacks: list[str] = []
    if os.environ.get(TRACEBACKS_ENV_VAR):
        return tracebacks

    def keep_error(hook_args: Any) -> None:
        error = (hook_args.exc_type, hook_args.exc_value, hook_args.exc_traceback)
        tracebacks.append("".join(traceback.format_exception(*error)))

    def keep_logged_error(record: logging.LogRecord) -> bool:
        if record.exc_info:
            tracebacks.append(logging.Formatter().format(record) + "\n")
        return not record.exc_info  # whether the logger writes the record

    show_warning = warnings.showwarning

    def keep_never_awaited(message: Warning | str, *args: Any, **kwargs: Any) -> None:
        if "was never awaited" in str(message):
            tracebacks.append(f"{message}\n")
        else:
            show_warning(message, *args, **kwargs)

    sys.unraisablehook = threading.excepthook = keep_error
    warnings.showwarning = keep_never_awaited
    for name in ("absl", "asyncio"):
        logging.getLogger(name).addFilter(keep_logged_error)
    return tracebacks
