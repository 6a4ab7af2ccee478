"""Any changed value of pretrained weights is noticed, and they are read only once."""

import json
import shutil
import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest
from flax import nnx

from diamond.dsl.load import load_text
from diamond.runtime.actors.roles import run_member
from diamond.runtime.assembly.pretrained import compare_pretrained
from diamond.runtime.base.weights.safetensors import write_tensors
from diamond.runtime.cli.command import diamondc
from diamond.runtime.cli.guard import run_guarded
from diamond.runtime.extensions.external_models.front_ends import describe_weights
from diamond.runtime.extensions.external_models.graphs.graph import (
    GraphModel,
    TensorSpec,
)
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.extensions.external_models.pretrained import digests, pins
from diamond.runtime.extensions.external_models.pretrained.digests import (
    BaseWeights,
    has_weights,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    ORIGIN_KEY,
    digest_starts,
)
from diamond.runtime.failures import SetupError
from diamond.runtime.inference import export_target
from tests.helpers.model_folders import (
    damage_tensor,
    make_tensors,
    write_chat_project,
    write_folder,
)

HEAD = "lm_head.weight"
PLAIN = 'model mlp { }\ntrain { pretrained = "w.safetensors" }'


@pytest.fixture
def scheme(tmp_path):
    layout = "mesh { site = 2 }\nreplicas over site { }"
    return load_text(write_chat_project(tmp_path, layout))[0]


@pytest.fixture
def read(scheme, tmp_path):
    return lambda note=print, **options: BaseWeights(scheme, tmp_path, note, **options)


def test_the_last_value_of_each_tensor_counts(read, tmp_path, monkeypatch):
    monkeypatch.setattr(digests, "CHUNK_BYTES", 97)
    for name in make_tensors():
        before = read().digests
        damage_tensor(tmp_path / "base", name)
        [(changed, _)] = read().digests.items() - before.items()
    assert read().find_difference(before).startswith(f"`{changed}` in ")
    assert read(unread={changed}).find_difference(before) is None


def test_the_files_of_a_copy_may_be_cut_and_linked_in_any_way(read, scheme, tmp_path):
    expected, base = read().digests, tmp_path / "base"
    (base / "model.safetensors").unlink()
    tensors = {key.removeprefix("model."): x for key, x in make_tensors().items()}
    index = {name: f"{i % 3}.safetensors" for i, name in enumerate(tensors)}
    (base / "model.safetensors.index.json").write_text(
        json.dumps({"weight_map": index})
    )
    for file in {*index.values()}:
        own = {name: x for name, x in tensors.items() if index[name] == file}
        write_tensors(tmp_path / f"blob{file[0]}", own)
        (base / file).symlink_to(f"../blob{file[0]}")
    assert read().digests == expected and has_weights(scheme, base, expected)
    damage_tensor(base, "embed_tokens.weight", "1.safetensors")
    assert (
        read().find_difference(expected) == f"`embed` in {base}/1.safetensors differs"
    )
    assert not has_weights(scheme, base, expected)


@pytest.mark.parametrize(
    "other", [{}, {"w": np.zeros((3, 2), "f4")}, {"w": np.zeros((2, 3), "i4")}]
)
def test_a_tensors_presence_shape_and_type_count(other, tmp_path):
    odd = {"empty": np.zeros((0, 3)), "scalar": np.ones(())}
    write_tensors(tmp_path / "w.safetensors", odd | {"w": np.zeros((2, 3), "f4")})
    arguments = load_text(PLAIN)[0], tmp_path, print
    expected = BaseWeights(*arguments).digests
    write_tensors(tmp_path / "w.safetensors", odd | other)
    assert BaseWeights(*arguments).find_difference(expected).startswith("`w` in ")


@pytest.mark.parametrize("pin_again", [pins.pin_or_refuse, pins.pin_or_warn])
@pytest.mark.parametrize(
    ("number", "digest"),
    [
        (1, "816316e617079c85bdda427532bd8784"),
        (2, "b3-da0cc6ad34a0f4a9cf2e5ca05ea8131b"),
    ],
    ids=["sha256", "blake3"],
)
def test_a_run_keeps_its_hash(number, digest, pin_again, tmp_path, monkeypatch):
    monkeypatch.setattr(digests, "MAX_UNCACHED_BYTES", 0)
    path = tmp_path / "w.safetensors"
    write_tensors(path, {"w": np.arange(7, dtype="f4")})
    pin = {"w": digest}
    stored = {"format": number, "digests": pin}
    (tmp_path / "pretrained.json").write_text(json.dumps(stored))
    scheme = load_text(PLAIN)[0]
    base = BaseWeights(scheme, tmp_path, print)
    # The cache now has the hashes of a new run, which must not serve the other kind.
    assert base.digests["w"].startswith("b3-")
    assert base.find_difference(pin) is None
    assert has_weights(scheme, path, pin)
    pin_again(base, tmp_path, tmp_path)
    assert pins.read_pin(tmp_path) == pin
    write_tensors(path, {"w": np.ones(7, "f4")})
    assert BaseWeights(scheme, tmp_path, print).find_difference(pin)
    assert not has_weights(scheme, path, pin)


