"""Finds the speeds of a scheme's `device`: in a table, or by timing this machine."""

import os
import time

import jax
import jax.numpy as jnp

from diamond.compiler.cost.machine import Machine, look_up_machine
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.data.dataset import LogFn, no_log


def find_machine(scheme: Scheme, note: LogFn = no_log) -> Machine | None:
    """Returns the speeds of the scheme's `device`, or None if it names none."""
    if scheme.device is None:
        return None
    if scheme.device != "measured":
        return look_up_machine(scheme.device, scheme.train.precision)
    note("measuring this machine")
    x, seconds = jnp.ones((512, 512)), []
    for function in jax.jit(jnp.matmul), jax.jit(jnp.add):
        function(x, x).block_until_ready()
        start = time.process_time()
        for _ in range(20):
            function(x, x).block_until_ready()
        seconds.append((time.process_time() - start) / 20)
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    bandwidth = 3 * x.nbytes / seconds[1]
    flops = 2 * 512**3 / seconds[0]
    return Machine("measured", memory, flops, bandwidth, coding_rate=bandwidth / 40)
