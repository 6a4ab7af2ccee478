"""Which devices a process takes, and in which order all of them are listed."""

from types import SimpleNamespace
from unittest.mock import Mock

import jax
import pytest

from diamond.compiler.backend.compat import make_mesh
from diamond.compiler.program.certificate.hlo import read_collectives
from diamond.runtime.base.processes import placement
from diamond.runtime.failures import PeerLostError, SetupError
from tests.helpers.gpus import pretend_gpus
from tests.helpers.launching import pretend_tpus


@pytest.fixture
def take_gpus(monkeypatch):
    """Returns the GPUs that each process takes, given its host and what it sees."""

    def take(hosts, visible, num_local):
        taken = []
        monkeypatch.setattr(placement, "restrict_gpus", taken.append)
        views = [[host, ids] for host, ids in zip(hosts, visible, strict=True)]

        def gather(own):
            return [[host, ids and ids.split(","), *own[2:]] for host, ids in views]

        for rank, (host, ids) in enumerate(views):
            monkeypatch.setattr(placement.socket, "gethostname", lambda h=host: h)
            monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
            if ids is not None:
                monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ids)
            peers = SimpleNamespace(rank=rank, all_gather=gather)
            placement.share_gpus(peers, num_local)
        return taken

    return take


def test_a_process_alone_on_its_node_takes_all_that_it_needs(take_gpus):
    assert take_gpus("ab", ["0,1,2,3"] * 2, 4) == ["0,1,2,3"] * 2


def test_tasks_on_one_node_cannot_share_its_tpus(take_gpus, monkeypatch):
    pretend_tpus(monkeypatch)
    assert len(take_gpus("ab", [None] * 2, 4)) == 2
    with pytest.raises(SetupError, match="2 processes cannot share this host's TPUs"):
        take_gpus("aa", [None] * 2, 2)
    monkeypatch.setenv("TPU_VISIBLE_CHIPS", "0,1")
    assert len(take_gpus("aa", [None] * 2, 2)) == 2


def test_without_a_number_the_processes_take_all_gpus(take_gpus):
    assert take_gpus("ab", ["0,1,2,3"] * 2, None) == []  # Nothing is restricted.
    assert take_gpus("aa", ["4,5,6,7"] * 2, None) == ["0,1", "2,3"]
    assert take_gpus("aa", ["0"] * 2, None) == ["0", "0"]


def test_processes_on_one_node_divide_its_gpus(take_gpus):
    assert take_gpus("abab", [None] * 4, 2) == ["0,1", "0,1", "2,3", "2,3"]
    assert take_gpus("aa", ["4,5,6,7"] * 2, 2) == ["0,1", "2,3"]


def test_gpus_that_the_scheduler_has_divided_stay_so(take_gpus):
    assert take_gpus("aa", ["0,1", "2,3"], 2) == ["0,1"] * 2
    assert take_gpus("aa", ["0,1", "0,1"], 2) == ["0,1"] * 2  # confined by cgroups


def test_processes_that_see_the_same_single_gpu_are_refused(take_gpus, monkeypatch):
    pretend_gpus(monkeypatch, 1)
    assert take_gpus("ab", [None] * 2, 1) == ["0", "0"]
    with pytest.raises(SetupError, match="2 processes of one mesh need 2 GPUs"):
        take_gpus("aa", ["0"] * 2, 1)


def test_gpus_that_the_user_has_chosen_stay_so(take_gpus, monkeypatch):
    monkeypatch.setattr(jax.config, "read", {"jax_cuda_visible_devices": "6,7"}.get)
    assert take_gpus("aa", [None] * 2, 1) == []


def test_ranks_and_not_the_indices_of_a_pod_order_the_devices():
    devices = [SimpleNamespace(id=i, process_index=i // 2) for i in range(6)]
    peers = SimpleNamespace(all_gather=lambda _: [2, 0, 1])
    assert [d.id for d in placement.sort_by_rank(devices, peers)] == [4, 5, 0, 1, 2, 3]


def test_every_combination_of_axes_is_connected():
    mesh = make_mesh((2, 1, 2, 2), ("a", "one", "b", "c"), jax.devices()[:8])
    text = placement._compile_collectives(mesh).as_text()
    groups = {"".join(c.spanned_axes) for c in read_collectives(text, dict(mesh.shape))}
    assert groups == {"a", "b", "c", "ab", "ac", "bc", "abc"}


@pytest.mark.parametrize(
    ("answer", "expected"), [([], RuntimeError), (PeerLostError("gone"), PeerLostError)]
)
def test_the_network_is_blamed_only_if_all_peers_answer(monkeypatch, answer, expected):
    connect = Mock(side_effect=RuntimeError("Gloo context initialization failed"))
    monkeypatch.setattr(placement, "_compile_collectives", lambda mesh: connect)
    peers = Mock(num_processes=2, all_gather=Mock(side_effect=[[], answer]))
    with pytest.raises(expected):
        placement.connect_devices([jax.make_mesh((2,), ("site",))], peers)
