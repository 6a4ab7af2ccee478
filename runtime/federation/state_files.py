"""Keeps a dataclass in a JSON file of a run directory, across restarts."""

import json
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

from diamond.runtime.failures import SetupError, format_reason, wrap_os_errors
from diamond.runtime.storage import files
from diamond.runtime.storage.untrusted_json import parse_json

T = TypeVar("T")


def write_state(run_dir: Path, name: str, state: Any) -> None:
    """Replaces the file `name` atomically, or raises `SetupError`."""
    path = run_dir / name
    with wrap_os_errors(f"{path} cannot be written"):
        files.write_atomic(path.parent, path.name, json.dumps(asdict(state)).encode())


def read_state(
    run_dir: Path, name: str, make: Callable[..., T], *, max_bytes: int, remedy: str
) -> T:
    """Returns `make(**content)` of the file `name`, or `make()` if there is none.

    Raises:
        SetupError: If the file is damaged. The message ends with `remedy`.
    """
    try:
        return make(**parse_json(files.read_regular(run_dir, name, max_bytes)))
    except FileNotFoundError:
        return make()
    except (OSError, ValueError, TypeError) as error:
        raise SetupError(
            f"{run_dir / name} cannot be read: {format_reason(error)}; {remedy}"
        ) from error
