"""Processes, here threads, that meet at a port, or are told why not."""

import fcntl
import re
import resource
import socket
import threading

import pytest

from diamond.runtime.base.processes import rendezvous
from diamond.runtime.base.processes.rendezvous import Participant, wait_for_processes
from diamond.runtime.failures import PeerLostError, PortInUseError, SetupError
from tests.runtime.base.processes.stores import in_threads


@pytest.fixture
def address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    return f"127.0.0.1:{port}"


def port_of(address):
    return int(address.rpartition(":")[2])


def meet(seat, patience, tell):
    assert wait_for_processes(seat, patience, tell) == ("127.0.0.1", "127.0.0.1")


def met(seats, patience=60, told=None):
    """Returns what each process raises, or None, by its place in the list."""
    tell = (lambda text: None) if told is None else told.append
    return in_threads(len(seats), lambda place: meet(seats[place], patience, tell))


def test_all_meet_and_leave_the_port(address):
    seats = [Participant(address, 4, rank, "tiny") for rank in range(4)]
    assert met(seats) == [None] * 4
    with socket.create_server(("", port_of(address))):
        pass


def test_a_port_that_is_taken_is_named(address):
    with socket.create_server(("127.0.0.1", port_of(address))):
        (error,) = met([Participant(address, 2, 0, "tiny")])
    assert type(error) is PortInUseError
    assert f"port {port_of(address)} of this host is in use" in str(error)
    assert "--coordinator HOST:PORT" in str(error)


@pytest.mark.parametrize(
    ("stranger", "reason"),
    [
        (
            {"num_processes": 2, "rank": 1, "run_id": "other"},
            "another run, with a different scheme or directory, uses",
        ),
        (
            {"num_processes": 3, "rank": 2, "run_id": "tiny"},
            "--num-processes is 3 in this process",
        ),
    ],
)
def test_who_does_not_belong_is_told_and_the_others_meet(address, stranger, reason):
    def come(place):
        if place == 0:
            return meet(Participant(address, 2, 0, "tiny"), 60, print)
        with pytest.raises(SetupError, match=reason):
            meet(Participant(address, **stranger), 60, print)
        return meet(Participant(address, 2, 1, "tiny"), 60, print)

    assert in_threads(2, come) == [None, None]


@pytest.mark.parametrize(
    "said",
    [
        b"",
        b"GET / HTTP/1.1\r\n\r\n",
        b"[]\n",
        b"{}\n",
        b"[" * 4000 + b"\n",
        b'{"run": "tiny", "number": 2, "rank": [1]}\n',
    ],
    ids=["silent", "http", "list", "empty", "deep", "rank"],
)
def test_who_is_no_process_of_ours_disturbs_nobody(address, said):
    def come(place):
        if place == 0:
            return meet(Participant(address, 2, 0, "tiny"), 60, print)
        while True:
            try:
                other = socket.create_connection(("127.0.0.1", port_of(address)))
                break
            except ConnectionRefusedError:
                continue
        with other:
            other.sendall(said)
        return meet(Participant(address, 2, 1, "tiny"), 60, print)

    assert in_threads(2, come) == [None, None]


def test_a_client_retries_after_another_program_answers(address, monkeypatch):
    monkeypatch.setattr(rendezvous, "RETRY_SECONDS", 0)

    def run(rank):
        if rank == 1:
            meeting = wait_for_processes(Participant(address, 2, 1, "tiny"), 60, print)
            assert meeting.own_ip == "127.0.0.1"
            return
        for reply in (b"[]\n", b"{}\n"):
            client, _ = listener.accept()
            with client:
                rendezvous._receive(client, 10)
                client.sendall(reply)

    with socket.create_server(("127.0.0.1", port_of(address))) as listener:
        listener.settimeout(10)
        assert in_threads(2, run) == [None, None]


def test_a_greeting_has_one_deadline_for_all_of_its_bytes():
    ours, theirs = socket.socketpair()
    is_over = threading.Event()

    def dribble():
        with theirs:
            while not is_over.wait(0.05):
                theirs.sendall(b" ")

    thread = threading.Thread(target=dribble, daemon=True)
    thread.start()
    with ours, pytest.raises(TimeoutError):
        rendezvous._receive(ours, 0.5)
    is_over.set()
    thread.join()


def test_sockets_beyond_the_first_thousand_descriptors_are_heard():
    ours, theirs = socket.socketpair()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < 2000:
        pytest.skip("needs Linux: this machine has no such descriptors")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2000), hard))
    try:
        number = fcntl.fcntl(ours, fcntl.F_DUPFD, 1500)
        with ours, theirs, socket.socket(fileno=number) as high:
            theirs.sendall(b" ")
            assert rendezvous._wait_readable([high], 5) == [high]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_two_by_one_number(address):
    def come(place):
        try:
            return meet(Participant(address, 3, min(place, 1), "tiny"), 60, print)
        except SetupError as error:
            assert "two processes with --process-id 1" in str(error)
            return meet(Participant(address, 3, 2, "tiny"), 60, print) or "refused once"

    assert sorted(map(str, in_threads(3, come))) == ["None", "None", "refused once"]


def test_one_that_does_not_come_is_waited_for_and_named(address, monkeypatch):
    monkeypatch.setattr(rendezvous, "NOTICE_DELAY_SECONDS", 0)
    told = []
    results = met([Participant(address, 3, rank, "tiny") for rank in (0, 2)], 3, told)
    assert [type(each) for each in results] == [PeerLostError, PeerLostError]
    # On a busy machine the other one may be late as well.
    missing = r"(1 of 3 processes \(1\)|2 of 3 processes \(1, 2\))"
    assert re.match(
        rf"{missing} did not connect to {address} within 3 s", str(results[0])
    )
    assert any(re.match(f"waiting for {missing} at {address}", text) for text in told)


def test_the_first_does_not_come(address, monkeypatch):
    monkeypatch.setattr(rendezvous, "NOTICE_DELAY_SECONDS", 0)
    told = []
    (error,) = met([Participant(address, 2, 1, "tiny")], 2, told)
    assert type(error) is PeerLostError
    assert str(error) == f"the first process did not listen at {address} within 2 s"
    assert told == [f"waiting for the first process at {address}"]