def test_a_tensor_is_never_held_whole(tmp_path):
    write_tensors(tmp_path / "w.safetensors", {"w": np.zeros(2**23 + 1, np.uint8)})
    base = BaseWeights(load_text(PLAIN)[0], tmp_path, print)
    tracemalloc.start()
    try:
        assert base.digests and tracemalloc.get_traced_memory()[1] < 2**21
    finally:
        tracemalloc.stop()


def test_a_large_file_is_read_again_only_after_a_change(read, tmp_path, monkeypatch):
    expected, notes = read().digests, []
    monkeypatch.setattr(digests, "MAX_UNCACHED_BYTES", 0)
    monkeypatch.setattr(digests, "NOTE_BYTES", 10_000)
    assert read(notes.append).digests == expected
    assert len(notes) == 2
    with monkeypatch.context() as patch:
        patch.delattr(digests, "_hash_extent")
        assert read().digests == expected
    damage_tensor(tmp_path / "base", HEAD)
    assert read().find_difference(expected)


def test_an_export_finds_the_digests_of_a_linked_base(
    read, scheme, tmp_path, monkeypatch
):
    real = (tmp_path / "base").rename(tmp_path / "download")
    (tmp_path / "base").symlink_to(real)
    monkeypatch.setattr(digests, "MAX_UNCACHED_BYTES", 0)
    monkeypatch.setattr(export_target, "read_origin", lambda _: {"path": str(real)})
    run, warnings = SimpleNamespace(scheme=scheme, directory=tmp_path / "run"), []
    run.directory.mkdir()
    pins.write_pin(run.directory, read().digests)
    with monkeypatch.context() as patch:
        patch.delattr(digests, "_hash_extent")
        export_target.warn_of_changed_base(run, pytest.fail)
    damage_tensor(real, HEAD)
    export_target.warn_of_changed_base(run, warnings.append)
    assert "no longer has the weights" in warnings[0]


def test_a_run_without_a_pin_is_known_by_its_first_values(read, tmp_path):
    origin = {ORIGIN_KEY: {"digest": digest_starts(tmp_path / "base")}}
    (tmp_path / "inputs.json").write_text(json.dumps(origin))
    write_folder(tmp_path / "base", {key: -x for key, x in make_tensors().items()})
    pins.pin_or_warn(read(), tmp_path, tmp_path)
    (tmp_path / "inputs.json").unlink()  # A resumed run replaces it.
    with pytest.raises(SetupError, match="base differs from the weights that the run"):
        pins.pin_or_refuse(read(), tmp_path, tmp_path)
    write_folder(tmp_path / "base")
    pins.pin_or_refuse(read(), tmp_path, tmp_path)
    assert pins.read_pin(tmp_path) == read().digests


@pytest.mark.parametrize("text", ["{", "[]", '{"format": 3, "digests": {}}'])
def test_a_pin_that_cannot_be_read(text, tmp_path):
    (tmp_path / "pretrained.json").write_text(text)
    with pytest.raises(SetupError, match=r"pretrained\.json cannot be read.*restore"):
        pins.read_pin(tmp_path)


def test_a_process_needs_the_weights_of_the_first(read, scheme, tmp_path):
    first = read().digests
    peers = SimpleNamespace(all_gather=lambda x: [x], run_on_first=lambda _: first)
    session = SimpleNamespace(scheme=scheme, root=tmp_path, peers=peers)
    compare_pretrained(session, print)
    damage_tensor(tmp_path / "base", HEAD)
    with pytest.raises(SetupError, match=r"model\.safetensors differs.*all hosts"):
        compare_pretrained(session, print)


def test_processes_compare_all_values_of_a_pytorch_module():
    model = GraphModel("Net", {"w": TensorSpec((67, 3), "parameter")}, {})

    def describe(values):
        return describe_weights(GraphModule(model, nnx.Rngs(0), {"w": values}))

    values = np.arange(201, dtype="f4").reshape(67, 3)
    assert describe(values) == describe(np.asfortranarray(values))
    assert describe(values) != describe(np.where(values == 100, -values, values))


@pytest.mark.slow
def test_a_run_whose_base_has_changed(scheme, tmp_path, monkeypatch, capsys):
    def call(command, exit_code=0):
        assert run_guarded(diamondc, command.split()) == exit_code
        return " ".join(capsys.readouterr().err.split())

    monkeypatch.chdir(tmp_path)
    call("run chat.diamond --out run")
    assert "no longer" not in call("export run --adapter --to adapter")
    damage_tensor(tmp_path / "base", HEAD)
    branch = "branch --branch-from run/checkpoints/step-00000002"
    for out in ("run", branch):
        assert "`head.kernel` in base/" in call(f"run chat.diamond --out {out}")
    assert "no longer has the weights" in call("export run --adapter --to adapter")
    shutil.copytree("base", "copy")
    assert "has a whole model" in call("export run --adapter --to copy", 2)
    launch = "launch chat.diamond --out run --engine actors --hosts 2"
    assert "restore those" in call(launch, 2)
    with pytest.raises(SetupError, match=r"`head\.kernel` .* all hosts"):
        run_member(scheme, tmp_path, tmp_path / "run", None, None, is_stage=False)
