"""The `--plugin` option, which extends the language with user-defined Python code.

A plugin is a Python file or an installed module, with definitions decorated by
`@diamond.model`, `@diamond.codec` or the like. Importing it registers their names for
use in `.diamond` files. The import happens in a click callback during argument parsing,
so the names exist before the command loads any such file.
"""

import atexit
import gc
import importlib.util
import sys
import traceback
from pathlib import Path

import click

from diamond.runtime.base.system.plugin_errors import IMPORTED_PLUGINS, is_module_name
from diamond.runtime.base.system.plugin_imports import add_folder, name_module
from diamond.runtime.cli.output import print_note
from diamond.runtime.failures import SetupError

PLUGIN_FILES_KEY = "diamond.plugins"


def import_plugins(names: tuple[str, ...]) -> None:
    """Imports each installed module, and each file as a module.

    Raises:
        SetupError: If a name is neither of these, or importing it raises or exits.
    """
    for name in names:
        # User code may leave unflushed files open. Undo `gc.freeze` at exit, so that
        # their finalizers run.
        atexit.register(gc.unfreeze)
        if is_module_name(name):
            _import_module(name)
        else:
            _import_file(name)


def _import_module(name: str) -> None:
    IMPORTED_PLUGINS.add(name)
    try:
        module = importlib.import_module(name)
    except (Exception, SystemExit) as error:
        raise SetupError(f"--plugin {_explain_failed_import(name, error)}") from error
    # Python takes any folder on its path for a package, though it runs nothing in it.
    if getattr(module, "__file__", None) is None:
        raise SetupError(f"--plugin {name} has no `__init__.py`: name a module in it")


def _explain_failed_import(name: str, error: BaseException) -> str:
    """Tells a module that is missing from one that fails, whose line it gives."""
    missing = error.name if isinstance(error, ModuleNotFoundError) else None
    if name == missing or name.startswith(f"{missing}."):
        advice = f"install its package for {sys.executable}"
        if Path(f"{name}.py").is_file():
            advice = f"did you mean {name}.py?"
        return f"{name} is not a Python file or an installed module: {advice}"
    place = (
        f" ({error.filename}:{error.lineno})" if isinstance(error, SyntaxError) else ""
    )
    package = name.partition(".")[0]
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        if frame.f_globals.get("__name__", "").partition(".")[0] == package:
            place = place or f" ({frame.f_code.co_filename}:{line})"
    return f"{name}{place}: {_describe_error(error)}"


def _describe_error(error: BaseException) -> str:
    reason = traceback.format_exception_only(error)[-1].strip()
    if isinstance(error, SystemExit):
        reason += ': put what a script does under `if __name__ == "__main__":`'
    return reason


def _import_file(file: str) -> None:
    path = Path(file)
    if path.suffix == ".py" and not path.exists():
        raise SetupError(
            f"--plugin {file} does not exist: check its name, and the working directory"
        )
    if path.suffix != ".py" or not path.is_file():
        advice = "" if path.suffix == ".py" else ", or a name that `import` takes"
        raise SetupError(f"--plugin {file} is not a Python file{advice}")
    resolved = path.resolve()
    IMPORTED_PLUGINS.add(str(resolved))
    name = name_module(path.stem)
    add_folder(resolved.parent, print_note)
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except (Exception, SystemExit) as error:
        location = _locate_error(error, file, spec.origin)
        raise SetupError(f"--plugin {location}: {_describe_error(error)}") from error


def _locate_error(error: BaseException, file: str, origin: str | None) -> str:
    """Returns `file:line` for an error from the plugin that was loaded at `origin`."""
    # Point at the innermost line in the plugin rather than into a library.
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if frame.filename == origin:
            return f"{file}:{frame.lineno}"
    # If the plugin itself does not parse, it never ran and has no frame.
    line = error.lineno if isinstance(error, SyntaxError) else None
    return f"{file}:{line}" if line else file


def _take_plugins(
    context: click.Context, parameter: click.Parameter, files: tuple[str, ...]
) -> None:
    # `launch` reads this entry to forward the plugins to its workers.
    context.meta[PLUGIN_FILES_KEY] = files
    import_plugins(files)


plugins = click.option(
    "--plugin",
    "plugin_files",
    metavar="FILE.py|MODULE",
    multiple=True,
    expose_value=False,
    callback=_take_plugins,
    help="Import a Python file or an installed module, so that the scheme can name its "
    "models, losses, data, optimizers, codecs and rules. May be repeated.",
)
