"""What is Ray's own: nodes, resources, shared files, and its token."""

import os
import signal
import subprocess
import sys

import pytest

from tests.helpers.launching import is_there, scheme_in
from tests.helpers.transports import (
    TIMEOUT,
    ask,
    hear,
    signal_node,
    start,
    start_ray,
    wait_for_loss,
    wait_until,
)

pytestmark = pytest.mark.slow
SCHEME = """\
model mlp { width = 8; layers = 1 }
data digits { batch = 16 }
mesh { site = 2 }
replicas over site { }
"""


def test_members_are_spread_over_the_nodes(cluster):
    with cluster.make_transport() as transport:
        assert len({os.getsid(member["pid"]) for member in start(transport, 0, 1)}) == 2


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_lost_actor_takes_its_member_with_it_and_frees_its_node(cluster, number):
    with cluster.make_transport(heartbeat=8, resources={"CPU": 4}) as transport:
        member, _ = start(transport, 0, 1)
        os.kill(member["parent"], number)
        assert "its Ray actor" in wait_for_loss(transport)[0][0]
        start(transport, 2)
        wait_until(lambda: not is_there(member["pid"]))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_the_successor_of_a_lost_node_waits_aloud_for_another(cluster, number):
    notes, resources = [], {number.name: 1}
    node = cluster.add_node("--num-cpus=1", **resources)
    with cluster.make_transport(
        8, resources={number.name: 1}, note=notes.append
    ) as transport:
        start(transport, 0)
        assert signal_node(node, number)
        assert "its Ray actor" in wait_for_loss(transport)[0][0]
        transport.start(1)
        told = f"worker 1 is waiting for a node: it needs CPU=1,{number.name}=1"
        wait_until(lambda: told in notes[-1])
        other = cluster.add_node("--num-cpus=1", **resources)
        assert os.getsid(hear(transport)[1].header["pid"]) == other


def test_each_member_has_gpus_of_its_own(cluster, monkeypatch):
    cluster.add_node("--num-cpus=4", "--num-gpus=4")  # Ray takes our word for it
    monkeypatch.delenv("JAX_PLATFORMS")
    with cluster.make_transport(devices_per_member=2) as transport:
        start(transport, 0, 1)
        name = "CUDA_VISIBLE_DEVICES"
        seen = {ask(transport, m, kind="look up", name=name)["value"] for m in (0, 1)}
    assert seen == {"0,1", "2,3"}


def test_a_node_must_see_the_same_files(cluster, tmp_path):
    file = scheme_in(tmp_path, SCHEME)
    with cluster.make_transport(shared=[file]) as transport:
        file.write_text("another")
        transport.start(0)
        assert f"{file} differs from the" in wait_for_loss(transport)[0][0]
        file.unlink()
        transport.start(1)
        assert f"{file}: no such file" in wait_for_loss(transport)[0][1]


def read_refusal(folder, address, **variables):
    command = [sys.executable, "-m", "diamond.runtime.cli", "launch"]
    command += [scheme_in(folder, SCHEME), "--hosts", "2", "--out", folder / "run"]
    done = subprocess.run(
        [*command, "--engine", "actors", "--ray", address],
        env={**os.environ, "HOME": str(folder), **variables},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert done.returncode == 2, done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"RAY_AUTH_MODE": "disabled"}, "set RAY_AUTH_MODE=token"),
        ({"RAY_AUTH_TOKEN": "guessed"}, "is missing or wrong"),
        ({"RAY_AUTH_TOKEN": ""}, "is missing or wrong"),
        ({"address": "127.0.0.1:1"}, "cannot reach Ray"),
        ({"address": "ray://127.0.0.1:1"}, "`auto` or HOST:PORT"),
    ],
)
def test_strangers_and_wrong_addresses_are_refused(cluster, tmp_path, changes, told):
    assert told in read_refusal(tmp_path, **{"address": cluster.address, **changes})


def test_a_cluster_that_admits_strangers_is_refused(tmp_path):
    with start_ray("disabled") as cluster:
        assert "authentication is disabled" in read_refusal(tmp_path, cluster.address)
