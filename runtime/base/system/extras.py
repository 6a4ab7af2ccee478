"""Builds the command that installs an *extra*, a group of optional dependencies.

Diamond is not on PyPI, so a command that asks for `diamondc` by name may find nothing,
or a stranger's package. The command that is built here names the local Git clone that
Diamond was installed from instead. Without that clone, it names the packages that the
extra consists of.
"""

import contextlib
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from diamond.runtime.base.system.libraries import make_install_command
from diamond.runtime.failures import SetupError

if TYPE_CHECKING:
    from importlib.metadata import Distribution


def format_extra_command(extra: str, *others: str) -> str:
    """Returns a shell command that installs an extra, whatever the current folder is.

    Args:
        extra: The extra's name in pyproject.toml, such as "data".
        *others: Further requirements, which the same command installs.
    """
    # The import is slow, and `diamondc --help` imports this module.
    from importlib import metadata

    try:
        installed = metadata.distribution("diamondc")
    except metadata.PackageNotFoundError:
        # Diamond was never installed, so this file is being run from its clone.
        arguments = [f"{Path(__file__).resolve().parents[3]}[{extra}]"]
    else:
        arguments = _name_clone(installed, extra) or _list_packages(installed, extra)
    return shlex.join(make_install_command(*arguments, *others))


@contextlib.contextmanager
def explain_missing_extra(extra: str, problem: str) -> Iterator[None]:
    """Turns an `ImportError` into a `SetupError` that says how to install an extra.

    `problem` begins the message, and names the one library that is missing.
    """
    try:
        yield
    except ImportError as error:
        command = format_extra_command(extra)
        raise SetupError(f"{problem}: install it with `{command}`") from error


def _name_clone(installed: "Distribution", extra: str) -> list[str]:
    """Returns pip's arguments for the clone with `extra`, or none without a clone."""
    import tomllib

    try:
        # An installer records in this file where a package came from (PEP 610).
        origin = json.loads(installed.read_text("direct_url.json") or "")
        is_editable = origin["dir_info"].get("editable")
        clone = Path(unquote(urlsplit(origin["url"]).path))
        project = tomllib.loads((clone / "pyproject.toml").read_text("utf-8"))
        version = project["project"]["version"]
    except OSError, ValueError, KeyError, TypeError:
        return []
    # If the clone now holds another release, installing from it would replace Diamond
    # itself and not just add the extra. So such a clone is not used.
    if version != installed.version:
        return []
    # Without `-e`, pip would turn an editable installation into a copy.
    return [*(["-e"] if is_editable else []), f"{clone}[{extra}]"]


def _list_packages(installed: "Distribution", extra: str) -> list[str]:
    """Returns the requirements that `extra` adds to those of every installation."""
    from packaging.markers import Marker

    lines = (line.partition(";") for line in installed.requires or ())
    return [
        requirement.strip()
        for requirement, _, marker in lines
        if "extra" in marker and Marker(marker).evaluate({"extra": extra})
    ]
