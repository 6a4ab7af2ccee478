"""SeaweedFS on the loopback of a host in a closed network, behind `proxy.py`.

The bucket `lab` needs the key below, and `open` needs none. No client that `command`
starts looks for credentials at a metadata address.
"""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.network import links
from benchmarks.common.paths import ROOT

KEY, SECRET = "CANARYKEY0123456789", "canary-secret-0123456789"
SERVER_PORT, PROXY_PORT = 8333, 9000


@dataclass(frozen=True)
class Store:
    """The server on `hosts[0]`, which keeps its files in `folder`."""

    hosts: tuple[links.Host, ...]
    folder: Path

    def environment(self, *, is_direct: bool = False) -> dict[str, str]:
        """Returns the variables of a client. A direct one must be on `hosts[0]`."""
        proxy = f"http://{self.hosts[0].address}:{PROXY_PORT}"
        kept = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("AWS_", "GOOGLE_", "BOTO_"))
            and not name.lower().endswith("_proxy")
        }
        return kept | {
            "PYTHONPATH": os.pathsep.join([str(ROOT), kept.get("PYTHONPATH", "")]),
            "XDG_CACHE_HOME": str(self.folder / "cache"),
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "BOTO_CONFIG": os.devnull,
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{SERVER_PORT}"
            if is_direct
            else proxy,
            "GOOGLE_BASE_URL": proxy,
            "GOOGLE_BEARER_TOKEN": "none",  # Keeps obstore from looking for another.
            "GOOGLE_SKIP_SIGNATURE": "true",
            "GCE_METADATA_HOST": "127.0.0.1:1",
            "GCE_METADATA_IP": "127.0.0.1:1",
        }

    def python(self, *arguments: str) -> str:
        """Runs Python beside the server, and returns its output."""
        command = self.hosts[0].inside(sys.executable, *arguments)
        variables = self.environment(is_direct=True)
        return subprocess.check_output(command, env=variables, text=True)

    def copy(self, source: str | Path, target: str | Path) -> None:
        """Copies a folder to or from `s3://`, with no code of Diamond's."""
        self.python("-m", "benchmarks.buckets.sync", str(source), str(target))

    def set_faults(self, mode: str) -> None:
        """Puts the proxy into one of its modes."""
        (self.folder / "next_mode").write_text(mode)
        (self.folder / "next_mode").replace(self.folder / "mode")

    def list_faults(self) -> list[str]:
        """Returns the faults that the proxy has caused."""
        return (self.folder / "faults").read_text().split()


@contextlib.contextmanager
def open_store(folder: Path, num_hosts: int) -> Iterator[Store]:
    """Starts the server in a new network. Leaving the network ends its processes."""
    keys = [{"accessKey": KEY, "secretKey": SECRET}]
    actions = [f"{action}:open" for action in ("Read", "Write", "List")]
    identities = [
        {"name": "user", "credentials": keys, "actions": ["Admin"]},
        {"name": "anonymous", "actions": actions},
    ]
    (folder / "s3.json").write_text(json.dumps({"identities": identities}))
    (folder / "faults").touch()
    server = ["weed", "server", "-s3", "-ip=127.0.0.1", f"-dir={folder}"]
    server += ["-master.telemetry=false", "-s3.port.iceberg=0", "-volume.max=64"]
    server += [f"-s3.config={folder}/s3.json", "-master.volumeSizeLimitMB=1024"]
    proxy = [sys.executable, "-m", "benchmarks.buckets.proxy", str(folder)]
    with contextlib.ExitStack() as stack:
        store = Store(stack.enter_context(links.opened(num_hosts)).hosts, folder)
        store.set_faults("none")
        log = stack.enter_context((folder / "server.log").open("w"))
        for command in (_with_own_tmp(server, folder), proxy):
            process = subprocess.Popen(
                store.hosts[0].inside(*command),
                cwd=folder,
                env=store.environment(),
                stdout=log,
                stderr=log,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        deadline = time.monotonic() + 300
        while "ready" not in store.python("-m", "benchmarks.buckets.sync"):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the server did not start: see {log.name}")
        yield store


def _with_own_tmp(command: list[str], folder: Path) -> list[str]:
    """The server has sockets of fixed names in /tmp, which two servers would share."""
    script = 'exec 3< "$(command -v weed)" && mount --bind . /tmp && cd /tmp && shift'
    arguments = [x.replace(str(folder), "/tmp") for x in command]
    return ["sh", "-c", f'{script} && exec /proc/self/fd/3 "$@"', "sh", *arguments]
