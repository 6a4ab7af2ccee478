"""Stores the checkpoint that a site downloads, and restores its stage from it.

Its file outlasts a stop or a kill, so that only the rest has to
come again. It needs no `fsync`, since every array is checked against its digest before
it is used.
"""

import hashlib
import json
from collections.abc import Iterable

import jax
import numpy as np

from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.runtime.actors.messages import Array
from diamond.runtime.actors.rounds.state_transfer import reset_private_state
from diamond.runtime.base.storage import files
from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.core.checkpoints.reshard import get_state_prefix
from diamond.runtime.core.training.saving.restore import (
    RESETTABLE_PREFIXES,
    ProgramPlace,
)
from diamond.runtime.federation.copies import packing
from diamond.runtime.federation.copies.protocol import OfferCheckpoint
from diamond.runtime.federation.network.spool import Spool
from diamond.runtime.federation.stages.saved_arrays import count_packed_bytes
from diamond.runtime.federation.stages.spec import NamedLayouts
from diamond.runtime.federation.state.cuts import Cut

_PREFIX = "stage-"


def open_download(
    spool: Spool,
    offer: OfferCheckpoint,
    stage: int,
    cut: Cut,
    layouts: NamedLayouts,
) -> packing.CheckpointReceiver:
    """Returns what has arrived of an offered checkpoint, and deletes any other."""
    # The name covers all that decides the bytes, so a stale file is never continued.
    identity = json.dumps([offer.fingerprint, stage, cut, layouts])
    name = _PREFIX + hashlib.sha256(identity.encode()).hexdigest()
    discard_downloads(spool, kept_name=name)
    files.make_directory(spool.folder)
    file = packing.PackedFile(spool.folder, name)
    if file.num_bytes > count_packed_bytes(layouts):
        file.truncate(0)
    return packing.CheckpointReceiver(file, layouts)


def discard_downloads(spool: Spool, kept_name: str | None = None) -> None:
    """Deletes the files of transfers, also those that an earlier process has left."""
    for path in spool.folder.glob(f"{_PREFIX}*"):
        if path.name != kept_name:
            spool.remove(path.name)


def build_state(
    program: Program,
    replica: int,
    offer: OfferCheckpoint,
    trained: Iterable[tuple[str, Array]],
) -> State:
    """Returns the site's own frozen weights with the `trained` arrays that came.

    What the transfer lacks begins anew, by the rules of
    `training/saving/restore.py`.
    """
    place = ProgramPlace(program)
    arrays = leaves.to_arrays(place.init())
    arrays["step"] = np.array(offer.step, np.int32)
    counters = [
        (name, np.full(arrays[name].shape, offer.step, arrays[name].dtype))
        for name in offer.lacks
        if not name.startswith(RESETTABLE_PREFIXES)
    ]
    # Each initial array is freed as it is replaced, since two states may not fit.
    for group in (trained, counters):
        for name, array in group:
            arrays[name] = jax.device_put(array, arrays.pop(name).sharding)
    state: State = leaves.from_arrays(place.abstract, arrays)
    del arrays
    lacks = (name for name in offer.lacks if name.startswith(RESETTABLE_PREFIXES))
    paths = set(map(get_state_prefix, lacks))
    if offer.replica is None:
        # Under another cut, this also restarts the codecs of rules without a state.
        paths |= {f"rules/{key}" for key in state.rules}
    if paths:
        state = place.restart(state, paths)
    if offer.replica not in (None, replica):
        state = reset_private_state(state, program.plan.axes[0].name)
    return state
