"""Keeps the processes of a run, and all its starts, on the same pretrained weights.

`hub/pretrained/pins.py` does the work, and is imported only for a scheme that needs it.
"""

from pathlib import Path

from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.processes.peers import fail_together
from diamond.runtime.storage.run_layout import RunDirectory, split_checkpoint
from diamond.runtime.training.session import Session


def compare_pretrained(session: Session, note: LogFn) -> None:
    """Raises `SetupError` in all processes of a mesh unless their weights are equal."""
    if not session.scheme.train.pretrained:
        return
    from diamond.runtime.hub.pretrained import digests, pins

    base = digests.BaseWeights(session.scheme, session.root, note)
    with fail_together(session.peers):
        own = base.digests
    expected = session.peers.run_on_first(lambda: own)
    with fail_together(session.peers):
        pins.check_host(base, expected)


def check_pretrained(session: Session, run_dir: Path) -> None:
    """Raises `SetupError` unless a member has the weights that its launcher pinned."""
    if not session.scheme.train.pretrained:
        return
    from diamond.runtime.hub.pretrained import digests, pins

    base = digests.BaseWeights(session.scheme, session.root, no_log)
    pins.check_host(base, pins.read_pin(run_dir))


def pin_pretrained(
    session: Session,
    run: RunDirectory,
    note: LogFn,
    branch_from: Path | None = None,
    *,
    has_members: bool = False,
) -> None:
    """Records the weights that a run begins with, or warns if they have changed.

    Members read the weights again as they join, so with `has_members`, a change raises
    `SetupError`.
    """
    if not session.scheme.train.pretrained:
        return
    from diamond.runtime.hub.pretrained import digests, pins

    base = digests.BaseWeights(session.scheme, session.root, note)
    pin = pins.pin_or_refuse if has_members else pins.pin_or_warn
    origin = split_checkpoint(branch_from)[0] if branch_from else None
    session.peers.run_on_first(
        lambda: pin(base, run.path, run.path if run.list_saved_steps() else origin)
    )
