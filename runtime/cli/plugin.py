"""The `--plugin` option, which extends the language with user-defined Python code.

A plugin is a Python file with definitions decorated by `@diamond.model`, `.loss`,
`.data` or `.optimizer`. Importing it registers their names for use in
`.diamond` files. The import happens in a click callback during argument parsing, so the
names exist before the command loads any such file.
"""

import atexit
import gc
import importlib.util
import sys
import traceback
from pathlib import Path

import click

from diamond.runtime.failures import SetupError
from diamond.runtime.system.plugin_errors import PLUGIN_FOLDERS

PLUGIN_FILES_KEY = "diamond.plugins"


def import_plugins(files: tuple[str, ...]) -> None:
    """Imports each file as a module named after its stem.

    Raises:
        SetupError: If a path is not a Python file, or importing it raises.
    """
    for file in files:
        path = Path(file)
        if path.suffix != ".py" or not path.is_file():
            raise SetupError(f"--plugin {file} is not a Python file")
        # User code may leave unflushed files open. Undo `gc.freeze` at exit, so that
        # their finalizers run.
        atexit.register(gc.unfreeze)
        # Let the plugin import its sibling modules, as `python FILE` would.
        sys.path.insert(0, str(path.resolve().parent))
        PLUGIN_FOLDERS.add(path.resolve().parent)
        spec = importlib.util.spec_from_file_location(path.stem, path)
        assert spec is not None and spec.loader is not None
        module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        except Exception as error:
            location = _locate_error(error, file, spec.origin)
            reason = traceback.format_exception_only(error)[-1].strip()
            raise SetupError(f"--plugin {location}: {reason}") from error


def _locate_error(error: Exception, file: str, origin: str | None) -> str:
    """Returns `file:line` for an error from the plugin that was loaded at `origin`."""
    # Point at the innermost line in the plugin rather than into a library.
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if frame.filename == origin:
            return f"{file}:{frame.lineno}"
    # If the plugin itself does not parse, it never ran and has no frame.
    return f"{file}:{error.lineno}" if isinstance(error, SyntaxError) else file


def _take_plugins(
    context: click.Context, parameter: click.Parameter, files: tuple[str, ...]
) -> None:
    # `launch` reads this entry to forward the plugins to its workers.
    context.meta[PLUGIN_FILES_KEY] = files
    import_plugins(files)


plugins = click.option(
    "--plugin",
    "plugin_files",
    metavar="FILE.py",
    multiple=True,
    expose_value=False,
    callback=_take_plugins,
    help="Import a Python file, so that the scheme can use its @diamond.model, "
    "@diamond.loss, @diamond.data and @diamond.optimizer. May be repeated.",
)
