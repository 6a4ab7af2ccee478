"""Several machines on this one: each has a network, a name and a boot id of its own."""

import contextlib
import functools
import json
import subprocess
import sys

import pytest

from benchmarks.common.network import links
from diamond.dsl.load import load_scheme
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from tests.helpers.launching import environment

PORT = 29500


@functools.cache
def why_no_network():
    try:
        links.check_able()
    except links.NetworkError as error:
        return str(error)
    return ""


needs_network = pytest.mark.skipif(
    bool(why_no_network()), reason=f"needs namespaces: {why_no_network()}"
)


def on_own_machine(command, name, folder):
    """Wraps a command in a host name and a boot id, if this user may.

    The network stays that of this machine. `folder` receives the file with the id.
    """
    if why_no_network():
        return command
    boot_id = folder / f"{name}.boot_id"
    boot_id.write_text(f"boot of {name}\n")
    become = ["unshare", "--uts", "--mount", "sh", "-c", links.BECOME_HOST]
    return [*become, name, str(boot_id), *command]


@contextlib.contextmanager
def training_on(hosts, scheme, out, *options, variables=None):
    """Starts `diamondc run` on each of `hosts`, which may name a host twice."""
    command = [sys.executable, "-m", "diamond.runtime.cli", "run", str(scheme)]
    command += ["--out", str(out), "--coordinator", f"{hosts[0].name}:{PORT}"]
    command += ["--num-processes", str(len(hosts)), *options]
    with contextlib.ExitStack() as stack:
        processes = []
        for rank, host in enumerate(hosts):
            process = subprocess.Popen(
                host.inside(*command, "--process-id", str(rank)),
                env=environment() | (variables or {}),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            processes.append(process)
        yield processes


def finish(processes, codes=(0,)):
    """Waits for processes to end with one of `codes`, and returns their stderr."""
    errors = [process.communicate(timeout=900)[1] for process in processes]
    assert all(process.returncode in codes for process in processes), errors
    return errors


def read_losses(out):
    lines = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    return {line["step"]: line["loss"] for line in lines if "loss" in line}


def train_alone(scheme, out, overrides=()):
    """Returns the losses of one process."""
    session = open_session(load_scheme(scheme, overrides)[0], scheme.parent)
    run_session(session, out, NoProgress())
    return read_losses(out)
