"""Atomic, checksummed checkpoints on top of Orbax."""

from diamond.runtime.checkpoints.leaves import abstract_state as abstract_state
from diamond.runtime.checkpoints.manifest import (
    CorruptCheckpointError as CorruptCheckpointError,
)
from diamond.runtime.checkpoints.reader import CheckpointReader as CheckpointReader
from diamond.runtime.checkpoints.store import CheckpointStore as CheckpointStore
