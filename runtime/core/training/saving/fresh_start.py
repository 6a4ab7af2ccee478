"""Frees a run's directory for a new run, by giving the old one another name.

Nothing is deleted. The old run lies beside the new one, as `NAME.old-1`, where `status`
and `plot` find it, and where it can be resumed.
"""

import contextlib
import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path

from diamond.runtime.base.run_storage import find_run_storage
from diamond.runtime.base.storage import lock, presence
from diamond.runtime.base.storage.run_layout import (
    LEDGER_FILE,
    PRIVACY_FILE,
    RUN_INFO_FILE,
    RunDirectory,
)
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.failures import RunInterruptedError, SetupError, wrap_os_errors

# The checks of a checkpoint, its weights and its data all advise this in the end.
_OTHER_DIRECTORY = re.compile(r"another (output )?directory")


def set_run_aside(
    run_dir: Path,
    note: NoteFn,
    *,
    num_processes: int = 1,
    branch_from: str | Path | None = None,
) -> None:
    """Renames the run in `run_dir`, if there is one. Anything else stays as it is.

    Raises:
        SetupError: If the run is in use, or must not or cannot be moved.
    """
    if num_processes > 1:
        raise SetupError(
            "several processes cannot start afresh, since each restart of their job "
            f"would do so again: rename {run_dir} yourself"
        )
    if obstacle := _find_obstacle(run_dir):
        raise SetupError(
            f"{run_dir} cannot start afresh, since {obstacle}: choose another output "
            "directory"
        )
    if not presence.exists(run_dir / RUN_INFO_FILE):
        return
    # A link may lead to a larger disk, on which both runs belong.
    source = run_dir.resolve() if run_dir.is_symlink() else run_dir
    if branch_from and Path(branch_from).resolve().is_relative_to(source.resolve()):
        raise SetupError(
            f"starting afresh would move {branch_from}: choose another output "
            "directory for the branch"
        )
    # Between two restarts, `launch` holds only this lock.
    if owner := lock.find_owner(source, lock.RESTART_LOCK):
        raise lock.make_in_use_error(run_dir, owner)
    names = (f"{source.name}.old-{number}" for number in itertools.count(1))
    with wrap_os_errors(f"{run_dir} cannot be renamed"), lock.hold_lock(source):
        target = next(x for x in map(source.with_name, names) if not os.path.lexists(x))
        source.rename(target)
    note(f"the earlier run is now {target}")


@contextlib.contextmanager
def advise_on_fresh_start(run_dir: Path, *, is_fresh: bool = False) -> Iterator[None]:
    """Adds `--fresh` to the advice of a refusal, or takes it out of that to resume."""
    try:
        yield
    except RunInterruptedError as error:
        if is_fresh:
            error.args = (f"{error}; to resume, omit --fresh",)
        raise
    except SetupError as error:
        if (
            type(error) is SetupError
            and _OTHER_DIRECTORY.search(str(error))
            and "--fresh" not in str(error)  # A worker of `launch` may have added it.
            and not _find_obstacle(run_dir)
            and RunDirectory(run_dir).list_saved_steps()
        ):
            error.args = (
                f"{error}\nto start from step 0, add --fresh (`fresh=True` in Python), "
                "which keeps the earlier run under another name",
            )
        raise


def _find_obstacle(run_dir: Path) -> str | None:
    """Returns why a directory must keep its name, if it must."""
    if find_run_storage(run_dir).url:
        return "a folder in a bucket cannot be renamed"
    # A new directory would forget what was spent, and so grant the allowance again.
    if presence.exists(run_dir / PRIVACY_FILE):
        return "it records how much privacy was spent"
    if presence.exists(run_dir / LEDGER_FILE):
        return "it records how much of a daily quota was sent"
    if presence.exists(run_dir / "sites"):
        return "it has the keys of a served run"
    is_run = presence.exists(run_dir / RUN_INFO_FILE)
    if is_run and Path.cwd().is_relative_to(run_dir.resolve()):
        return "the command runs inside it"
    return None
