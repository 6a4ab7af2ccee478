"""A site learns early that its stage is too large, and a run keeps its cut."""

import functools
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import jax
import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.queries.members import resize_members
from diamond.runtime.actors.roles import open_job
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.system import memory
from diamond.runtime.core.reference.timeline import make_replica_axes
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.base_model.digests import BaseCopy
from diamond.runtime.federation.stages import capacity
from tests.helpers.studies import Consortium

SCHEME = """
model transformer { layers = 5; width = 8; heads = 2; context = 8 }
data text { batch = 2 }; train { steps = 1 }; mesh { site = 2 }
parallelism { pipeline(microbatches = 1) over site }; hardware { device = [l4, b200] }
"""


@functools.cache
def open_model():
    hosted = find_hosted_pipeline(load_text(SCHEME)[0])
    return open_joined_session(hosted, Path()), hosted


def test_a_container_has_less_memory_than_its_host(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "_CONTAINER_LIMIT", tmp_path / "limit")
    whole = memory.find_host_memory()
    for text, expected in (("max\n", whole), ("4096\n", 4096)):
        (tmp_path / "limit").write_text(text)
        assert memory.find_host_memory() == expected


def test_a_close_estimate_only_warns(tmp_path):
    job = open_job(*open_model(), RunDirectory(tmp_path))
    program = job.make_program(jax.devices()[:1], 0).island.program
    # So small a card must not be asked for the memory of kept products.
    parts = [job.parts[0]._replace(room=0)]
    arguments = job.hosted, job.session.task, job.session.step_shapes, parts
    peak = capacity.estimate_stages(*arguments)[0].peak_bytes

    def check(limit):
        card = SimpleNamespace(memory_stats=lambda: {"bytes_limit": limit})
        mesh = SimpleNamespace(local_devices=[card], abstract_mesh=abstract)
        own, notes = SimpleNamespace(mesh=mesh, plan=program.plan), []
        capacity.check_memory(job, 0, own, notes.append)
        return notes

    abstract = program.mesh.abstract_mesh
    assert not check(peak)
    assert "warning" in check(peak - 1)[0]
    with pytest.raises(SetupError, match=r"device offers .*`blocks`.*nf4.*remat"):
        check(peak // 2)


@pytest.mark.parametrize(
    ("saved", "expected"),
    [
        (None, [1, 4]),
        ({"cut": "2, 3"}, [2, 3]),
        ({"cut": "2, 2, 1"}, [1, 4]),
        ({"cut": "2, x"}, [1, 4]),
        # A checkpoint of these hosted stages without a cut has that for unknown
        # devices.
        ({"blocks": "separate", "mesh": {"site": 2}}, [3, 2]),
        ({"blocks": "separate", "mesh": {"site": 3}}, [1, 4]),
        ({"mesh": {"site": 2}}, [1, 4]),
    ],
)
def test_a_launched_run_keeps_its_cut(saved, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "diamond.runtime.core.checkpoints.store.CheckpointStore.list_metadata",
        lambda _, key: [] if saved is None else [[1, saved.get(key)]],
    )
    job = open_job(*open_model(), RunDirectory(tmp_path))
    assert [len(part.blocks) for part in job.parts] == expected
    assert job.store.meta["cut"] == str(expected)[1:-1]


@pytest.mark.slow
@pytest.mark.parametrize("lack", ["memory", "space"])
def test_a_site_is_told_before_it_reads_any_weights(lack, tmp_path, monkeypatch):
    group = Consortium(tmp_path, SCHEME, monkeypatch)

    def join():
        group.coordinator.wait_for("listening")
        monkeypatch.setattr(BaseCopy, "check_weights", None)
        if lack == "memory":
            monkeypatch.setattr(capacity, "find_host_memory", lambda: 1000)
        else:
            disk = SimpleNamespace(f_bavail=1000, f_frsize=1, f_blocks=1)
            monkeypatch.setattr("os.statvfs", lambda path: disk)
        group.join(0)

    group.start(join)
    with pytest.raises(SetupError, match=f"{lack}.*1,?000 B.*`blocks`"):
        group.serve()


@pytest.mark.slow
def test_a_served_run_keeps_its_cut_on_other_hardware(tmp_path, monkeypatch):
    group = Consortium(tmp_path, SCHEME, monkeypatch)
    group.train()
    longer = SCHEME.replace("steps = 1", "steps = 2")
    group.text = longer.replace("l4, b200", "b200, l4")
    assert group.train_again().steps == 2
    assert any("stage 0 holds 1 block," in x for x in group.coordinator.notes)


def test_the_host_must_hold_the_microbatches_that_wait(tmp_path, monkeypatch):
    job = open_job(*open_model(), RunDirectory(tmp_path))
    plan = job.make_program(jax.devices()[:1], 0).island.program.plan
    card = SimpleNamespace(memory_stats=lambda: {"bytes_limit": 1000})
    abstract = SimpleNamespace(abstract_device="card")
    mesh = SimpleNamespace(local_devices=[card], abstract_mesh=abstract)
    own = SimpleNamespace(mesh=mesh, plan=replace(plan, accumulate=32))
    estimate = SimpleNamespace(peak_bytes=0, kept=2**30)
    monkeypatch.setattr(capacity, "estimate_stages", lambda **_: [estimate])
    monkeypatch.setattr(capacity, "find_host_memory", lambda: 5 * 2**30)
    with pytest.raises(SetupError, match=r"6(.0+)? GiB of the host's memory"):
        capacity.check_memory(job, 0, own, print)


def test_a_smaller_group_can_be_replayed_on_listed_hardware():
    text = "mesh { a = 3 }; replicas over a { }; hardware { device = [l4, l4, b200] }"
    [axis] = make_replica_axes(resize_members(load_text(text)[0], 2))
    assert axis.size == 2
