"""A disk for each host: of the folders beside its own, a host sees none."""

import os
import shlex
import sys
from pathlib import Path

from benchmarks.common.network.links import Host
from benchmarks.common.paths import ROOT

TEMPORARY = Path("/tmp")
# Variables that would lead a host to this machine's folders or proxies.
FOREIGN = ("_proxy", "_cache_dir", "_home", "tmpdir")


def find_home(disks: Path, host: Host) -> Path:
    """Returns a host's home directory, at one path inside and outside; it is made."""
    home = disks.resolve() / host.name / "home"
    home.mkdir(parents=True, exist_ok=True)
    return home


def confine(disks: Path, host: Host, *command: str) -> tuple[str, ...]:
    """Returns a command that runs another one on a host, in its home directory.

    In `disks`, the host sees only its own folder, which holds its home directory with
    its caches, and its `/tmp`. It keeps this project and Python, wherever they are.
    """
    home = find_home(disks, host)
    disk = home.parent
    steps = [
        ("cd", disk),
        ("mount", "-t", "tmpfs", "disks", disk.parent),
        ("mkdir", "-p", disk),
        ("mount", "--no-canonicalize", "--bind", ".", disk),
        ("mkdir", "-p", disk / "tmp"),
    ]
    for kept in (disk, ROOT, Path(sys.base_prefix), Path(sys.prefix)):
        if kept.is_relative_to(TEMPORARY):
            place = disk / kept.relative_to("/")
            steps += [("mkdir", "-p", place), ("mount", "--rbind", kept, place)]
    steps += [("mount", "--rbind", disk / "tmp", TEMPORARY), ("cd", home)]
    script = " && ".join(shlex.join(map(str, step)) for step in steps)
    unset = [f"--unset={name}" for name in os.environ if name.lower().endswith(FOREIGN)]
    enter = ("sh", "-c", f'{script} && exec "$@"', "sh")
    return host.inside(*enter, "env", *unset, f"HOME={home}", *command)
