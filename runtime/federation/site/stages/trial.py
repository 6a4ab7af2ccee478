"""Runs a site's stage on zeros, before the site downloads or loads any weights.

An estimate cannot know what a desktop holds of the card, how much memory the system
pins, or whether the driver runs a kernel. The trial takes the memory of a real step,
and training goes on with the programs that it has compiled.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.actors.stages.program import StageProgram
from diamond.compiler.step.frozen import find_frozen_tensors
from diamond.compiler.step.offload.turns import DEVICE, move
from diamond.compiler.step.state import State
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.system.memory import find_host_memory
from diamond.runtime.core.data import Batch
from diamond.runtime.devices import limit_kept_memory
from diamond.runtime.failures import explain_out_of_memory, wrap_value_errors

# XLA's pool of pinned memory grows by doubling, and cannot be swapped out. So waiting
# microbatches are pinned only up to this share of the host's memory.
_PINNED_SHARE = 1 / 3


def try_stage(program: StageProgram, batch: Batch, progress: Progress) -> None:
    """Takes a step with as many waiting microbatches as training may have.

    Raises:
        RunError: If memory runs out.
        InvalidSchemeError: If the stage cannot be compiled for this model.
    """
    own = program.island.program
    devices = own.mesh.local_devices
    limit_kept_memory(sum(x.nbytes for x in find_frozen_tensors(own.plan)))
    with wrap_value_errors(), explain_out_of_memory(lambda: own, is_stage=True):
        with progress.show_activity("compiling"):
            kept_bytes = program.compile_passes(batch)
        num_waiting = program.passes.count_under_way(kept_bytes)
        if num_waiting * kept_bytes * len(devices) > _PINNED_SHARE * find_host_memory():
            program.host_memory.pins = False
        with progress.show_activity("checking that the stage fits and runs"):
            program.warm_up(_make_zeros(own.abstract_state), batch, num_waiting)
    progress.note(f"the stage fits and runs on {devices[0].device_kind}")


def _make_zeros(abstract: State) -> State:
    def make_array(like: Any) -> Any:
        if sharding := getattr(like, "sharding", None):
            # JAX cannot make zeros in host memory, where an offloaded optimizer is.
            on_device = sharding.with_memory_kind(DEVICE)
            zeros = jnp.zeros(like.shape, like.dtype, device=on_device)
            # `zeros` ignores the sharding for a random key.
            zeros = jax.device_put(zeros, on_device)
            return move(zeros, sharding.memory_kind).block_until_ready()
        return np.zeros(like.shape, like.dtype)  # The host keeps the step's number.

    state: State = jax.tree.map(make_array, abstract)
    return state
