"""Times what gloo's collectives add to a step on a link that is fast. Needs root.

    python -m benchmarks.planning.prediction.host_time --hosts 2

Each follows products of some milliseconds, which evict gloo and TCP from the caches, as
a step does. The times are processor time, as means over the hosts. They are also given
in the units of `cost/collectives.py`, for which the start of a step is timed first.
"""

import argparse
import functools
import os
import sys
import time
from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from benchmarks.common import network
from benchmarks.planning.prediction.collectives import KINDS, make_collective
from benchmarks.thin_links.frontier import footing
from benchmarks.thin_links.frontier.diamond_steps import join_hosts
from benchmarks.thin_links.frontier.planned import measure_host
from diamond.compiler.plan import Message

RATE, BURST_BYTES = "10gbit", "32768"
# Values in the operand: one message that is all overhead, and one of 0.9 MiB. Up
# to six hosts can split them evenly, and so can eight.
SIZES = (240, 240_000)
TURNS = 100


def main() -> None:
    """Starts itself on every host."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.planning.prediction.host_time"
    )
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--unlimited", action="store_true", help="shapes no link")
    parser.add_argument("--start", type=float, help="seconds to start a step, if known")
    parser.add_argument("--is-host", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.is_host:
        _print_times(arguments.hosts, arguments.start)
        return
    start = arguments.start or measure_host().step_seconds
    print(f"a step starts in {start * 1e3:.2f} ms", flush=True)
    command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--is-host"]
    command.append(f"--start={start}")
    with network.opened(arguments.hosts) as net:
        for host in () if arguments.unlimited else net.hosts:
            host.shape(RATE, BURST_BYTES)
        if any(network.run_on(net, command)):
            sys.exit("a host has failed; see above")


def _print_times(size: int, start: float) -> None:
    footing.take(int(os.environ["RANK"]))
    peers = join_hosts()
    cases = [(kind, count) for kind in KINDS for count in SIZES]
    steps = [_prepare_step(lambda x: x, SIZES[0])]
    steps += [_prepare_step(make_collective(k, size), count) for k, count in cases]
    turns = np.array([list(map(_time_step, steps)) for _ in range(TURNS)])
    bare = np.median(turns[:, 0])
    # The mean over the hosts is less noisy than the time of one.
    added = peers.all_gather(np.median(turns[:, 1:] - turns[:, :1], 0).tolist())
    extra = dict(zip(cases, np.mean(added, 0), strict=True))
    if peers.rank == 0:
        print(f"the products take {bare * 1e3:.1f} ms")
    for kind in KINDS if peers.rank == 0 else ():
        small, large = (extra[kind, count] for count in SIZES)
        sent = Message(kind, "f32", SIZES[1]).wire_bytes(size)
        per_byte = (large - small) / sent
        print(
            f"{kind}: {small * 1e3:.2f} ms, and {per_byte * 1e9:.1f} ns a byte sent; "
            f"{small / start:.1f} starts, and {start / per_byte:,.0f} bytes a start"
        )
    peers.all_gather(None)


def _prepare_step(
    collective: Callable[[jax.Array], jax.Array], count: int
) -> Callable[[], jax.Array]:
    def step(matrix: jax.Array, values: jax.Array) -> jax.Array:
        return collective(values * (matrix @ matrix).max())

    mesh, spec = Mesh(np.array(jax.devices()), ("host",)), PartitionSpec("host")
    put = functools.partial(
        jax.make_array_from_process_local_data, NamedSharding(mesh, spec)
    )
    operands = [put(np.ones(shape, np.float32)) for shape in ((640, 640), count)]
    mapped = jax.shard_map(step, mesh=mesh, in_specs=spec, out_specs=spec)
    return functools.partial(jax.jit(mapped), *operands)


def _time_step(step: Callable[[], jax.Array]) -> float:
    """Returns the time of the second of two calls, as the first aligns the hosts."""
    step().block_until_ready()
    started = time.process_time()
    step().block_until_ready()
    return time.process_time() - started


if __name__ == "__main__":
    main()
