"""Networks on one machine: true bytes, and nothing left of them afterwards."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.common.network import (
    Line,
    confine,
    delayed,
    find_home,
    jobs,
    links,
    names,
    relayed,
)
from benchmarks.common.network.__main__ import main
from tests.helpers.machines import needs_network

ROOT = Path(__file__).parent.parent.parent
PAYLOAD = 1_000_000
FRAME, SEGMENT = 1514, 1448
SEND = f"""
import os, socket, time
if os.environ["RANK"] == "0":
    listener = socket.create_server((os.environ["HOST_ADDRESS"], 5000))
    connection, _ = listener.accept()
    left = {PAYLOAD}
    while left:
        left -= len(connection.recv(65536))
else:
    # On a busy machine, the probe for a lost tail would send a segment twice.
    with open("/proc/sys/net/ipv4/tcp_early_retrans", "w") as setting:
        setting.write("0")
    while True:
        try:
            connection = socket.create_connection(("host0", 5000))
            break
        except ConnectionRefusedError:
            time.sleep(0.05)
    connection.sendall(bytes({PAYLOAD}))
"""
KNOCK = """
import socket, time
start = time.monotonic()
try:
    socket.create_connection(("{name}", 5000), {seconds})
except OSError as error:
    print(type(error).__name__, time.monotonic() - start)
