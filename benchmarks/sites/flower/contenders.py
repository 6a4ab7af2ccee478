"""The commands that a user of each system gives, on a host without a way out."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np

from benchmarks.common.network import Host
from benchmarks.sites.flower.study import LEARNING_RATE
from diamond.runtime.actors.journal import read_events
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.inference.trained_run import read_run

NUM_SITES = 2
PORT = 7070
ADDRESS = f"127.0.0.1:{PORT}"
FLOWER_SETTINGS = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
    "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.25",  # in place of 1 s
    "OPENBLAS_NUM_THREADS": "1",  # Idle threads would spin on the other site's core.
}


class Terminal:
    """Starts the programs of one environment in a folder, which is also their home."""

    def __init__(self, host: Host, folder: Path, environment: Path) -> None:
        self._host, self.folder = host, folder
        path = f"{environment / 'bin'}:{os.environ['PATH']}"
        self.variables = {"HOME": str(folder), "PATH": path}
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, *words: str, stdout: int | None = None) -> subprocess.Popen[bytes]:
        with (self.folder / "output.log").open("ab") as log:
            process = subprocess.Popen(
                self._host.inside(*words),
                cwd=self.folder,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=stdout or log,
                stderr=log,
            )
        self.processes.append(process)
        return process

    def read_log(self) -> str:
        return (self.folder / "output.log").read_text(errors="replace")

    def wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if any(x.poll() for x in self.processes) or "Traceback" in self.read_log():
                sys.exit(f"a command has failed:\n{self.read_log()[-3000:]}")
            time.sleep(0.1)

    def wait_for_port(self, server: subprocess.Popen[bytes]) -> None:
        tables = list(Path(f"/proc/{server.pid}/net").glob("tcp*"))
        self.wait_until(lambda: any(f":{PORT:04X} " in x.read_text() for x in tables))


def list_weights(tensors: dict[str, np.ndarray]) -> list[np.ndarray]:
    """Returns a perceptron's kernel and bias, layer after layer."""
    kernels = [name for name in tensors if "kernel" in name]
    return [
        np.squeeze(tensors[name])
        for kernel in sorted(kernels, key=lambda name: ("head" in name, name))
        for name in (kernel, kernel.replace("kernel", "bias"))
    ]


class Diamond:
    """`serve`, and `invite` and `join` for each site. Making keys is part of them."""

    def __init__(self, terminal: Terminal, num_rounds: int) -> None:
        self._terminal, self._run = terminal, terminal.folder / "run"

    def train(self) -> None:
        terminal, start = self._terminal, self._terminal.start
        serve = f"diamondc serve study.diamond --out run --listen {ADDRESS}"
        terminal.wait_for_port(server := start(*serve.split()))
        for site in range(NUM_SITES):
            invite = f"diamondc invite run --site {site}"
            printed, _ = start(*invite.split(), stdout=subprocess.PIPE).communicate()
            start(
                "diamondc", "join", printed.decode().strip(), "--yes", f"--out={site}"
            )
        terminal.wait_until(lambda: server.poll() == 0)

    def read_weights(self) -> list[np.ndarray]:
        return list_weights(read_run(self._run).tensors)

    def list_round_ends(self) -> list[float]:
        events = read_events(RunDirectory(self._run))
        return [event["time"] for event in events if event["event"] == "met"]


class Flower:
    """A SuperLink, a SuperNode for each site, and `flwr run`. Keys are made before."""

    def __init__(self, terminal: Terminal, num_rounds: int) -> None:
        self._terminal, self._folder = terminal, terminal.folder
        self._num_rounds = num_rounds
        terminal.variables |= FLOWER_SETTINGS
        certify = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
            "-subj /CN=link -addext subjectAltName=IP:127.0.0.1 -keyout key -out cert"
        )
        terminal.start(*certify.split()).wait()
        (self._folder / ".flwr").mkdir()
        (self._folder / ".flwr/config.toml").write_text(
            f'[superlink]\ndefault = "link"\n[superlink.link]\naddress = "{ADDRESS}"\n'
            f'root-certificates = "{self._folder / "cert"}"\n'
        )

    def train(self) -> None:
        terminal, start = self._terminal, self._terminal.start
        tls = "--ssl-certfile=cert", "--ssl-ca-certfile=cert", "--ssl-keyfile=key"
        terminal.wait_for_port(start("flower-superlink", f"--port={PORT}", *tls))
        for site in range(NUM_SITES):
            link = f"--superlink={ADDRESS}", "--root-certificates=cert"
            own = f"--port={PORT + 1 + site}", f"--node-config=site={site}"
            home = f"FLWR_HOME={self._folder / str(site)}"
            start("env", home, "flower-supernode", *link, *own)
        config = (
            f"folder='{self._folder}' rounds={self._num_rounds} sites={NUM_SITES} "
            f"lr={LEARNING_RATE}"
        )
        start("flwr", "run", str(Path(__file__).with_name("app")), "-c", config)
        terminal.wait_until((self._folder / "model.npz").exists)

    def read_weights(self) -> list[np.ndarray]:
        return list(np.load(self._folder / "model.npz").values())

    def list_round_ends(self) -> list[float]:
        return list(np.loadtxt(self._folder / "round_ends"))
