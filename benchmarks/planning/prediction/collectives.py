r"""Times bare collectives on namespaces, beside their predictions. Needs root.

    python -m benchmarks.planning.prediction.collectives \
        --hosts 2 --rate 10e6 --latency 0.03

Each is timed with all hosts starting together, and with the last host late, from the
moment at which that starts. The hosts share a monotonic clock.
"""

import argparse
import contextlib
import functools
import statistics
import sys
import time
from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from benchmarks.common import network
from benchmarks.thin_links.frontier.diamond_steps import join_hosts
from benchmarks.thin_links.frontier.paces import shape_links
from diamond.compiler.exchange.direct_collectives import compile_with_direct_collectives
from diamond.compiler.plan import MeshAxis, Message
from diamond.compiler.plan.transports import estimate_message_seconds
from diamond.runtime.base.processes import Peers

KINDS = (
    "all-reduce",
    "all-gather",
    "all-to-all",
    "reduce-scatter",
    "collective-permute",
)
REPEATS = 3


def main() -> None:
    """Starts itself on every host."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.planning.prediction.collectives"
    )
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="for the bytes alone"
    )
    if host := become_host(parser, __spec__.name, num_hosts=2):
        axis, arguments = host
        _print_times(axis, arguments.seconds * arguments.rate / 8)


def become_host(
    parser: argparse.ArgumentParser, module: str, num_hosts: int
) -> tuple[MeshAxis, argparse.Namespace] | None:
    """Runs a module again on each host of a network, whose options it adds.

    Returns:
        On a host, the network's axis and the arguments. Otherwise None, once all end.
    """
    parser.add_argument("--hosts", type=int, default=num_hosts)
    parser.add_argument("--rate", type=float, default=10e6, help="bits a second")
    parser.add_argument("--latency", type=float, default=0.03, help="seconds one way")
    parser.add_argument("--is-host", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    axis = MeshAxis("host", arguments.hosts, False, arguments.rate, arguments.latency)
    if arguments.is_host:
        return axis, arguments
    command = [sys.executable, "-m", module, *sys.argv[1:], "--is-host"]
    with contextlib.ExitStack() as stack:
        net = stack.enter_context(network.opened(axis.size))
        shape_links(net, f"{arguments.rate:f}bit")
        for host in net.hosts:
            stack.enter_context(network.delayed(host, arguments.latency))
        if any(network.run_on(net, command)):
            sys.exit("a host has failed; see above")
    return None


def make_collective(kind: str, size: int) -> Callable[[jax.Array], jax.Array]:
    """Returns one of `KINDS` for vectors, over an axis `host` of that size."""
    collectives = (
        lambda x: jax.lax.psum(x, "host"),
        lambda x: jax.lax.all_gather(x, "host"),
        lambda x: jax.lax.all_to_all(x.reshape(size, -1), "host", 0, 0),
        lambda x: jax.lax.psum_scatter(x, "host", tiled=True),
        lambda x: jax.lax.ppermute(x, "host", _make_ring(size)),
    )
    return collectives[KINDS.index(kind)]


def _make_ring(size: int) -> tuple[tuple[int, int], ...]:
    return tuple((rank, (rank + 1) % size) for rank in range(size))


def _print_times(axis: MeshAxis, sent_bytes: float) -> None:
    peers, size = join_hosts(), axis.size
    mesh, spec = Mesh(np.array(jax.devices()), ("host",)), PartitionSpec("host")
    ring = _make_ring(size)
    for kind in KINDS:
        collective = make_collective(kind, size)
        rows = max(1, round(sent_bytes / Message(kind, "f32", size).wire_bytes(size)))
        pairs = ring if kind == "collective-permute" else ()
        message = Message(kind, "f32", rows * size, pairs=pairs)
        values = np.ones(message.elements, np.float32)
        operand = jax.make_array_from_process_local_data(
            NamedSharding(mesh, spec), values
        )
        mapped = jax.shard_map(collective, mesh=mesh, in_specs=spec, out_specs=spec)
        traced = jax.jit(mapped).trace(operand)
        compiled = compile_with_direct_collectives(traced, mesh, [axis])
        run = functools.partial(compiled, operand)
        time_once(run, peers, 0.0)
        together, late = (
            statistics.median(time_once(run, peers, delay) for _ in range(REPEATS))
            for delay in (0.0, 4 * axis.latency + 0.02)
        )
        predicted = estimate_message_seconds(message, axis, "gloo")
        if peers.rank == 0:
            times = f"together {together:.2f} s, one late {late:.2f} s"
            print(f"{kind}: {times}, predicted {predicted:.2f} s", flush=True)


def time_once(run: Callable[[], jax.Array], peers: Peers, delay: float) -> float:
    """Returns the time from the last host's start until all have their result."""
    peers.all_gather(None)
    start = max(peers.all_gather(time.monotonic())) + 0.5
    own_delay = delay if peers.rank == peers.num_processes - 1 else 0.0
    time.sleep(max(0.0, start + own_delay - time.monotonic()))
    run().block_until_ready()
    return max(peers.all_gather(time.monotonic())) - start - delay


if __name__ == "__main__":
    main()
