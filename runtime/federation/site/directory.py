"""Opens a site's run directory, and notices if its user has named the wrong one.

An invitation works only with the key that it was first used with. A `join` with another
`--out` therefore takes that key from a nearby run directory. But a site that arrived
without its checkpoints would look as if it had lost its disk, so the key stays where it
is if that directory has any, or is in use.
"""

import contextlib
import hashlib
import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from diamond.runtime.base.storage.lock import InUseError, find_owner, make_in_use_error
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.failures import SetupError, wrap_os_errors
from diamond.runtime.federation.network.certificates import (
    KEYS_FOLDER,
    name_coordinator,
)
from diamond.runtime.federation.network.invitation import (
    Invitation,
    format_invitation,
    read_invitation,
)
from diamond.runtime.federation.network.site import copy_key, find_key
from diamond.runtime.federation.site.audit import copy_consents
from diamond.runtime.federation.state.record import read_site_file
from diamond.runtime.federation.state.record_backup import read_backup

OTHER_RUN = (
    "{path} has another run: join with --out and a new directory, or the one in which "
    "this site has joined this run before"
)


@contextlib.contextmanager
def open_site_directory(
    path: Path, name: str, invited: Invitation, *, root: Path, note: NoteFn
) -> Iterator[RunDirectory]:
    """Locks the run directory `path`, and gives it any key that the site has already.

    The key is looked for in the directories beside `path`, in `root` and in `runs/`.

    Raises:
        SetupError: If the site is running already, its checkpoints are in another
            directory, or `path` has a run that was not served.
    """
    with contextlib.ExitStack() as stack:
        try:
            run = stack.enter_context(open_run(path, name))
            _recall_run(run)
            nearby = {
                keys.parent.resolve()
                for folder in (run.path.parent, root, root / "runs")
                for keys in folder.glob(f"*/{KEYS_FOLDER}")
            }
            _take_key(invited, run, sorted(nearby - {run.path}), note)
        except InUseError as error:
            raise SetupError(
                f"{error.problem}; if that is this site's `join`, leave it running, or "
                "stop it and repeat its command"
            ) from None
        yield run


def follow_move(
    invitation: str, run: RunDirectory, address: str | None, note: NoteFn
) -> str:
    """Returns an invitation with the coordinator's new address, if it has one.

    A given `address` is stored, so that the site's former command finds it too. Only
    the same coordinator can answer there, since the invitation still names its key.
    """
    invited = read_invitation(invitation)
    digest = hashlib.sha256(format_invitation(invited).encode()).hexdigest()
    site_file = read_site_file(run.path)
    if address is not None:
        site_file.redirect = [digest, address]
        site_file.write(run.path)
    match site_file.redirect:
        case [str(stored), str(moved)] if stored == digest:
            if address is None and moved != invited.address:
                note(f"the coordinator is at {moved} now, as --coordinator has said")
            return format_invitation(replace(invited, address=moved))
    return invitation


def _recall_run(run: RunDirectory) -> None:
    """Notes whose checkpoints a directory has, if its `site.json` has been deleted."""
    site_file = read_site_file(run.path)
    if site_file.run or not run.list_saved_steps():
        return
    match read_backup(run.path):
        case {"run": str(name), "num_restarts": int(num_restarts)}:
            site_file.run = name
            site_file.num_restarts = num_restarts
            site_file.write(run.path)
        case _:
            raise SetupError(OTHER_RUN.format(path=run.path))


def _take_key(
    invited: Invitation, run: RunDirectory, nearby: list[Path], note: NoteFn
) -> None:
    """Copies the invitation's key and consents, unless that leaves work behind."""
    last_steps = {path: _find_last_step(invited, path) for path in nearby}
    nearby = sorted(nearby, key=lambda path: -last_steps[path])
    source = find_key(invited, [run.path, *nearby])
    own_step = _find_last_step(invited, run.path)
    if source is None or source == run.path:
        # The key of a new invitation is nowhere yet, and that invitation may have been
        # meant for a new start.
        if nearby and last_steps[nearby[0]] and not own_step:
            warning = _describe_checkpoints(nearby[0], last_steps[nearby[0]])
            note(as_warning(f"{warning}, or the run may have to do without them"))
        return
    with wrap_os_errors(f"this site's key cannot be taken from {source}"):
        if owner := find_owner(source):
            raise make_in_use_error(source, owner)
        if last_steps[source] > own_step:
            raise SetupError(
                f"{_describe_checkpoints(source, last_steps[source])}, or move that "
                "directory to where you want it; to give them up, ask for a new "
                "invitation"
            )
        copy_key(invited, source, run.path)
    # An invitation that was first tried in another run's directory has left only its
    # key there.
    earlier = read_site_file(source)
    if earlier.coordinator not in ("", name_coordinator(invited.fingerprint)):
        note(f"took the key of this invitation from {source}")
        return
    note(f"took the key and consent from {source}, which keeps its log")
    copy_consents(source, run.path)
    site_file = read_site_file(run.path)
    site_file.bytes += earlier.bytes
    site_file.write(run.path)


def _find_last_step(invited: Invitation, path: Path) -> int:
    """Returns the last step that the invited site has saved in `path`, or else 0."""
    with contextlib.suppress(OSError, SetupError):
        is_same_site = read_backup(path).get("site", invited.site) == invited.site
        coordinator = read_site_file(path).coordinator
        if is_same_site and coordinator == name_coordinator(invited.fingerprint):
            return max(RunDirectory(path).list_saved_steps(), default=0)
    return 0


def _describe_checkpoints(path: Path, last_step: int) -> str:
    return (
        f"{path} has this site's checkpoints up to step {last_step:,}: join with "
        f"`--out {shlex.quote(str(path))}`"
    )
