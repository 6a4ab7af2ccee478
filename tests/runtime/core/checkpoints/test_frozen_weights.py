"""Frozen weights are stored once, and every way of reading a step finds them."""

import contextlib
import dataclasses
import shutil
from collections import OrderedDict

import jax
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.plan import TensorSpec
from diamond.runtime.core.checkpoints import (
    CheckpointReader,
    CheckpointStore,
    CorruptCheckpointError,
    manifest,
)
from diamond.runtime.core.training.saving.restore import Place, restore
from diamond.runtime.core.training.saving.start import Start
from diamond.runtime.failures import RunError, SetupError
from tests.helpers.disk_errors import fail_a_listing

BASE = np.random.default_rng(0).normal(size=(64, 256)).astype(np.float32)
FROZEN = [TensorSpec("base", BASE.shape, "float32")]


def state_of(trained, sites=2, base=BASE):
    """Each site has a replica, which is sharded over two chips."""
    devices = np.array(jax.devices()[: 2 * sites]).reshape(sites, 2)
    sharding = NamedSharding(
        Mesh(devices, ("site", "chip")), PartitionSpec("site", "chip")
    )
    params = {
        "base": np.broadcast_to(base, (sites, *base.shape[-2:])),
        "adapter": np.full((sites, 2), trained, np.float32),
    }
    return jax.device_put({"params": params, "average": params}, sharding)


def open_store(directory, warn=pytest.fail):
    return CheckpointStore(directory, warn=warn, frozen_tensors=FROZEN)


def assert_same(left, right):
    for a, b in zip(jax.tree.leaves(left), jax.tree.leaves(right), strict=True):
        np.testing.assert_array_equal(a, b, strict=True)
        assert a.sharding == b.sharding


def count_bytes(directory):
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def list_frozen(store):
    return sorted(store.directory.glob("frozen-*"))


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    store = open_store(tmp_path_factory.mktemp("run") / "checkpoints")
    for step in (1, 2):
        store.save(step, state_of(step), {"name": "tiny"})
    return store.directory


@pytest.fixture
def store(saved, tmp_path):
    """A copy of the run, as a new process opens it."""
    return open_store(shutil.copytree(saved, tmp_path / "checkpoints"))


def test_steps_sites_and_the_average_share_one_copy(store):
    assert 0.8 * BASE.nbytes < count_bytes(store.directory) < 1.3 * BASE.nbytes
    reader = CheckpointReader(store.directory)
    assert_same(reader.restore_latest(state_of(0)), state_of(2))
    assert reader.metadata(2) == {"name": "tiny"}
    arrays = reader.load_arrays(1, ("average/",))
    assert arrays.keys() == {"average/base", "average/adapter"}
    np.testing.assert_array_equal(arrays["average/base"], [BASE, BASE], strict=True)


def test_a_resized_run_keeps_the_same_copy(store):
    (directory,) = list_frozen(store)
    files = manifest.read_manifest(directory).files
    state = store.restore_resized(2, state_of(0, sites=3), "site")
    assert_same(state, state_of(2, sites=3))
    store.save(3, state, {})
    assert list_frozen(store) == [directory]
    assert manifest.read_manifest(directory).files == files
    with pytest.raises(SetupError, match=r"base: saved float32\[3,64,256\]"):
        store.restore_resized(3, state_of(0, sites=3, base=BASE[:32]), "site")


def test_dropping_the_average_leaves_the_weights_on_the_devices(store):
    expected = {"params": state_of(3)["params"]}
    # As in a `State`, the average comes last.
    store.save(3, OrderedDict(expected, average=expected["params"]), {})
    start = Start(3, {}, {}, ["a change"], store.directory)
    place = Place(expected, dict, lambda state, _: state)
    assert_same(restore(start, store, place), expected)


def test_a_state_on_the_host_is_stored_once_too(tmp_path):
    store = open_store(tmp_path)
    store.save(1, jax.device_get(state_of(1)), {})
    assert count_bytes(store.path(1)) < BASE.nbytes / 8
    assert_same(store.restore(1, state_of(0)), state_of(1))


def test_other_weights_get_their_own_copy_for_as_long_as_a_step_needs_it(store):
    store.best_step = 1
    for step in (3, 4):
        store.save(step, state_of(step, base=BASE + step), {})
    assert_same(store.restore(1, state_of(0)), state_of(1))
    assert_same(store.restore(4, state_of(0)), state_of(4, base=BASE + 4))
    assert len(list_frozen(store)) == 3
    store.best_step = None
    store.save(5, state_of(5, base=BASE + 4), {})
    assert len(list_frozen(store)) == 1


@pytest.mark.parametrize("differing", ["sites", "average"])
def test_weights_that_differ_stay_with_the_step(store, differing):
    state = state_of(3, base=np.stack([BASE, -BASE]))
    if differing == "average":
        state = state_of(3) | {"average": state_of(3, base=-BASE)["average"]}
    store.save(3, state, {})
    assert_same(store.restore(3, state_of(0)), state)


def flip_a_bit(directory):
    path = max(filter(lambda p: p.is_file(), directory.rglob("*")), key=count_file)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def count_file(path):
    return path.stat().st_size


@pytest.mark.parametrize("damage", [flip_a_bit, shutil.rmtree])
def test_damage_costs_no_step_and_only_the_same_weights_mend_it(store, damage):
    damage(*list_frozen(store))
    message = r"frozen weights are damaged: .*frozen-\w+/.*copy `frozen-\w+` from a"
    for read in (store.latest_step, lambda: store.restore(1, state_of(0))):
        with pytest.raises(RunError, match=message):
            read()
    with pytest.raises(RunError, match=message):
        store.recover(lambda: state_of(0, base=-BASE))
    assert store.all_steps() == (1, 2)
    warnings = []
    store = open_store(store.directory, warnings.append)
    assert store.recover(lambda: state_of(0)) == 2
    assert ["is written again" in text for text in warnings] == [True]
    assert_same(store.restore(2, state_of(0)), state_of(2))


def test_weights_that_are_deleted_during_a_run_are_written_again(store):
    state = state_of(3)
    store.save(3, state, {})
    shutil.rmtree(list_frozen(store)[0] / "state")
    store.save(4, state, {})
    assert_same(store.restore(4, state), state)


@pytest.mark.parametrize("num_good_listings", range(4))
def test_a_failed_listing_costs_no_frozen_weights(
    store, monkeypatch, num_good_listings
):
    before, step = list_frozen(store), store.latest_step()
    with monkeypatch.context() as patch, contextlib.suppress(OSError, RunError):
        fail_a_listing(patch, store.directory, num_good_listings)
        store._rotate(step, None)
    assert before and list_frozen(store) == before


def test_a_manifest_cannot_refer_outside_the_run(store):
    content = manifest.read_manifest(store.path(2))
    meta = {"frozen": content.meta["frozen"] | {"directory": "../elsewhere"}}
    manifest.write_manifest(dataclasses.replace(content, meta=meta), store.path(2))
    with pytest.raises(CorruptCheckpointError, match="`frozen` cannot be read"):
        store.restore(2, state_of(0))
