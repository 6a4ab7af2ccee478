"""Measures the processor time and the memory of `diamondc serve`, on loopback.

    python -m benchmarks.sites.coordinator small --sites 64 --rounds 100
    python -m benchmarks.sites.coordinator large --sites 8 --rounds 5

The sites are threads of this process, each with its own key, connection and folder.
"""

import argparse
import os
import resource
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import psutil

from benchmarks.sites.flower.study import MODELS, ROUND_STEPS, write_scheme
from diamond.dsl.load import load_text
from diamond.runtime.base.console.progress import Progress
from diamond.runtime.federation.network.authority import Authority
from diamond.runtime.federation.replicas.model_store import ModelStore
from diamond.runtime.federation.replicas.spec import ReplicaSpec, plan_replicas
from diamond.runtime.federation.site.join import JoinOptions, join_run
from diamond.runtime.federation.site.replicas import replica
from diamond.runtime.federation.site.replicas import setup as site_setup
from diamond.runtime.federation.site.replicas.duties import SiteDuties

HEARTBEAT = 300  # Threads that compile at once keep each other waiting.


class Sampler(Progress):
    """Notes the coordinator's processor seconds and memory at a site's steps."""

    def __init__(self, coordinator: psutil.Process) -> None:
        self._coordinator = coordinator
        self.seconds: dict[int, float] = {}
        self.start_kib = self.round_kib = 0  # peaks up to the first round, and since

    def advance(self, step: int) -> None:
        self.seconds[step] = sum(self._coordinator.cpu_times()[:2])
        process = Path(f"/proc/{self._coordinator.pid}")
        peak = (process / "status").read_text().partition("VmHWM:")[2].split()[0]
        if len(self.seconds) > 1:
            self.round_kib = int(peak)
        else:
            self.start_kib = int(peak)
            (process / "clear_refs").write_text("5")  # resets the peak


def share_process() -> None:
    """Has the sites compile once for all, and prepare and save one at a time.

    Orbax numbers its operations per process, and mixes up those of two threads.
    """
    lock, studies = threading.RLock(), []

    def serialize(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            with lock:
                return function(*arguments, **options)

        return call

    def plan_once(*arguments: Any, **options: Any) -> ReplicaSpec:
        if not studies:
            studies.append(plan_replicas(*arguments, **options))
        return studies[0]

    site_setup.plan_replicas = serialize(plan_once)
    replica.warm_up_island = serialize(replica.warm_up_island)
    for name in ("__init__", "save", "restore"):
        setattr(ModelStore, name, serialize(getattr(ModelStore, name)))
    SiteDuties.show_start = serialize(SiteDuties.show_start)
    sys.setswitchinterval(0.1)  # Waiting threads would crowd out the working one.


def start_site(folder: Path, site: int, progress: Progress) -> threading.Thread:
    options = JoinOptions(
        root=folder,
        run_dir=folder / str(site),
        load=lambda text: load_text(text)[0],
        ask_consent=lambda *_: "--yes",
        timeout=HEARTBEAT,
    )
    arguments = Authority.open(folder / "run").invite(site), "study", options, progress
    thread = threading.Thread(target=join_run, args=arguments, daemon=True)
    thread.start()
    return thread


def measure(folder: Path, num_sites: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    # With all sites required, the run ends only if each took part in every round.
    words = f"--listen={address} --heartbeat={HEARTBEAT} --min-sites={num_sites}"
    words += " --set=train.checkpoint=1000000"  # The threads would save one by one.
    command = "-m diamond.runtime.cli serve study.diamond --out=run " + words
    with (log := folder / "log").open("w") as file:
        server = subprocess.Popen(
            [sys.executable, *command.split()], cwd=folder, stderr=file
        )
    threading.excepthook = lambda error: (print(repr(error.exc_value)), server.kill())
    try:
        while server.poll() is None and "listening" not in log.read_text():
            time.sleep(0.1)
        sampler = Sampler(psutil.Process(server.pid))
        sites = [start_site(folder, 0, sampler)]
        sites += [start_site(folder, site, Progress()) for site in range(1, num_sites)]
        if server.wait():
            sys.exit(log.read_text())
        for site in sites:
            site.join()
    finally:
        server.kill()
    _, (first, start), *_, (last, end) = sampler.seconds.items()
    seconds = (end - start) / ((last - first) / ROUND_STEPS) / num_sites
    end_kib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    peak_kib = max(sampler.start_kib, end_kib)
    print(
        f"{num_sites} sites: {1000 * seconds:.2f} processor ms per site and round, "
        f"{sampler.round_kib >> 10} MiB in the rounds, {peak_kib >> 10} MiB at most; "
        f"load {os.getloadavg()[0]:.1f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("--sites", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=100, help="at least 3")
    options = parser.parse_args()
    share_process()
    with tempfile.TemporaryDirectory() as name:
        jax.config.update("jax_compilation_cache_dir", f"{name}/cache")
        jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
        write_scheme(Path(name), options.model, options.sites, options.rounds)
        measure(Path(name), options.sites)


if __name__ == "__main__":
    main()
