"""Tells the exceptions of a `--plugin` from bugs of Diamond, by their tracebacks.

A plugin is a user's Python file or installed module that adds a model, a codec or the
like. If it raises an exception, a command shows the plugin's line and does not report a
bug. Only the command `diamondc` records its plugins, in `IMPORTED_PLUGINS`. In a Python
program that calls Diamond that set stays empty, so no exception is converted, and the
program gets the original one.
"""

import itertools
import linecache
import os
import re
import sys
import traceback
from collections.abc import Collection, Iterable
from pathlib import Path

from diamond.runtime.failures import (
    DataError,
    Failure,
    InvalidSchemeError,
    RunError,
    SetupError,
    is_out_of_memory,
)

# This process has imported these plugins. Each is a module's name or a resolved path.
IMPORTED_PLUGINS: set[str] = set()
# A file that is named like another module is imported with this before its name.
PRIVATE_PREFIX = "_diamond_plugin_"
_OWN_FOLDER = str(Path(__file__).parents[3]) + os.sep


def is_module_name(plugin: str) -> bool:
    """Returns whether a value of `--plugin` names a module, and not a file.

    Example:
        >>> [is_module_name(x) for x in ("lab.codecs", "codecs.py", "lab/codecs")]
        [True, False, False]
    """
    return not plugin.endswith(".py") and all(map(str.isidentifier, plugin.split(".")))


def list_plugin_files(plugins: Collection[str]) -> set[str]:
    """Returns the files of each plugin's package, or those imported from its folder."""
    folders = {Path(x).resolve().parent for x in plugins if not is_module_name(x)}
    files = _list_folder_files(folders)
    for name in filter(is_module_name, plugins):
        files.update(list_package_files(name))
    return files


def list_package_files(module_name: str) -> list[str]:
    """Returns all Python files of the package that an imported module is part of."""
    for name in itertools.accumulate(module_name.split("."), "{}.{}".format):
        module = sys.modules.get(name)
        # A namespace has no file, and may hold the packages of other authors.
        if file := getattr(module, "__file__", None):
            break
    else:
        return []
    if not hasattr(module, "__path__"):
        return [file]
    folder = Path(file).parent
    return [
        str(path)
        for path in sorted(folder.rglob("*.py"))
        # This leaves out what cannot be imported, such as an editor's backups.
        if all(map(str.isidentifier, path.relative_to(folder).with_suffix("").parts))
    ]


def _list_folder_files(folders: Iterable[Path]) -> set[str]:
    """Returns the files of the modules that were imported from resolved `folders`."""
    files = set()
    for folder in folders:
        # Resolving the paths of all the thousands of modules would take a second, so
        # only those are tried that have the name of something in the folder.
        names = {x.name.removesuffix(".py") for x in folder.glob("*")}
        names -= {"diamond", "__main__"}
        for name, module in list(sys.modules.items()):
            file = getattr(module, "__dict__", {}).get("__file__")
            package = name.removeprefix(PRIVATE_PREFIX).partition(".")[0]
            # Lying somewhere under the folder is not enough, since the folder may also
            # hold a virtual environment with other libraries. The file must be where
            # the module's name would put it, directly in the folder.
            if file and package in names:
                path, root = Path(file).resolve(), folder / package
                if path == folder / f"{package}.py" or path.is_relative_to(root):
                    files.add(file)
    return files


def as_plugin_failure(error: BaseException) -> Failure | None:
    """Returns an error for the user that shows the plugin's line, or else None.

    The result is None unless a plugin raised `error` or one of its causes.

    The error is an `InvalidSchemeError`, unless an `OSError` is among the causes. It is
    then a `RunError` or a `SetupError`.

    Example:
        >>> as_plugin_failure(KeyError("from no plugin"))
    """
    is_worded = isinstance(error, Failure)
    # The training loop wraps a `DataError` in another error, which tells the user what
    # was saved before the run stopped. The `DataError` is then that error's
    # `__cause__`, so the cause is checked too.
    is_of_data = isinstance(error, DataError) or isinstance(error.__cause__, DataError)
    if is_worded and not (is_of_data or isinstance(error, InvalidSchemeError)):
        return None
    files = list_plugin_files(IMPORTED_PLUGINS)
    cause: BaseException | None = error
    reason, place = str(error) if is_worded else "", None
    kind: type[Failure] = InvalidSchemeError
    # The outermost exception has the fullest message, and the innermost the origin.
    while isinstance(cause, Exception | SystemExit) and not is_out_of_memory(cause):
        if isinstance(cause, OSError):
            # An `OSError` does not mean that the scheme is invalid. It becomes a
            # `RunError` if it may be temporary, as one of the network or of reading
            # data may be, and a `SetupError` otherwise.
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


def _find_plugin_line(error: BaseException, files: set[str]) -> tuple[str, int] | None:
    """Returns the innermost line in `files` that is to blame for `error`, if any."""
    frames = traceback.walk_tb(error.__traceback__)
    # A module's `__getattr__` raises `AttributeError` for a name that it lacks. The
    # mistake is in the code that asked for the name, so the frames of the lookup are
    # skipped.
    asked = ("__getattr__", "import_moved") if type(error) is AttributeError else ()
    places = [
        (f.f_code.co_filename, n) for f, n in frames if f.f_code.co_name not in asked
    ]
    # If a compiled program calls back into Python and that call fails, JAX keeps the
    # traceback only as text in its message. So files and lines are read from the
    # message too.
    quoted = re.findall(r'File "(.+)", line (\d+)', str(error))
    places += [(file, int(line)) for file, line in quoted]
    # Diamond raises `ValueError` or `TypeError` when a plugin passes it bad arguments,
    # so these errors are the plugin's fault. Any other error that arises in Diamond is
    # Diamond's own, even if a plugin made the call.
    is_refusal = isinstance(error, ValueError | TypeError)
    for file, line in reversed(places):
        if file in files:
            return file, line
        if file.startswith(_OWN_FOLDER) and (
            isinstance(error, Failure) or not is_refusal
        ):
            break
    return None


def _describe(error: BaseException) -> str:
    """Returns an exception's type, message and notes, without JAX's additions."""
    text = "".join(traceback.format_exception_only(error))
    text = text.partition("\n--------------------\n")[0].strip()
    return text.rpartition("\n")[2] if "Traceback (most recent" in text else text
