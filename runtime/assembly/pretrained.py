"""Keeps the processes of a run, and all its starts, on the same pretrained weights.

`external_models/pretrained/pins.py` does the work, and is imported only for a scheme
that needs it.
"""

import os
from collections.abc import Collection
from pathlib import Path

from diamond.dsl.vocabulary.external_models.imported import LAYOUT_FILE, get_folder
from diamond.dsl.vocabulary.queries.base_model import find_hub_model, get_adapter_folder
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.processes.peers import check_same_settings, fail_together
from diamond.runtime.base.storage.run_layout import RunDirectory, split_checkpoint
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.training.session import Session


def has_base(scheme: Scheme, root: Path) -> bool:
    """Returns whether a scheme has `pretrained`, or an imported model with a download.

    Any other imported folder has its weights among the files that every machine needs,
    and that the model's own digest covers.
    """
    folder = get_folder(scheme.model)
    has_download = folder and os.path.lexists(root / folder / LAYOUT_FILE)
    return bool(scheme.train.pretrained or has_download)


def fetch_pretrained(
    scheme: Scheme, root: Path, note: LogFn, *, needs_weights: bool = True
) -> None:
    """Fetches what this machine lacks of a model on the Hub, or raises `DataError`."""
    if find_hub_model(scheme):
        from diamond.runtime.extensions.external_models.pretrained.fetching import (
            fetch_base,
        )

        fetch_base(scheme, root, note, needs_weights=needs_weights)


def compare_pretrained(session: Session, note: LogFn) -> None:
    """Raises `SetupError` in all processes of a mesh unless their weights are equal."""
    if not has_base(session.scheme, session.root):
        return
    from diamond.runtime.extensions.external_models.pretrained import digests, pins

    base = digests.BaseWeights(session.scheme, session.root, note)
    with fail_together(session.peers):
        own = base.digests
    expected = session.peers.run_on_first(lambda: own)
    with fail_together(session.peers):
        pins.check_host(base, expected)
    if name := get_adapter_folder(session.scheme):
        from diamond.runtime.extensions.external_models.pretrained.peft_folder import (
            list_peft_files,
        )

        files = list_peft_files(session.root, name).items()
        check_same_settings(
            session.peers, {file: digest for file, (_, digest) in files}
        )


def check_pretrained(
    session: Session, run_dir: Path, unread: Collection[str] = ()
) -> None:
    """Raises `SetupError` unless a member has the weights that its launcher pinned.

    It needs no files for the `unread` parameters, which only other stages hold.
    """
    if not has_base(session.scheme, session.root):
        return
    from diamond.runtime.extensions.external_models.pretrained import digests, pins

    base = digests.BaseWeights(session.scheme, session.root, no_log, unread)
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
    if not has_base(session.scheme, session.root):
        return
    from diamond.runtime.extensions.external_models.pretrained import digests, pins

    base = digests.BaseWeights(session.scheme, session.root, note)
    pin = pins.pin_or_refuse if has_members else pins.pin_or_warn
    origin = split_checkpoint(branch_from)[0] if branch_from else None
    session.peers.run_on_first(
        lambda: pin(base, run.path, run.path if run.list_saved_steps() else origin)
    )
