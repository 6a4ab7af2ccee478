"""Distinguishes a half-written checkpoint from a complete one without its manifest.

Both are folders with arrays and without a manifest. The first can be deleted. The
second, as in a copy of a run that is incomplete, may have weeks of work. So whoever
writes or deletes a step first puts an empty file beside it, and later removes that:

    checkpoints/
      .step-00000100.partial
      step-00000100/

A mark that is missing, as after a power cut, costs only a warning.
"""

import contextlib
from collections.abc import Collection
from pathlib import Path

from diamond.runtime.base.storage import files
from diamond.runtime.core.checkpoints import manifest


def mark(folder: Path) -> None:
    """Records that a step's folder is about to be written or deleted."""
    # A deletion has to work on a full disk too.
    with contextlib.suppress(OSError):
        _locate_mark(folder).open("xb").close()


def unmark(folder: Path) -> None:
    """Records that a step's folder is complete or gone."""
    _locate_mark(folder).unlink(missing_ok=True)


def lacks_manifest(folder: Path) -> bool:
    """Returns whether a step has arrays but no manifest, and no crash explains that."""
    return (
        not folder.is_symlink()
        and (folder / manifest.STATE_DIR).is_dir()
        and not (folder / manifest.NAME).exists()
        and not _locate_mark(folder).exists()
    )


def select_unexplained(
    incomplete: Collection[int], complete: Collection[int], keeps_old: bool
) -> list[int]:
    """Returns those of a bucket's steps without manifests that no crash explains.

    A bucket has no marks, so a step's position decides. A crash leaves a newest step,
    which was being sent, and an older one, which was being deleted. In a run that
    archives steps or keeps its best one, the older one may as well be such a step.

    Example:
        >>> select_unexplained([10, 40], [20, 30], keeps_old=False)
        []
        >>> select_unexplained([10, 40, 50], [20, 30], keeps_old=True)
        [10, 40, 50]
    """
    latest = max(complete, default=-1)
    older = [step for step in incomplete if step < latest]
    newer = [step for step in incomplete if step > latest]
    unexplained = []
    if len(older) > 1 or keeps_old:
        unexplained += older
    if len(newer) > 1:
        unexplained += newer
    return sorted(unexplained)


def _locate_mark(folder: Path) -> Path:
    return folder.with_name(f".{folder.name}{files.PARTIAL_SUFFIX}")
