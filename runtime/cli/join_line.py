"""Formats the `uv` commands by which a site joins a run without installing Diamond.

`uv tool run --from REQUIREMENT diamondc ...` installs Diamond into uv's cache, and runs
it from there. The requirement always has a URL, since Diamond is on no index.
"""

import contextlib
import re
import shlex
import sys
from collections.abc import Collection
from pathlib import Path

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.data import Table
from diamond.dsl.vocabulary.hardware import find_accelerator
from diamond.dsl.vocabulary.queries.site_hardware import list_devices
from diamond.runtime.base.storage.sites import peek_at_record
from diamond.runtime.base.system.libraries import find_version
from diamond.runtime.base.system.origin import find_pinned_url
from diamond.runtime.upgrade.former_words import load_former

PROGRAM = "diamondc"
_COMMON_EXTRAS = ("data", "sites")
# Each further extra that a line may have, with a package that only it installs.
_OPTIONAL_EXTRAS = {
    "cuda": "jax-cuda13-plugin",
    "privacy": "dp-accounting",
    "statistics": "pyreadstat",
    "tpu": "libtpu",
}


def format_join_line(invitation: str, *, run_dir: Path, site: int) -> str:
    """Returns the command by which a site joins the run that `run_dir` serves.

    It also installs this very Diamond, if it is known where that came from.
    """
    program = PROGRAM
    if url := find_pinned_url():
        program = _format_uv_command(url, _choose_extras(run_dir, site))
    return f"{program} join {shlex.quote(invitation)}"


def explain_join_lines(run_dir: Path) -> str:
    """Says what the lines of `format_join_line` need, or returns "" for plain ones."""
    if not (url := find_pinned_url()):
        return ""
    needs = "uv and git" if url.startswith("git+") else "uv"
    lines = [
        f"a site needs only {needs}; one that has this Diamond can start at `diamondc "
        "join`"
    ]
    if url.removeprefix("git+").startswith("file:"):
        lines.append("the URL is a path, which may exist only on this machine")
    if not list_devices(_read_scheme(run_dir)):
        lines.append(
            "the scheme names no card; for an NVIDIA GPU, add `cuda` in the brackets"
        )
    return ";\n".join(lines)


def format_program() -> str:
    """Returns what starts this Diamond in the user's shell, for suggested commands."""
    # The environments of `uv tool run` lie in this folder of uv's cache, and are on the
    # `PATH` of no shell.
    if not re.fullmatch(r"archive-v\d+", Path(sys.prefix).resolve().parent.name):
        return PROGRAM
    if not (url := find_pinned_url()):
        return shlex.quote(str(Path(sys.prefix, "bin", PROGRAM)))
    # With the same extras, uv finds this environment again.
    extras = [extra for extra, name in _OPTIONAL_EXTRAS.items() if find_version(name)]
    return _format_uv_command(url, extras)


def _format_uv_command(url: str, extras: Collection[str]) -> str:
    requirement = f"{PROGRAM}[{','.join(sorted([*_COMMON_EXTRAS, *extras]))}] @ {url}"
    # uv reads from a repository which Python it needs. For an archive, it takes the
    # first on the `PATH`, and fails if that is too old.
    python = [] if url.startswith("git+") else ["--python", ">=3.14"]
    if "privacy" in extras:  # Its accountant needs dm-tree, which has no later build.
        python = ["--python", "3.14"]
    return shlex.join(["uv", "tool", "run", "--from", requirement, *python, PROGRAM])


def _choose_extras(run_dir: Path, site: int) -> list[str]:
    """Returns which of the `_OPTIONAL_EXTRAS` a site needs."""
    scheme = _read_scheme(run_dir)
    extras = []
    # CUDA's libraries take gigabytes, so a scheme that names no card goes without.
    if devices := list_devices(scheme):
        # A list has a device for each site, or for each replica of a pipeline.
        num_sites = peek_at_record(run_dir).get("hosts") or len(devices)
        device = devices[min(site * len(devices) // num_sites, len(devices) - 1)]
        extras.append("cuda" if find_accelerator(device).chip else "tpu")
    if scheme.train.privacy:
        extras.append("privacy")
    # A site may keep its table in a spreadsheet, whatever files the scheme names.
    if isinstance(scheme.data, Table):
        extras.append("statistics")
    return extras


def _read_scheme(run_dir: Path) -> Scheme:
    """Returns the served scheme, or an empty one if it needs a plugin to be read."""
    with contextlib.suppress(KeyError, TypeError, SchemeError):
        return load_former(peek_at_record(run_dir)["scheme"])
    return load_former("")
