"""Keeps partly uploaded checkpoints on disk, so that uploads resume after a restart.

On a thin link, a copy can take longer than any machine stays up. The files need no
`fsync`, since every array is checked against its digest before it is used.
"""

import contextlib
import json
import shutil
from pathlib import Path

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.federation.copies.packing import PackedFile
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.network.certificates import KEYS_FOLDER
from diamond.runtime.federation.state.cuts import Cut

_ABOUT = "about.json"


class PartialCopy:
    """A folder with the first bytes of each stage's packed checkpoint, under one `cut`.

    Attributes:
        checkpoint: The checkpoint that is being copied, if there is one.
        replica: The team that sends it.
    """

    def __init__(self, run_dir: Path, cut: Cut) -> None:
        self._folder = run_dir / KEYS_FOLDER / "copying"
        self._cut = cut
        self.checkpoint: CheckpointId | None = None
        self.replica = 0
        with contextlib.suppress(OSError, ValueError):
            match parse_json(files.read_regular(self._folder, _ABOUT, 2**16)):
                case [[int(step), str(history)], int(replica), former] if (
                    former == list(cut)
                ):
                    self.checkpoint = CheckpointId(step, history)
                    self.replica = replica

    def begin(self, checkpoint: CheckpointId, replica: int) -> None:
        """Starts a copy in the empty folder."""
        files.make_directory(self._folder)
        about = json.dumps([checkpoint, replica, self._cut])
        files.write_atomic(self._folder, _ABOUT, about.encode())
        self.checkpoint = checkpoint
        self.replica = replica

    def open(self, stage: int) -> PackedFile:
        """Returns a stage's packed checkpoint, as far as it has come."""
        return PackedFile(self._folder, str(stage))

    def clear(self) -> None:
        """Deletes the folder."""
        self.checkpoint = None
        shutil.rmtree(self._folder, ignore_errors=True)
