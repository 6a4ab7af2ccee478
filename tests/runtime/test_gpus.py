"""Processes get only GPUs that exist, and divide the memory of shared ones."""

import pytest

from diamond.runtime import gpus
from diamond.runtime.failures import SetupError
from diamond.runtime.gpus import GPU_SHARE_ENV, LOCAL_DEVICES_ENV, PREALLOCATE_ENV
from tests.helpers.gpus import pretend_gpus


def test_the_driver_counts_the_gpus_that_jax_would_use(monkeypatch):
    pretend_gpus(monkeypatch, 3)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,7")
    assert len(set(gpus.list_nvidia_gpus())) == gpus.count_local_gpus() == 3
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    assert gpus.list_nvidia_gpus() == []


def test_an_empty_list_hides_all_gpus(monkeypatch):
    pretend_gpus(monkeypatch, 0)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert (gpus.read_visible_gpus(), gpus.count_local_gpus()) == ([], 0)


@pytest.mark.parametrize(
    ("num_gpus", "num_devices", "expected", "share"),
    [
        (1, 1, ["0", "0", "0"], "0.3000"),
        (2, 1, ["0", "1", "0"], "0.4500"),
        (5, 2, ["0,1", "2,3", "0,1"], "0.4500"),
        (3, 1, ["0", "1", "2"], None),
        (0, 2, ["0,1", "2,3", "4,5"], None),  # Another maker's are not counted.
        (2, 4, ["0,1"], None),  # A process that is alone folds its mesh.
    ],
)
def test_children_share_what_there_is(
    monkeypatch, num_gpus, num_devices, expected, share
):
    pretend_gpus(monkeypatch, num_gpus)
    sharing = {PREALLOCATE_ENV: "false", GPU_SHARE_ENV: share} if share else {}
    for slot, ids in enumerate(expected):
        environment = gpus.assign_gpus(slot, num_devices, len(expected))
        assert environment == {LOCAL_DEVICES_ENV: ids} | sharing


def test_the_users_share_of_the_memory_stays(monkeypatch):
    pretend_gpus(monkeypatch, 1)
    monkeypatch.setenv(gpus.OLD_GPU_SHARE_ENV, "0.2")
    monkeypatch.setenv(PREALLOCATE_ENV, "true")
    assert gpus.assign_gpus(1, 1, 4) == {
        LOCAL_DEVICES_ENV: "0",
        PREALLOCATE_ENV: "true",
    }


def test_the_processes_of_a_mesh_need_gpus_of_their_own(monkeypatch):
    pretend_gpus(monkeypatch, 4)
    gpus.check_gpus_unshared(2, 2)
    gpus.check_gpus_unshared(1, 8)
    with pytest.raises(SetupError, match=r"need 6 GPUs, .* this machine has 4: use"):
        gpus.check_gpus_unshared(3, 2)
