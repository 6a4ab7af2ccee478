"""Distinguishes a half-written checkpoint from a complete one without its manifest.

Both are folders with arrays and without a manifest. The first can be deleted. The
second, as in a copy of a run that is incomplete, may have weeks of work. So whoever
writes or deletes a step first puts an empty file beside it, and later removes that:

    checkpoints/
      .step-00000100.partial
      step-00000100/

A bucket gets the same marks from its uploader. A mark that is missing, as after a power
cut, costs only a warning.
"""

import contextlib
from pathlib import Path

from diamond.runtime.base.storage import presence
from diamond.runtime.base.storage.run_layout import locate_mark
from diamond.runtime.core.checkpoints import manifest


def mark(folder: Path) -> None:
    """Records that a step's folder is about to be written or deleted."""
    # A deletion has to work on a full disk too.
    with contextlib.suppress(OSError):
        locate_mark(folder).open("xb").close()


def unmark(folder: Path) -> None:
    """Records that a step's folder is complete or gone."""
    locate_mark(folder).unlink(missing_ok=True)


def lacks_manifest(folder: Path) -> bool:
    """Returns whether a step has arrays but no manifest, and no crash explains that."""
    return (
        not folder.is_symlink()
        and presence.is_dir(folder / manifest.STATE_DIR)
        and not presence.exists(folder / manifest.NAME)
        and not presence.exists(locate_mark(folder))
    )
