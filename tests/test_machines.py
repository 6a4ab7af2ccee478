"""Runs over machines that share only a network and the run directory."""

import contextlib
import itertools
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.common.network import links, names
from tests.helpers.launching import environment, scheme_in, wait_for_step
from tests.helpers.machines import (
    finish,
    needs_network,
    read_losses,
    train_alone,
    training_on,
)

pytestmark = needs_network

EXAMPLES = Path(__file__).parent.parent / "examples"
TINY = """\
scheme tiny
model mlp { width = 8; layers = 1 }
data digits { batch = 16 }
train { optimizer = adamw(lr = 1e-2); steps = 12; checkpoint = 6 }
mesh { site = 2; chip = 2 }
replicas over site { consistency = local(every = 3, outer = nesterov) }
replicas over chip { }
"""
# A host whose name stands for loopback listens for the others only if it is told to.
LISTEN_ON_ALL = {"JAX_COORDINATOR_BIND_ADDRESS": "0.0.0.0"}
AFTER_STEP = """\
import os, signal, time, jax
from diamond.compiler.program.program import Program

take_step = Program.step

def step(self, state, batch, **options):
    if state.step == {step} and jax.process_index() == jax.process_count() - 1:
        {action}
    return take_step(self, state, batch, **options)

Program.step = step
"""
# The checkpoint of step 6 may still be being written.
KILL = """while not os.path.exists({manifest!r}):
            time.sleep(0.02)
        os.kill(os.getpid(), signal.SIGKILL)"""


def kill_and_resume(hosts, scheme, out, *options):
    """Kills the last machine after step 7, and runs the same commands again."""
    plugin = out.parent / "kill.py"
    kill = KILL.format(manifest=str(out / "checkpoints/step-00000006/MANIFEST.json"))
    plugin.write_text(AFTER_STEP.format(step=7, action=kill))
    with training_on(hosts, scheme, out, *options, "--plugin", plugin) as processes:
        finish(processes[-1:], codes=[-signal.SIGKILL])
        finish(processes[:-1], codes=[75])
    with training_on(hosts, scheme, out, *options) as processes:
        assert "resuming from the checkpoint of step 6" in finish(processes)[0]


@pytest.mark.slow
def test_two_machines_survive_a_kill_with_the_losses_of_one_process(tmp_path):
    scheme = scheme_in(tmp_path, TINY)
    with links.opened(hosts=2) as network:
        kill_and_resume(network.hosts, scheme, tmp_path / "two")
    expected = train_alone(scheme, tmp_path / "one")
    assert read_losses(tmp_path / "two") == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
def test_parties_need_a_trusted_network(tmp_path):
    layout = "mesh { party = 2 }\nparallelism { features over party }"
    scheme = scheme_in(tmp_path, TINY[: TINY.index("mesh")] + layout)
    trust = "--set", "hardware.trusted_network=true"
    with links.opened(hosts=2) as network:
        with training_on(network.hosts, scheme, tmp_path / "run") as processes:
            assert all("trusted_network" in x for x in finish(processes, codes=[2]))
        with training_on(network.hosts, scheme, tmp_path / "run", *trust) as processes:
            finish(processes)


@pytest.mark.slow
@pytest.mark.parametrize("num_hosts", [2, 4])
@pytest.mark.parametrize("example", ["two_sites", "zero", "pipeline"])
def test_examples_survive_a_kill(tmp_path, example, num_hosts):
    scheme = EXAMPLES / f"{example}.diamond"
    # Several processes add in another order. In fp32, that can move a value across one
    # of int8's rounding boundaries, after which the runs drift apart.
    overrides = ("train.steps=21", "train.checkpoint=6", "train.precision=fp64")
    options = [f"--set={each}" for each in overrides]
    with links.opened(hosts=num_hosts) as network:
        kill_and_resume(network.hosts, scheme, tmp_path / "many", *options)
    expected = train_alone(scheme, tmp_path / "one", overrides)
    assert read_losses(tmp_path / "many") == pytest.approx(expected, rel=1e-9)


