"""Finds a URL from which others can install exactly the Diamond that is running.

An installer records where a package came from in `direct_url.json` (PEP 610). That is a
commit of a Git repository, an archive, or a local folder.
"""

import contextlib
import filecmp
import functools
import json
import re
import subprocess
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlsplit

# The links are not resolved, since those of a clone lead out of this folder.
PACKAGE = Path(__file__).parents[3]
# A clone may have other changes than in these, such as the schemes of its user.
_SOURCES = ("pyproject.toml", "diamond", "grammar", "dsl", "compiler", "runtime")
_GIT_SECONDS = 10


@functools.cache
def find_pinned_url() -> str | None:
    """Returns a URL with a commit or a hash, and without credentials, if one is known.

    It has the form that follows the `@` of a requirement.
    """
    # The import is slow, and `diamondc --help` imports this module.
    from importlib import metadata

    errors = ImportError, OSError, ValueError, LookupError, TypeError, AttributeError
    with contextlib.suppress(*errors, subprocess.SubprocessError):
        installed = metadata.distribution("diamondc")
        origin = json.loads(installed.read_text("direct_url.json") or "")
        if "dir_info" in origin:
            return _pin_clone(Path(unquote(urlsplit(origin["url"]).path)))
        # `PYTHONPATH` may have put other code in front of the installed one.
        if PACKAGE.samefile(str(installed.locate_file("diamond"))):
            return _pin_download(origin)
    return None


def _pin_download(origin: dict[str, Any]) -> str | None:
    """Returns the URL of the commit or the archive that an installer has recorded."""
    url = _clean_url(origin["url"])
    options = []
    if "vcs_info" in origin:
        commit = origin["vcs_info"]["commit_id"]
        if origin["vcs_info"]["vcs"] != "git" or not _is_digest(commit):
            return None
        url = f"git+{url}@{commit}"
    else:
        # uv leaves the hash in the URL, where pip moves it to a field.
        in_url = dict(parse_qsl(urlsplit(origin["url"]).fragment))
        digest = (origin["archive_info"].get("hashes") or in_url)["sha256"]
        if not _is_digest(digest):
            return None
        options.append(f"sha256={digest}")
    if subdirectory := origin.get("subdirectory"):
        options.append(f"subdirectory={quote(subdirectory)}")
    return f"{url}#{'&'.join(options)}" if options else url


def _pin_clone(clone: Path) -> str | None:
    """Returns the URL of a clone's commit, if that is the running code and is pushed.

    No installer records the commit of a folder, and the clone may have changed since.
    """

    def run_git(*words: str) -> str:
        command = ["git", "--no-optional-locks", "-C", str(clone), *words]
        return subprocess.check_output(
            command, stderr=subprocess.DEVNULL, text=True, timeout=_GIT_SECONDS
        ).strip()

    # A folder without `.git` may lie within the repository of another project.
    if not (clone / ".git").exists() or not _has_same_files(PACKAGE, clone / "diamond"):
        return None
    if run_git("status", "--porcelain", "--untracked-files=normal", "--", *_SOURCES):
        return None
    for remote in run_git("remote").splitlines():
        url = run_git("config", f"remote.{remote}.url")
        # A path or an address for SSH would work only for the clone's owner.
        is_public = url.startswith(("https://", "http://", "git://"))
        branches = f"refs/remotes/{remote}/"
        if is_public and run_git("for-each-ref", "--contains=HEAD", branches):
            return f"git+{_clean_url(url)}@{run_git('rev-parse', 'HEAD')}"
    return None


def _has_same_files(installed: Path, source: Path) -> bool:
    """Returns whether each file under `installed` equals the one under `source`."""
    if installed.samefile(source):
        return True
    if installed.is_file():
        return filecmp.cmp(installed, source, shallow=False)
    return all(
        _has_same_files(child, source / child.name)
        for child in installed.iterdir()
        if child.name != "__pycache__"
    )


def _clean_url(url: str) -> str:
    """Returns a URL without credentials, or raises `ValueError` if it may need them."""
    parts = urlsplit(url)
    if parts.query or not parts.scheme:
        raise ValueError("a query may hold a token")
    user, _, host = parts.netloc.rpartition("@")
    # Everybody logs in to a forge under this name.
    login = "git@" if (parts.scheme, user) == ("ssh", "git") else ""
    place = quote(f"{host}{parts.path}", safe="/%:+[]")
    return f"{parts.scheme}://{login}{place}"


def _is_digest(text: str) -> bool:
    return re.fullmatch("[0-9a-f]{40,64}", text) is not None
