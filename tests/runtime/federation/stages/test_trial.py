"""A stage is tried on zeros before its download, and compiles nothing twice."""

from pathlib import Path

import jax
import numpy as np
import pytest

from diamond.compiler.actors.stages import kept_inputs
from diamond.compiler.kernels import compiling
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.actors.stages.job import StageJob
from diamond.runtime.actors.stages.member import warm_up_stage
from diamond.runtime.assembly.session import open_joined_session
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.failures import RunError
from diamond.runtime.federation.site.stages import trial
from tests.helpers.stages import write_scheme
from tests.helpers.studies import Watcher


@pytest.fixture(scope="module")
def tried(tmp_path_factory):
    """Returns a job with five microbatches, and its first stage after the trial."""
    root = tmp_path_factory.mktemp("trial")
    text = write_scheme(
        root,
        layers=3,
        microbatches=5,
        batch=5,
        pipeline="blocks = [2, 1]",
        train="remat = block; adapt = lora(rank = 1)",
    ).replace("fp64", "fp32")
    hosted = find_hosted_pipeline(load_text(text)[0])
    job = StageJob(hosted, open_joined_session(hosted, root), RunDirectory(Path("no")))
    program = job.make_program(jax.devices(), 0)
    trial.try_stage(program, job.read_shard(0), Watcher())
    return job, program


def limit_pinning(monkeypatch, num_microbatches):
    """Has pinning fail after so many microbatches, and returns the attempts."""
    attempts = []
    move_tree = kept_inputs.move_tree

    def pin(tree, kind):
        attempts.append(kind)
        if len(attempts) > num_microbatches:
            raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of host memory")
        return move_tree(tree, kind)

    monkeypatch.setattr(kept_inputs, "move_tree", pin)
    return attempts


def test_training_uses_what_was_compiled_from_shapes(tried, monkeypatch):
    job, program = tried
    assert len(program._forward._programs) == len(program._backward._programs) == 1
    monkeypatch.setattr(compiling, "compile_traced", lambda *_: pytest.fail("again"))
    state = program.island.program.init(jax.random.key(0))
    program.warm_up(state, job.read_shard(0))


def test_a_cpu_runs_no_pass_before_its_first_step(tried, monkeypatch):
    job, program = tried
    monkeypatch.setattr(program, "backward", lambda *_: pytest.fail("it has run"))
    warm_up_stage(job, program)


def test_a_limit_that_only_the_last_microbatch_meets_is_found(tried, monkeypatch):
    job, program = tried
    monkeypatch.setattr(program.host_memory, "pins", True)
    limit_pinning(monkeypatch, 4)
    with pytest.warns(RuntimeWarning, match="ordinary memory"):
        trial.try_stage(program, job.read_shard(0), Watcher())


def test_a_small_host_pins_nothing(tried, monkeypatch):
    job, program = tried
    monkeypatch.setattr(program.host_memory, "pins", True)
    monkeypatch.setattr(trial, "find_host_memory", lambda: 1000)
    attempts = limit_pinning(monkeypatch, 5)
    trial.try_stage(program, job.read_shard(0), Watcher())
    assert not attempts


def test_a_full_card_gets_advice(tried, monkeypatch):
    def exhaust(*_):
        raise ValueError("RESOURCE_EXHAUSTED: Out of memory while trying to allocate")

    job, program = tried
    monkeypatch.setattr(program, "backward", exhaust)
    with pytest.raises(RunError, match="shorter rows") as caught:
        trial.try_stage(program, job.read_shard(0), Watcher())
    assert "more `microbatches`" not in str(caught.value)


@pytest.mark.parametrize("kind", ["device", "pinned_host"])
def test_the_zeros_lie_where_the_state_will(kind):
    mesh = jax.sharding.Mesh(jax.devices()[:1], "chip")
    sharding = jax.NamedSharding(mesh, jax.P("chip"), memory_kind=kind)
    zeros = trial._make_zeros(jax.ShapeDtypeStruct((3,), "float32", sharding=sharding))
    assert zeros.sharding == sharding


def test_ordinary_memory_returns_the_same_shards(monkeypatch):
    mesh = jax.sharding.Mesh(jax.devices()[:2], "chip")
    sharding = jax.NamedSharding(mesh, jax.P("chip"))
    array = jax.device_put(np.arange(6).astype(jax.numpy.bfloat16), sharding)
    memory = kept_inputs.HostMemory()
    attempts = limit_pinning(monkeypatch, 1)
    with pytest.warns(RuntimeWarning, match="ordinary memory"):
        stored = [memory.store(array) for _ in range(3)]
    assert len(attempts) == 2
    for fetched in memory.fetch(stored):
        assert fetched.sharding == sharding
        np.testing.assert_array_equal(fetched, array, strict=True)
