"""An export holds about one tensor, tells its progress, and checks the disk first."""

import shutil
import tracemalloc

import numpy as np
import pytest

import diamond
from diamond.runtime.base.console import gauge
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.failures import InvalidSchemeError, SetupError
from diamond.runtime.inference import export_target
from diamond.runtime.inference.export import export_weights

SHAPE, NUM_LAYERS = (701, 601), 12


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Returns a run of equal layers with adapters, and the merged kernel of each."""
    rng = np.random.default_rng(0)
    a, b = (rng.random(x, np.float32) for x in [(SHAPE[0], 3), (3, SHAPE[1])])
    layer = {"kernel": np.ones(SHAPE, np.float32), "adapter": {"a": a, "b": b}}
    layer["kernel"][-1, -1] = 1e5
    train = diamond.Train(adapt=diamond.Lora(rank=3, alpha=6))
    meta = describe_run(diamond.Scheme("a", train=train), "mesh", {})
    run = tmp_path_factory.mktemp("run")
    (run / "checkpoints").mkdir()
    CheckpointStore(run / "checkpoints").save(1, {"params": [layer] * NUM_LAYERS}, meta)
    return run, layer["kernel"] + 2 * (a @ b)


def test_an_export_never_holds_the_model(saved, tmp_path, monkeypatch):
    run, merged = saved
    # Reading a manifest reserves a huge buffer that it never touches. So the peak
    # starts from what is held when the writing begins.
    monkeypatch.setattr(export_target, "check_file", lambda _: tracemalloc.reset_peak())
    tracemalloc.start()
    try:
        diamond.export(run, tmp_path / "w.safetensors")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # Merging needs the kernel and the adapters' product, and writing a few slabs.
    assert peak < 4 * merged.nbytes
    expected = {f"{index}.kernel": merged for index in range(NUM_LAYERS)}
    np.testing.assert_equal(read_tensors(tmp_path / "w.safetensors"), expected)


def test_a_long_export_tells_its_progress(saved, tmp_path, monkeypatch):
    monkeypatch.setattr(gauge, "FIRST_NOTE_SECONDS", 0)
    notes = []
    export_weights(saved[0], tmp_path / "w.safetensors", note=notes.append)
    assert notes[5].startswith("writing the weights: 9.64 MiB of 19.3 MiB, ")


def test_a_full_disk_is_found_before_any_work(saved, tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=10 * 2**20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(SetupError, match=r"19.3 MiB needed, 10 MiB free.*--dtype bf16"):
        diamond.export(saved[0], tmp_path / "w.safetensors")
    assert not [*tmp_path.iterdir()]
    diamond.export(saved[0], tmp_path / "w.safetensors", dtype="bf16")


def test_an_overflow_leaves_the_earlier_export(saved, tmp_path):
    diamond.export(saved[0], to := tmp_path / "w.safetensors", adapter=True)
    before = to.read_bytes()
    with pytest.raises(InvalidSchemeError, match="too large for fp16"):
        diamond.export(saved[0], to, dtype="fp16")
    assert [x.read_bytes() for x in tmp_path.iterdir()] == [before]
