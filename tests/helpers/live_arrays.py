"""Counts the bytes of the arrays that a test holds on its devices."""

import jax

from diamond.compiler.step.offload.turns import HOST


def watch_new_arrays():
    """Returns a function that counts the bytes of the live arrays made from now on.

    Earlier tests of the same process leave arrays of any kind behind, and may free them
    at any time. They are held here, so that no new array can take the id of one.
    """
    foreign = {id(array): array for array in jax.live_arrays()}

    def count_bytes():
        shards = [
            shard.data
            for array in jax.live_arrays()
            if id(array) not in foreign and array.sharding.memory_kind != HOST
            for shard in array.addressable_shards
        ]
        # Several arrays can share one buffer.
        return sum({x.unsafe_buffer_pointer(): x.nbytes for x in shards}.values())

    return count_bytes
