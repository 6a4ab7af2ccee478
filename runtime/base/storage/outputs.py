"""Keeps commands from overwriting files that they did not write.

Repeating a command replaces its earlier output. That output is recognized by its
contents, which needs no record beside it and also covers what earlier releases wrote.
"""

from collections.abc import Callable
from pathlib import Path

from diamond.runtime.failures import SetupError, wrap_os_errors


def check_replaceable(path: Path, command: str, is_own: Callable[[Path], bool]) -> None:
    """Raises `SetupError` if writing to `path` would destroy another's file.

    Args:
        path: The file about to be written.
        command: Name of the writer, for the message.
        is_own: Recognizes the command's output. It may raise on any other file.
    """
    with wrap_os_errors(f"{path} cannot be written"):
        # Nothing is lost in a pipe, a device, or an empty file such as `mktemp` makes.
        if not path.is_file() or not path.stat().st_size:
            return
    try:
        is_replaceable = is_own(path)
    except Exception:  # Parsers do not document what they raise on foreign bytes.
        is_replaceable = False
    if not is_replaceable:
        raise SetupError(
            f"{path} exists and does not look like the output of this `{command}`: "
            "choose another name, or delete it first"
        )
