"""A step of `zero` in two processes on loopback, beside PyTorch's DDP and FSDP2.

    python -m benchmarks.step_time.zero_speed [--compiled] [--width 128] [WAY ...]

It needs torch.

The model is the contest's, with 4 sequences for each process and a core each. All ways
take turns. Each line has a step's processor time in one process, its time by the clock,
and its ratios of processor time to DDP and to FSDP2, with their quartiles.
"""

import argparse
import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from benchmarks.common.interleave import summarize
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.devices import keep_memory

SCHEME = """
model transformer {{ layers = 3; width = {}; heads = 2; context = 64; mlp = gelu }}
data text {{ batch = 8 }}
train {{ optimizer = adamw(lr = 1e-3, weight_decay = 0.1) }}
mesh {{ host = 2 }}
"""
WAYS = {
    "replicas": "replicas over host {}",
    **{f"zero{n}": f"parallelism {{ zero(stage = {n}) over host }}" for n in (1, 2, 3)},
}
RIVALS = ("ddp", "fsdp2")
STEPS = 5
Step = Callable[[], object]


def make_scheme(way: str, width: int) -> Scheme:
    """Returns the scheme of one of `WAYS`."""
    return load_text(SCHEME.format(width) + WAYS[way])[0]


def make_diamond_steps(options: argparse.Namespace) -> dict[str, Step]:
    """Joins the other process, and returns a certified step for each way."""
    import jax

    import diamond
    from diamond.runtime.base.processes.cluster import Cluster
    from diamond.runtime.base.processes.join import join_cluster

    cluster = Cluster("options", options.address, 2, options.rank)
    join_cluster(cluster, heartbeat_timeout=600, interface="lo")

    def make(way: str) -> Step:
        scheme = make_scheme(way, options.width)
        program, data = diamond.compile(scheme), diamond.open_data(scheme)
        state = program.init(jax.random.key(0))
        program.certify()

        def step() -> None:
            nonlocal state
            batch = data.batch_at(int(state.step))
            state, _ = jax.block_until_ready(program.step(state, batch))

        return step

    return {way: make(way) for way in options.ways}


def make_torch_steps(options: argparse.Namespace) -> dict[str, Step]:
    """Joins the other process, and returns a step for each of `RIVALS`."""
    import torch
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from benchmarks.thin_links.frontier.torch_model import Model

    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As XLA does.
    url = f"tcp://{options.address}"
    torch.distributed.init_process_group("gloo", url, rank=options.rank, world_size=2)
    tokens = torch.randint(0, 256, (4, 64))

    def make(way: str) -> Step:
        model: Any = Model(make_scheme("replicas", options.width).model, 256).float()
        if way == "ddp":
            if options.compiled:
                model.compile()
            model = torch.nn.parallel.DistributedDataParallel(
                model, forward_sync_buffers=False, gradient_as_bucket_view=True
            )
        else:
            for block in model.blocks if options.compiled else ():
                block.compile()
            for module in (*model.blocks, model):
                fully_shard(module, mesh=init_device_mesh("cpu", (2,)))
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)

        def step() -> None:
            optimizer.zero_grad()
            model(tokens, tokens).backward()
            optimizer.step()

        return step

    return {way: make(way) for way in RIVALS}


def serve(options: argparse.Namespace) -> None:
    """Times the way that each line of the input names, as one of a pair."""
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[options.rank]])
    keep_memory()
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # gloo prints to stdout.
    steps = (make_torch_steps if options.torch else make_diamond_steps)(options)
    print(file=answers)
    for line in sys.stdin:
        processor, clock = time.process_time(), time.monotonic()
        for _ in range(STEPS):
            steps[line.strip()]()
        spent = time.process_time() - processor, time.monotonic() - clock
        print(*(seconds / STEPS for seconds in spent), file=answers)


def start_pair(*words: str) -> list[Any]:
    """Starts two processes that `serve`, and waits until they are ready."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"--address=127.0.0.1:{free.getsockname()[1]}"
    command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], address, *words]
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 1}
    pair = [
        subprocess.Popen([*command, f"--rank={rank}"], text=True, **pipes)
        for rank in (0, 1)
    ]
    if not all(process.stdout.readline() for process in pair):
        raise SystemExit("a process has failed; see above")
    return pair


def main() -> None:
    """Prints a line for each way."""
    parser = argparse.ArgumentParser("python -m benchmarks.step_time.zero_speed")
    parser.add_argument("ways", nargs="*", default=[*WAYS], help=", ".join(WAYS))
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--turns", type=int, default=21)
    parser.add_argument("--compiled", action="store_true", help="compiles PyTorch's")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--address", help=argparse.SUPPRESS)
    parser.add_argument("--torch", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.address:
        serve(options)
        return
    os.environ.update(JAX_PLATFORMS="cpu", GLOO_SOCKET_IFNAME="lo")
    pairs = dict.fromkeys(RIVALS, start_pair("--torch"))
    pairs |= dict.fromkeys(options.ways, start_pair())
    times: dict[str, list[list[float]]] = {way: [] for way in pairs}
    for turn in range(options.turns + 1):
        for way in list(pairs)[:: (-1) ** turn]:
            for process in pairs[way]:
                process.stdin.write(f"{way}\n")
            lines = (map(float, each.stdout.readline().split()) for each in pairs[way])
            means = list(map(statistics.mean, zip(*lines, strict=True)))
            if turn:  # The first turn compiles.
                times[way].append(means)
    for way, own in times.items():
        processor, clock = map(statistics.median, zip(*own, strict=True))
        line = f"{way:9}{processor * 1e3:6.1f} ms, {clock * 1e3:6.1f} ms by the clock"
        for rival in RIVALS:
            turns = zip(own, times[rival], strict=True)
            *_, median, low, high = summarize([(a[0], b[0]) for a, b in turns])
            line += f"   {median:.2f} ({low:.2f} to {high:.2f}) of {rival}"
        print(line)
    for process in {process for pair in pairs.values() for process in pair}:
        process.stdin.close()


if __name__ == "__main__":
    main()