"""


def _remains(network):
    spaces = [each for each in links.spaces() if each.startswith(network)]
    return spaces + [path.name for path in names.FOLDER.glob(f"{network}*")]


@needs_network
@pytest.mark.parametrize(
    ("rate", "is_relayed"), [("10mbit", False), (None, False), (None, True)]
)
def test_the_counters_tell_what_the_wire_carried(rate, is_relayed):
    with links.opened(hosts=2, rate=rate) as network, contextlib.ExitStack() as stack:
        for host in network.hosts if is_relayed else ():
            stack.enter_context(relayed(host, Line()))
        assert jobs.run_on(network, [sys.executable, "-c", SEND]) == [0, 0]
        receiver, sender = (host.traffic() for host in network.hosts)
    wire = PAYLOAD * FRAME / SEGMENT
    assert wire <= sender.sent <= 1.05 * wire
    assert wire <= receiver.received <= 1.05 * wire
    assert sender.received < 0.1 * wire
    assert _remains(network.name) == []


@needs_network
def test_a_host_reads_of_its_own_link_what_is_read_from_outside():
    script = "from benchmarks.common.network.counters import sent; print(sent())"
    with links.opened(hosts=2) as network:
        host = network.hosts[1]
        jobs.run_on(network, [sys.executable, "-c", SEND])
        before = host.traffic()
        inside = host.inside(sys.executable, "-c", script)
        done = subprocess.run(inside, cwd=ROOT, stdout=subprocess.PIPE, check=True)
        after = host.traffic()
    assert before.sent <= int(done.stdout) <= after.sent
    assert before.sent > PAYLOAD > before.received


@needs_network
def test_a_link_has_its_rate_at_both_ends():
    with links.opened(hosts=1, rate="10mbit") as network:
        ends = [(network.hosts[0].space, "eth0"), (f"{network.name}.switch", "port0")]
        shown = [_discipline(*end) for end in ends]
        assert all("tbf" in each and "rate 10Mbit" in each for each in shown)
        network.shape("2mbit")
        assert all("rate 2Mbit" in _discipline(*end) for end in ends)
        network.shape(None)
        assert all("rate 100Gbit" in _discipline(*end) for end in ends)


@needs_network
def test_a_host_has_a_rate_of_its_own():
    with links.opened(hosts=2) as network:
        free, thin = network.hosts
        thin.shape("2mbit", burst="4kb")
        assert "rate 100Gbit" in _discipline(*free.port)
        assert "rate 2Mbit burst 4Kb" in _discipline(*thin.port)


def _knock(host, other, seconds):
    """Returns how a connection to a closed port fails, and after how many seconds."""
    script = KNOCK.format(name=other.name, seconds=seconds)
    words = subprocess.check_output(host.inside(sys.executable, "-c", script)).split()
    return words[0].decode(), float(words[1])


@needs_network
def test_a_line_delays_drops_inbound_connections_and_is_cut_silently():
    line = Line(round_trip=0.05)
    with links.opened(hosts=2) as network, relayed(network.hosts[1], line):
        center, site = network.hosts
        error, seconds = _knock(center, site, 60)
        assert (error, seconds >= line.round_trip) == ("ConnectionRefusedError", True)
        line.drops_inbound = True
        assert _knock(center, site, 0.3)[0] == "TimeoutError"
        line.is_cut = True
        assert _knock(site, center, 0.3)[0] == "TimeoutError"
        line.is_cut = False
        assert _knock(site, center, 60)[0] == "ConnectionRefusedError"
        line.allowance = 1  # the question passes, and the answer does not
        assert _knock(site, center, 0.3)[0] == "TimeoutError"


@needs_network
def test_delayed_hosts_wait_both_ways_and_get_every_frame_once():
    with (
        links.opened(hosts=2, rate="10mbit") as network,
        delayed(network.hosts[0], 0.05),
        delayed(network.hosts[1], 0.05),
    ):
        receiver, sender = network.hosts
        _knock(sender, receiver, 60)  # The first also waits for an address.
        error, seconds = _knock(sender, receiver, 60)
        assert (error, seconds >= 0.1) == ("ConnectionRefusedError", True)
        assert jobs.run_on(network, [sys.executable, "-c", SEND]) == [0, 0]
        assert PAYLOAD < receiver.traffic().received < 1.5 * PAYLOAD
        assert sender.traffic().received < 0.1 * PAYLOAD


@needs_network
def test_a_capture_holds_what_a_host_sends():
    line = Line(drops_inbound=True, capture=[])
    script = SEND.replace(f"bytes({PAYLOAD})", f"b'canary'.ljust({PAYLOAD})")
    with links.opened(hosts=2) as network, relayed(network.hosts[1], line):
        assert jobs.run_on(network, [sys.executable, "-c", script]) == [0, 0]
    frames = b"".join(line.capture)
    assert b"canary" in frames
    assert len(frames) > PAYLOAD


@needs_network
def test_a_host_sees_its_own_disk_alone(tmp_path):
    disks = tmp_path / "the disks"
    script = (
        'touch "/tmp/of-$(hostname)" "$HOME/of-$(hostname)"; ls "$0" . /tmp/of-*; '
        '"$1" -c "import diamond"'
    )
    with links.opened(hosts=2) as network:
        for host in network.hosts:
            command = confine(disks, host, "sh", "-c", script, disks, sys.executable)
            shown = subprocess.check_output(command, text=True).split("\n")
            seen = {line for line in shown if line and not line.endswith(":")}
            assert seen == {host.name, f"of-{host.name}", f"/tmp/of-{host.name}"}
            assert (find_home(disks, host) / f"of-{host.name}").exists()


def _discipline(space, device):
    command = ["tc", "-n", space, "qdisc", "show", "dev", device, "root"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@needs_network
def test_each_host_has_a_boot_id_of_its_own():
    with links.opened(hosts=2) as network:
        hosts = (*network.hosts, network.hosts[0])
        ids = [subprocess.check_output(h.inside("cat", links.BOOT_ID)) for h in hosts]
    assert ids[0] == ids[2]
    assert len({*ids, Path(links.BOOT_ID).read_bytes()}) == 3


@needs_network
def test_hosts_have_names_and_see_each_other_alone():
    script = "hostname; getent hosts host1 | cut -d' ' -f1; ls /sys/class/net"
    with links.opened(hosts=2) as network:
        shown = [
            subprocess.run(host.inside("sh", "-c", script), stdout=subprocess.PIPE)
            for host in network.hosts
        ]
    words = [each.stdout.decode().split() for each in shown]
    assert words == [[name, "10.77.0.2", "eth0", "lo"] for name in ("host0", "host1")]


@needs_network
def test_an_exception_takes_all_down_and_processes_with_it():
    with pytest.raises(ZeroDivisionError), links.opened(hosts=2) as network:
        command = network.hosts[1].inside("sh", "-c", "echo; exec sleep 600")
        sleeper = subprocess.Popen(command, stdout=subprocess.PIPE)
        with sleeper.stdout as started:
            started.readline()
        _ = 1 / 0
    assert sleeper.wait(timeout=60) == -signal.SIGKILL
    assert _remains(network.name) == []


@needs_network
def test_no_command_starts_on_a_host_that_was_emptied(monkeypatch):
    empty, codes = links._empty, []

    def empty_and_enter(space):
        empty(space)
        if space == host.space:
            codes.append(subprocess.run(host.inside("true"), check=False).returncode)

    monkeypatch.setattr(links, "_empty", empty_and_enter)
    with links.opened(hosts=1) as network:
        (host,) = network.hosts
    assert [bool(code) for code in codes] == [True]


@needs_network
def test_where_one_fails_the_others_are_not_waited_for():
    script = "[ {rank} = 1 ] && kill -9 $$; exec sleep 600"
    with links.opened(hosts=2) as network:
        codes = jobs.run_on(network, ["sh", "-c", script], grace=0.1)
    assert codes == [-signal.SIGKILL, -signal.SIGKILL]
    assert _remains(network.name) == []


def _sleeping() -> tuple[subprocess.Popen, str]:
    """Starts a network whose hosts sleep, and returns it with its name."""
    script = "ip netns identify $$; exec sleep 600"
    command = ["-m", "benchmarks.common.network", "--", "sh", "-c", script]
    parent = subprocess.Popen(
        [sys.executable, *command],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    spaces = [parent.stdout.readline().strip() for _ in range(2)]
    return parent, spaces[0].partition(".")[0]


@pytest.mark.each_value
@needs_network
@pytest.mark.parametrize("to_all", [True, False], ids=["terminal", "parent"])
@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)], ids=str
)
def test_a_signal_takes_all_down(number, code, to_all):
    parent, network = _sleeping()
    assert len(_remains(network)) == 8
    (os.killpg if to_all else os.kill)(parent.pid, number)
    assert parent.wait(timeout=60) == code
    assert _remains(network) == []


@needs_network
def test_what_a_killed_parent_leaves_is_cleaned_and_what_lives_is_not():
    dead, left = _sleeping()
    alive, kept = _sleeping()
    dead.kill()
    dead.wait()
    assert left in names.left_over(links.spaces())
    command = [sys.executable, "-m", "benchmarks.common.network", "clean"]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout
    assert f"removed {left}\n" in shown
    assert _remains(left) == []
    assert len(_remains(kept)) == 8
    alive.send_signal(signal.SIGINT)
    assert alive.wait(timeout=60) == 130
    assert _remains(kept) == []


def test_without_root_it_says_so_in_one_line(monkeypatch, capsys):
    monkeypatch.setattr(links, "TOOLS", ())
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert main(["--", "true"]) == 2
    said = capsys.readouterr().err
    assert said == "a network of namespaces needs root: run this with sudo\n"


def test_placeholders_are_filled_and_other_braces_stay():
    host = links.Host(1, "host1", "10.77.0.2", "space")
    network = links.Network("name", (host,))
    words = jobs.words_for(network, host, ["{rank}/{hosts}", "{address}", "{x}"])
    assert words == ["1/1", "10.77.0.2", "{x}"]
