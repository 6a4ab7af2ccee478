"""A site loads its frozen weights once, and all its states share them."""

import re
import shutil
import threading
from collections import Counter, defaultdict
from functools import partial
from types import SimpleNamespace
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diamond.compiler.step.task import make_zeros
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console import gauge
from diamond.runtime.base.storage.run_layout import STAGE, RunDirectory
from diamond.runtime.core.checkpoints import frozen, leaves, manifest
from diamond.runtime.core.training.saving.run_store import open_store
from diamond.runtime.extensions.external_models.pretrained import digests, slots
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.base_model.digests import BaseCopy
from diamond.runtime.federation.copies.arrival import build_state
from diamond.runtime.federation.copies.protocol import OfferCheckpoint
from diamond.runtime.federation.state.site_store import SiteStore
from tests.helpers.model_folders import (
    damage_tensor,
    make_tensors,
    write_chat_project,
    write_folder,
)
from tests.helpers.studies import Consortium, kill

SCHEME = """
    model mlp { width = 6; layers = 1 }
    data digits { batch = 4 }
    train { adapt = lora(rank = 1); average = ema(decay = 0.9) }
    mesh { site = 2 }
    replicas over site { consistency = local(every = 2) }
"""


def open_site(folder, text=SCHEME, meta=()):
    session = open_session(load_text(text)[0], folder)
    store = open_store(session, RunDirectory(folder), print)
    store.meta.update(meta)
    site = SiteStore(store, session.program, session.scheme)
    site.recover()
    return site, session.program


def assert_equal(*states):
    np.testing.assert_equal(*(jax.device_get(leaves.to_arrays(x)) for x in states))


def test_all_states_of_a_site_have_the_same_frozen_arrays(tmp_path):
    def list_base(state):
        parts = map(program.executables.frozen.split, (state.params, state.average))
        return [id(x) for _, base in parts for x in jax.tree.leaves(base)]

    site, program = open_site(tmp_path)
    other = program.init(jax.random.key(1))._replace(step=np.array(4, np.int32))
    first = site.load()
    site.save(first._replace(step=np.array(2, np.int32)), "a")
    offer = OfferCheckpoint(
        token=0,
        step=2,
        history="a",
        kept_step=None,
        replica=0,
        lacks=[],
        fingerprint="",
    )
    for state in (site.restore(0), site.restore(2), build_state(program, 0, offer, [])):
        assert list_base(state) == list_base(first) != []
        assert_equal(state._replace(step=first.step), first)
    # A checkpoint with other frozen weights keeps its own.
    site.save(other, "a")
    assert_equal(site.restore(4), other)


def test_a_replica_starts_from_initial_weights_whatever_it_has_saved(tmp_path):
    """The coordinator compares those, and a group may be frozen after its training."""
    site, program = open_site(tmp_path)
    initial = site.load()
    site.unload()
    site.save(program.init(jax.random.key(1))._replace(step=np.int32(4)), "a")
    assert_equal(open_site(tmp_path)[0].load(), initial)


def test_a_restarted_stage_hashes_its_base_once(tmp_path, monkeypatch):
    text = SCHEME.replace("; average = ema(decay = 0.9)", "")
    site, _ = open_site(tmp_path, text, {STAGE: 0})
    saved = site.load()._replace(step=np.array(2, np.int32))
    site.save(saved, "a")
    check_files = mock.Mock(wraps=manifest.check_files)
    monkeypatch.setattr(manifest, "check_files", check_files)
    monkeypatch.delattr(frozen, "_hash_shards")
    site, _ = open_site(tmp_path, text, {STAGE: 0})
    site.load()
    state = site.restore(2)
    assert_equal(state, saved)
    site.save(state._replace(step=np.int32(3)), "a")
    folders = [call.args[1] for call in check_files.call_args_list]
    [base] = (x for x in folders if x.name.startswith("frozen-"))
    # A later load may come days after that check.
    next(x for x in (base / "state").rglob("*") if x.is_file()).write_text("damage")
    with pytest.raises(frozen.CorruptFrozenError):
        site.reload("kernel", mock.MagicMock())


