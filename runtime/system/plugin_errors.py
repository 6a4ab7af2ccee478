"""Tells the exceptions of a `--plugin` from bugs of Diamond, by their tracebacks.

A plugin is a user's Python file that adds a model, a loss or the like. If it raises an
exception, a command shows the plugin's line and does not report a bug. Only the command
line registers plugins, so a caller from Python gets the original exception.
"""

import linecache
import os
import re
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path

from diamond.runtime.failures import (
    DataError,
    Failure,
    InvalidSchemeError,
    RunError,
    SetupError,
    is_out_of_memory,
)

# These are the folders of the plugins that this process has imported.
PLUGIN_FOLDERS: set[Path] = set()
_OWN_FOLDER = str(Path(__file__).parents[2]) + os.sep


def list_plugin_files(folders: Iterable[Path]) -> set[str]:
    """Returns the files of the modules that were imported from resolved `folders`."""
    files = set()
    for folder in folders:
        for name, module in list(sys.modules.items()):
            file = getattr(module, "__dict__", {}).get("__file__")
            package = name.partition(".")[0]
            # The name must match, since the folder may also hold a virtual environment.
            if file and package not in ("diamond", "__main__"):
                path, root = Path(file).resolve(), folder / package
                if path == folder / f"{package}.py" or path.is_relative_to(root):
                    files.add(file)
    return files


def as_plugin_failure(error: BaseException) -> Failure | None:
    """Returns a failure that shows the line, if a plugin raised `error` or its cause.

    It is an `InvalidSchemeError`, unless the plugin has met an `OSError`.

    Example:
        >>> as_plugin_failure(KeyError("from no plugin"))
    """
    is_worded = isinstance(error, Failure)
    # The training loop adds what it has saved to an error of the data.
    is_of_data = isinstance(error, DataError) or isinstance(error.__cause__, DataError)
    if is_worded and not (is_of_data or isinstance(error, InvalidSchemeError)):
        return None
    files = list_plugin_files(PLUGIN_FOLDERS)
    cause: BaseException | None = error
    reason, place = str(error) if is_worded else "", None
    kind: type[Failure] = InvalidSchemeError
    # The outermost exception has the fullest message, and the innermost the origin.
    while isinstance(cause, Exception) and not is_out_of_memory(cause):
        if isinstance(cause, OSError):
            # No setting is to blame for an `OSError`. One that may be temporary counts
            # as a failure of the run, and any other as one of its setup.
            may_pass = is_of_data or isinstance(cause, ConnectionError | TimeoutError)
            kind = RunError if may_pass else SetupError
        if found := _find_plugin_line(cause, files):
            reason, place = reason or _describe(cause), found
        cause = cause.__cause__
    if place is None:
        return None
    file, line = place
    name = file.removeprefix(f"{Path.cwd()}{os.sep}")
    code = linecache.getline(file, line).strip()
    return kind(f"--plugin {name}:{line}: {reason}\n  {line} | {code}")


def _find_plugin_line(error: Exception, files: set[str]) -> tuple[str, int] | None:
    """Returns the innermost line in `files` that is to blame for `error`, if any."""
    frames = traceback.walk_tb(error.__traceback__)
    # A name that a module lacks is the mistake of whoever asked for it.
    asked = ("__getattr__", "import_moved") if type(error) is AttributeError else ()
    places = [
        (f.f_code.co_filename, n) for f, n in frames if f.f_code.co_name not in asked
    ]
    # JAX keeps only the text of the traceback of a callback from a compiled program.
    quoted = re.findall(r'File "(.+)", line (\d+)', str(error))
    places += [(file, int(line)) for file, line in quoted]
    # Diamond refuses a plugin's arguments with these two types of error, so they are
    # the plugin's fault. Any other error that arises in Diamond is Diamond's own, even
    # if a plugin made the call.
    is_refusal = isinstance(error, ValueError | TypeError)
    for file, line in reversed(places):
        if file in files:
            return file, line
        if file.startswith(_OWN_FOLDER) and (
            isinstance(error, Failure) or not is_refusal
        ):
            break
    return None


def _describe(error: Exception) -> str:
    """Returns an exception's type, message and notes, without JAX's additions."""
    text = "".join(traceback.format_exception_only(error))
    text = text.partition("\n--------------------\n")[0].strip()
    return text.rpartition("\n")[2] if "Traceback (most recent" in text else text
