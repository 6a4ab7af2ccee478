"""Times an all-gather around gloo's ring and as Diamond compiles it. Needs root.

    python -m benchmarks.thin_links.small_gather --hosts 4 --bytes 1000 --latency 0.03

The two take turns on network namespaces. A time lasts from the hosts' common start
until all have the result.
"""

import argparse
import functools
import statistics

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from benchmarks.planning.prediction.collectives import (
    become_host,
    make_collective,
    time_once,
)
from benchmarks.thin_links.frontier.diamond_steps import join_hosts
from diamond.compiler.exchange.direct_collectives import compile_with_direct_collectives
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.plan import MeshAxis, Message
from diamond.compiler.plan.transports import estimate_message_seconds

REPEATS = 9


def main() -> None:
    """Starts itself on every host."""
    parser = argparse.ArgumentParser("python -m benchmarks.thin_links.small_gather")
    parser.add_argument("--bytes", type=int, default=1000, help="from each host")
    if host := become_host(parser, __spec__.name, num_hosts=4):
        axis, arguments = host
        _print_times(axis, arguments.bytes)


def _print_times(axis: MeshAxis, num_bytes: int) -> None:
    peers = join_hosts()
    mesh, spec = Mesh(np.array(jax.devices()), ("host",)), PartitionSpec("host")
    values = np.random.default_rng(peers.rank).integers(256, size=num_bytes)
    operand = jax.make_array_from_process_local_data(
        NamedSharding(mesh, spec), values.astype(np.uint8)
    )
    gather = make_collective("all-gather", axis.size)
    mapped = jax.shard_map(gather, mesh=mesh, in_specs=spec, out_specs=spec)
    traced = jax.jit(mapped).trace(operand)
    programs = {
        "ring": compile_traced(traced, mesh),
        "Diamond": compile_with_direct_collectives(traced, mesh, [axis]),
    }
    runs = {name: functools.partial(run, operand) for name, run in programs.items()}
    results = [np.asarray(run().addressable_data(0)) for run in runs.values()]
    np.testing.assert_array_equal(*results)
    times: dict[str, list[float]] = {name: [] for name in runs}
    for _ in range(REPEATS):
        for name, run in runs.items():
            times[name].append(1e3 * time_once(run, peers, 0.0))
    if peers.rank == 0:
        for name, each in times.items():
            spread = f"{min(each):.0f} to {max(each):.0f}"
            print(f"{name}: median {statistics.median(each):.0f} ms, {spread}")
        message = Message("all-gather", "u8", num_bytes)
        predicted = 1e3 * estimate_message_seconds(message, axis, "gloo")
        print(f"predicted: {predicted:.0f} ms", flush=True)


if __name__ == "__main__":
    main()