def name_as_debian_does(host):
    """Makes a host's own name stand for loopback, on that host alone."""
    hosts_file = names.FOLDER / host.space / "hosts"
    hosts_file.write_text(hosts_file.read_text().replace(host.address, "127.0.1.1"))


def add_second_network(host):
    """Adds an interface `fast`, whose address no name stands for."""
    for words in (
        "link add fast link eth0 type macvlan",
        f"addr add 10.78.0.{host.rank + 1}/24 dev fast",
        "link set fast up",
    ):
        subprocess.run(["ip", "-n", host.space, *words.split()], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--interface", "fast")], ids=str)
def test_ordinary_hosts_with_two_processes_each_behind_a_proxy(tmp_path, options):
    """Ranks alternate between hosts whose names are aliases of loopback."""
    scheme, out = scheme_in(tmp_path, TINY), tmp_path / "four"
    proxy = {"https_proxy": "http://127.0.0.1:9", "no_proxy": "example.org"}
    variables = proxy | LISTEN_ON_ALL
    with links.opened(hosts=2) as network:
        for host in network.hosts:
            name_as_debian_does(host)
            add_second_network(host)
        hosts = network.hosts * 2
        with training_on(
            hosts, scheme, out, *options, variables=variables
        ) as processes:
            assert "proxy" not in "".join(finish(processes))
    expected = train_alone(scheme, tmp_path / "one")
    assert read_losses(out) == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["local(every = 4)", "local(every = 4, delay = 1)"])
def test_a_site_that_is_late_for_the_first_exchange_is_waited_for(tmp_path, rule):
    """It is later than the 30 seconds for which gloo waits to connect."""
    scheme, plugin = scheme_in(tmp_path, TINY), tmp_path / "late.py"
    plugin.write_text(AFTER_STEP.format(step=1, action="time.sleep(45)"))
    options = ("--plugin", plugin, f"--set=replicas.site.consistency={rule}")
    with (
        links.opened(hosts=2) as network,
        training_on(network.hosts, scheme, tmp_path / "two", *options) as processes,
    ):
        finish(processes)
    assert max(read_losses(tmp_path / "two")) == 12


def list_listening_ips(processes):
    """Reads the kernel's tables in the network of each process."""
    ips = set()
    for process, table in itertools.product(processes, ("tcp", "tcp6")):
        for line in Path(f"/proc/{process.pid}/net/{table}").read_text().splitlines():
            _, local, _, state, *_ = line.split()
            if state == "0A":  # listening; an IPv4 address ends an IPv6 one
                ips.add(socket.inet_ntoa(bytes.fromhex(local[-13:-5])[::-1]))
    return ips


@pytest.mark.slow
@pytest.mark.parametrize("command", ["run", "launch"])
def test_nothing_listens_where_no_peer_connects(tmp_path, command):
    endless = TINY.replace("steps = 12", "steps = 1_000_000")
    scheme, out = scheme_in(tmp_path, endless), tmp_path / "run"
    with links.opened(hosts=2) as network, contextlib.ExitStack() as stack:
        if command == "run":
            name_as_debian_does(network.hosts[0])
            training = training_on(network.hosts, scheme, out, variables=LISTEN_ON_ALL)
            processes = stack.enter_context(training)
            expected = {host.address for host in network.hosts}
        else:
            words = [sys.executable, "-m", "diamond.runtime.cli", "launch", str(scheme)]
            words = network.hosts[0].inside(*words, "--hosts", "2", "--out", str(out))
            processes = [
                subprocess.Popen(words, env=environment(), stderr=subprocess.PIPE)
            ]
            expected = {"127.0.0.1"}
        wait_for_step(processes[0], out, 6)
        assert list_listening_ips(processes) == expected
