"""Saves and restores training states, atomically and with checksums, on top of Orbax.

Start reading at `store.py`, which saves a state in these stages:

1. `leaves.py` flattens the state into named arrays, with the names of `saved_names.py`.
2. `frozen.py` sets the frozen parameters aside, since a run stores them only once.
3. `orbax_writer.py` writes the arrays, in chunks whose shape `chunks.py` chooses.
   `small_arrays.py` adds those for which Orbax would be slow.
4. `manifest.py` records every file's checksum, and thereby commits the checkpoint.

To resume, `compatibility.py` compares the saved settings (`identity.py`) with the
present ones, apart from those that only place work on devices (`layout.py`).
`reader.py` then verifies the files, compares the arrays (`mismatches.py`), and loads
them. `resize.py` converts them for another number of replicas, and `reshard.py` for
another sharding. `stacks.py` rearranges a model's blocks for another pipeline, and
`regions.py` then reads only what each device needs.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from diamond.runtime.core.checkpoints.leaves import abstract_state as abstract_state
from diamond.runtime.core.checkpoints.manifest import (
    CorruptCheckpointError as CorruptCheckpointError,
)

if TYPE_CHECKING:
    from diamond.runtime.core.checkpoints.reader import (
        CheckpointReader as CheckpointReader,
    )
    from diamond.runtime.core.checkpoints.store import (
        CheckpointStore as CheckpointStore,
    )
else:

    def __getattr__(name: str) -> object:
        """Imports Orbax, which is slow, only for a command that reads or saves."""
        modules = {"CheckpointReader": "reader", "CheckpointStore": "store"}
        if name not in modules:
            raise AttributeError(f"module `{__name__}` has no attribute `{name}`")
        return getattr(import_module(f"{__name__}.{modules[name]}"), name)