def test_the_base_is_hashed_as_it_is_loaded(tmp_path, monkeypatch):
    scheme = load_text(write_chat_project(tmp_path))[0]
    expected = digests.BaseWeights(scheme, tmp_path, print).digests
    task = open_session(scheme, tmp_path, engine=None).task
    load = partial(task.load_weights, make_zeros(task.abstract_params()))
    monkeypatch.setattr(digests, "MAX_UNCACHED_BYTES", 200)
    # A pass that only hashes would show a note.
    copy = BaseCopy(
        scheme, tmp_path, RunDirectory(tmp_path), {"weights": expected}, pytest.fail
    )
    assert copy.check_weights(may_defer=True) is None
    assert copy.load_and_check(load, unread=())[1] == expected
    assert copy.check_weights(may_defer=True) == expected
    damage_tensor(tmp_path / "base", "lm_head.weight")
    with pytest.raises(SetupError, match=r"`head.kernel` in .* differs"):
        copy.load_and_check(load, unread=())
    copy.recheck(may_lack=True)  # A pipeline's coordinator no longer needs the files.
    # Another model is refused before anything is loaded.
    write_folder(tmp_path / "base", {key: -x for key, x in make_tensors().items()})
    with pytest.raises(SetupError, match="differs"):
        copy.check_weights(may_defer=True)


def test_another_cut_needs_room_for_another_base(tmp_path, monkeypatch):
    site, _ = open_site(tmp_path)
    site.save(site.load()._replace(step=np.int32(2)), "a")
    wider, _ = open_site(tmp_path / "wider", SCHEME.replace("= 6", "= 600"))
    shutil.copytree(
        site.checkpoints.directory, wider.checkpoints.directory, dirs_exist_ok=True
    )
    disk = SimpleNamespace(f_bavail=150_000, f_frsize=1, f_blocks=1)
    monkeypatch.setattr("os.statvfs", lambda path: disk)
    site.check_disk()
    with pytest.raises(SetupError, match="too little space"):
        wider.check_disk()


def test_a_long_load_tells_how_far_it_is(tmp_path, monkeypatch):
    monkeypatch.setattr(gauge, "FIRST_NOTE_SECONDS", -1.0)
    scheme, notes = load_text(write_chat_project(tmp_path))[0], []
    task = open_session(scheme, tmp_path, engine=None, note=notes.append).task
    own = {key: task.abstract_params()[key] for key in ("embed", "head")}
    task.load_weights(jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), own))
    assert notes[-1].startswith("loading weights: 640 B of 1.25 KiB")


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout",
    ["parallelism { pipeline(microbatches = 2) over site }", "replicas over site { }"],
    ids=["stages", "replicas"],
)
def test_a_site_reads_its_base_once_at_each_start(layout, tmp_path, monkeypatch):
    def count(owner, name, weigh=lambda *_: 1):
        def call(*arguments, **options):
            calls[threading.current_thread()][name] += weigh(*arguments)
            return original(*arguments, **options)

        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, call)

    text = write_chat_project(tmp_path, "mesh { site = 2 }\n" + layout)
    text = text.replace("rank = 1", "rank = 1, base = nf4")
    text = text.replace("train {", "train { checkpoint = 2;")
    study = Consortium(tmp_path, re.sub(r"steps *= 2", "steps = 5", text), monkeypatch)
    for site in ("site0", "site1"):
        shutil.copytree(tmp_path / "base", tmp_path / site / "base")
        shutil.copy(tmp_path / "c.jsonl", tmp_path / site)
    calls = defaultdict(Counter)
    # Each stage has one of the two matrices that span the vocabulary.
    vocabulary = load_text(text)[0].model.vocabulary
    count(slots, "_load_sharded", lambda tensor, *_: vocabulary in tensor.shape)
    count(frozen, "load", lambda _, targets: bool(targets))
    count(BaseCopy, "check_weights")
    stores, load = [], SiteStore.load
    monkeypatch.setattr(SiteStore, "load", lambda x: stores.append(x) or load(x))
    study.sites[1].at[3] = kill
    study.train()
    # JAX's caches outlive a study, and must not keep its weights beside the next one's.
    assert [x._program.executables.base for x in stores] == [None] * 3
    # Only the final model of whole replicas takes weights from the coordinator's base.
    at_coordinator = calls.pop(threading.current_thread(), Counter())
    assert bool(at_coordinator["check_weights"]) == ("pipeline" not in layout)
    once = 1 if "pipeline" in layout else 2
    # A killed stage takes the weights from its checkpoint, where they are quantized. A
    # whole replica needs the initial ones, which the coordinator compares.
    again = Counter(load=1) if "pipeline" in layout else Counter(_load_sharded=once)
    assert sorted(calls.values(), key=Counter.total) == [
        Counter(_load_sharded=once, check_weights=1),
        Counter(_load_sharded=once, check_weights=2) + again,
    ]
