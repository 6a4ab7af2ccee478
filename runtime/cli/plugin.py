"""The option `--plugin`: Python files whose functions can be used in the scheme."""

import importlib.util
import sys
import traceback
from pathlib import Path

import click

from diamond.runtime.cli.garbage import collect_at_exit
from diamond.runtime.failures import SetupError

PLUGIN_FILES_KEY = "diamond.plugins"


def _load(
    context: click.Context, parameter: click.Parameter, files: tuple[str, ...]
) -> None:
    """Runs each file before the command reads a scheme."""
    # For `launch`, whose processes load them too.
    context.meta[PLUGIN_FILES_KEY] = files
    for file in files:
        path = Path(file)
        if path.suffix != ".py" or not path.is_file():
            raise SetupError(f"--plugin {file} is not a Python file")
        collect_at_exit()
        # Like `python FILE`, so that it can import modules from its folder.
        sys.path.insert(0, str(path.resolve().parent))
        spec = importlib.util.spec_from_file_location(path.stem, path)
        assert spec is not None and spec.loader is not None
        module = sys.modules[path.stem] = importlib.util.module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        except Exception as error:
            frames = traceback.extract_tb(error.__traceback__)
            lines = [frame.lineno for frame in frames if frame.filename == spec.origin]
            if isinstance(error, SyntaxError):  # nothing has run yet
                lines = [error.lineno]
            where = f"{file}:{lines[-1]}" if lines else file
            reason = traceback.format_exception_only(error)[-1].strip()
            raise SetupError(f"--plugin {where}: {reason}") from error


plugins = click.option(
    "--plugin",
    metavar="FILE.py",
    multiple=True,
    expose_value=False,
    callback=_load,
    help="Run a Python file first, whose functions with @diamond.model, @diamond.loss "
    "and @diamond.data the scheme can use. May be repeated.",
)
