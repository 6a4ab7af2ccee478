"""Finds frozen weights that have changed in a device's memory since they were loaded.

A gaming card has no error correction, and holds the same frozen arrays for days. A bit
that flips there would spoil every later step, even after a return to a checkpoint.

A checksum belongs to an array, for as long as that array lives. Frozen arrays pass from
state to state as they are, so whoever holds one can check it. Each process reads only
its own shards, and nothing is communicated.
"""

import weakref
import zlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diamond.compiler.step.offload.turns import DEVICE, move
from diamond.runtime.base.processes.finite_check import HOST_PLATFORMS
from diamond.runtime.base.processes.peers import ALONE, Peers
from diamond.runtime.failures import DeviceError, RunError

# A run gives up on a device that damages its weights this often without a sound save.
MAX_DAMAGES = 3
_ROW_BYTES = 2**14  # The sums of so many columns stay in a core's cache.

_Checksums = tuple[int, ...]  # one for each local shard
# The key is the array's `id`, since an array is not hashable.
_RECORDED: dict[int, _Checksums] = {}
# These checksums have been found in damaged arrays, each with the array's name.
_DAMAGED: set[tuple[str, _Checksums]] = set()


class DamagedWeightsError(DeviceError):
    """A frozen weight has changed in memory, which voids the unsaved steps.

    Attributes:
        step: The step at which the damage was found.
    """

    def __init__(self, name: str, step: int) -> None:
        super().__init__(describe_damage(name))
        self.step = step


def describe_damage(name: str) -> str:
    """Returns the clause that tells the user of a damaged weight."""
    return f"the frozen weight `{name}` has changed in the device's memory"


def limit_damages(error: DamagedWeightsError, count: int) -> None:
    """Raises `RunError` if `count` damages in a row show that no reload will help."""
    if count >= MAX_DAMAGES:
        raise RunError(
            f"{error}, which has now spoilt {count} attempts at a checkpoint: undo any "
            "overclocking and test that memory, or use another device"
        ) from None


def record_checksums(frozen: Any) -> None:
    """Records the checksum of each array in a tree that does not have one yet.

    Raises:
        DeviceError: If an array has been loaded again, and still has its damage. On a
            CPU, it may share its memory with the module that it was loaded from.
    """
    for name, array in _name_arrays(frozen).items():
        if id(array) in _RECORDED:
            continue
        checksums = _compute_checksums(array)
        if (name, checksums) in _DAMAGED:
            raise DeviceError(
                f"{describe_damage(name)}, and so has the copy that it is loaded from: "
                "repeat the command"
            )
        _RECORDED[id(array)] = checksums
        weakref.finalize(array, _RECORDED.pop, id(array))


def find_damaged(tree: Any) -> str | None:
    """Returns the name of an array that differs from its recorded checksum, or None."""
    for name, array in _name_arrays(tree).items():
        if id(array) not in _RECORDED:
            continue
        checksums = _compute_checksums(array)
        if checksums != _RECORDED[id(array)]:
            _DAMAGED.add((name, checksums))
            return name
    return None


def check_frozen(params: Any, step: int, peers: Peers = ALONE) -> None:
    """Raises `DamagedWeightsError` in all of `peers` if one has a damaged parameter."""
    for name in peers.all_gather(find_damaged(params)):
        if name is not None:
            raise DamagedWeightsError(name, step)


def _name_arrays(tree: Any) -> dict[str, jax.Array]:
    return {
        jax.tree_util.keystr(path, simple=True, separator="/"): leaf
        for path, leaf in jax.tree.leaves_with_path(tree)
        if isinstance(leaf, jax.Array)
    }


def _compute_checksums(array: jax.Array) -> _Checksums:
    checksums = []
    for shard in array.addressable_shards:
        if shard.device.platform in HOST_PLATFORMS:
            # NumPy reads the shard in place, and nothing has to be compiled.
            checksums.append(_sum_on_host(np.asarray(shard.data)))
        else:
            # `int` waits, so only one offloaded shard is on the device at a time.
            checksums.append(int(sum_bits(move(shard.data, DEVICE))))
    return tuple(checksums)


def _sum_on_host(array: np.ndarray) -> int:
    """Returns the CRC of the sums of the rows and columns of an array's words.

    That is several times as fast as a CRC of all bytes. Two flips can cancel in a row
    or in a column, but not in both.
    """
    octets = np.ravel(array).view(np.uint8)
    end = octets.size - octets.size % _ROW_BYTES
    rows = octets[:end].reshape(-1, _ROW_BYTES).view(np.uint64)
    parts = rows.sum(axis=0), rows.sum(axis=1), octets[end:]
    return zlib.crc32(b"".join(part.tobytes() for part in parts))


@jax.jit
def sum_bits(array: jax.Array) -> jax.Array:
    """Returns a 32-bit checksum that changes whenever one bit of `array` does.

    XLA fuses all of this into the reduction, so it needs no copy of the array. A sum of
    integers is also the same in any order.
    """
    if jnp.iscomplexobj(array):
        array = jnp.stack([array.real, array.imag])
    if array.dtype != bool:
        # A value of 64 bits becomes two words, along a new last dim.
        num_bits = min(jax.dtypes.itemsize_bits(array.dtype), 32)
        array = jax.lax.bitcast_convert_type(array, jnp.dtype(f"uint{num_bits}"))
    words = array.astype(jnp.uint32)
    positions = jnp.arange(words.size, dtype=jnp.uint32).reshape(words.shape)
    # In a plain sum, two flips of the same bit could cancel. So each word is mixed with
    # its position, by steps that can be inverted and thus lose no change.
    for _ in range(2):
        words = (words + positions) * np.uint32(0x9E3779B1)
        words ^= words >> 15
    return words.sum(dtype=jnp.uint32)
