"""Makes a stage's state of the parcel that a site has received."""

from collections.abc import Iterable

import jax
import numpy as np

from diamond.compiler.program.program import Program
from diamond.compiler.step.state import State
from diamond.runtime.actors.messages import Array
from diamond.runtime.actors.rounds.state_transfer import reset_private_state
from diamond.runtime.checkpoints import leaves
from diamond.runtime.checkpoints.reshard import get_state_prefix
from diamond.runtime.federation.parcel_protocol import OfferParcel
from diamond.runtime.training.saving.restore import RESETTABLE_PREFIXES, ProgramPlace


def build_state(
    program: Program,
    replica: int,
    offer: OfferParcel,
    trained: Iterable[tuple[str, Array]],
) -> State:
    """Returns the site's own frozen weights with the `trained` arrays of a parcel.

    What the parcel lacks begins anew, by the rules of `training/saving/restore.py`.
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
