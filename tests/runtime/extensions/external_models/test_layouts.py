"""An imported folder reads its download through a layout, and trusts neither."""

import errno
import json
import os
import shutil

import jax
import ml_dtypes
import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.dsl.check.pretrained_files import check_pretrained_files
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.weights.lazy import AbsentTensor, Deferred
from diamond.runtime.base.weights.quantize import pack_lazily
from diamond.runtime.base.weights.safetensors import write_tensors
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.imported import download
from diamond.runtime.extensions.external_models.imported.download import (
    list_foreign,
    list_last_copies,
    open_weights,
    write_weights,
)
from diamond.runtime.extensions.external_models.imported.layout import (
    Layout,
    Part,
    Recipe,
    read_layout,
)
from diamond.runtime.extensions.external_models.imported.open import open_imported
from diamond.runtime.extensions.external_models.pretrained.start import (
    warn_of_missing_weights,
)
from diamond.runtime.extensions.policy.limits import make_limits
from diamond.runtime.failures import DataError, Failure
from tests.helpers.downloads import FP8, NF4, draw_fp8, draw_nf4
from tests.helpers.imported import move_to_download, write_model, write_shards

GATES = Part(("g0", "g1", "g2"), (5, 48), True)
UPS = Part(("u0", "u1", "u2"), (2, 48), True)
A, B = "a.safetensors", "b.safetensors"
RECIPES = {
    "experts": Recipe((GATES, UPS), 1, (A, B)),
    "q": Recipe((Part(("qk",), (7, 16), cut=(0, 0, 4)),), 0, (B,)),
    "k": Recipe((Part(("qk",), (7, 16), cut=(0, 4, 7)),), 0, (B,)),
    "turned": Recipe((Part(("t",), (3, 16, 32), swap=(1, 2)),), 0, (B,)),
    "wide": Recipe((Part(("l",), (3, 8)), Part(("r",), (3, 24))), 1, (B,)),
}
SHAPES = {k: x.shape for y in RECIPES.values() for x in y.parts for k in x.names}


def draw_bf16(rng, shape):
    values = rng.normal(size=shape).astype(ml_dtypes.bfloat16)
    return {"": values}, values


def write_import(root, draw=draw_bf16, settings=None):
    """Imports `root / "hub"` to `root / "base"`, and returns the values of both."""
    rng = np.random.default_rng(0)
    files, x = {A: {}, B: {}}, {}
    for name, shape in SHAPES.items():
        parts, x[name] = draw(rng, shape)
        for end, part in parts.items():
            files[A if name + end in GATES.names else B][name + end] = part
    write_shards(root / "hub", files)
    (root / "base").mkdir()
    layout = Layout({}, RECIPES, {"quantization_config": settings}, {"twin": "t"})
    write_weights(root / "hub", root / "base", layout, {}, print)
    return x, {
        "experts": np.stack([np.vstack([x[f"g{i}"], x[f"u{i}"]]) for i in range(3)]),
        "q": x["qk"][:4],
        "k": x["qk"][4:],
        "turned": x["t"].swapaxes(1, 2),
        "wide": np.hstack([x["l"], x["r"]]),
    }


def assert_same(found, expected):
    assert found.keys() == expected.keys()
    for name, x in expected.items():
        assert (found[name].shape, found[name].nbytes) == (x.shape, x.nbytes)
        np.testing.assert_array_equal(np.asarray(found[name]), x, strict=True)
        for index in np.s_[1:,], np.s_[-1:, 1:6], np.s_[::3, 1::2]:
            np.testing.assert_array_equal(found[name][index], x[index], strict=True)


def flip_last_byte(path):
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_a_layout_is_followed_forwards_and_backwards(tmp_path):
    published, expected = write_import(tmp_path)
    assert_same(open_weights(tmp_path / "base"), expected)
    found = read_layout(tmp_path / "base").split(expected | {"new": np.ones(1)})
    assert_same(found, published | {"twin": published["t"]})


def test_one_expert_is_read_without_the_others():
    layout = Layout(tensors=RECIPES)
    stored = {
        name: AbsentTensor(name, SHAPES[name]) for name in RECIPES["experts"].names
    }
    experts = layout.assemble(stored | {"u1": np.ones((2, 48))})["experts"]
    assert experts[1:2, 5:].shape == (1, 2, 48)
    whole = Deferred(experts.shape, np.dtype(float), experts.__getitem__)
    assert layout.split({"experts": whole})["u1"][()].all()


@pytest.mark.parametrize(
    ("draw", "settings", "name"), [(draw_nf4, NF4, "nf4"), (draw_fp8, FP8, "fp8")]
)
def test_codes_are_kept_wherever_their_rows_stay_whole(tmp_path, draw, settings, name):
    _, expected = write_import(tmp_path, draw, settings)
    weights = open_weights(tmp_path / "base")
    assert_same(weights, expected)
    for key, dim in {"experts": -1, "k": -1, "turned": -2}.items():
        packing = Packing(name, dim, 8 if name == "fp8" else 16)
        packed = pack_lazily(weights[key], packing)[()]
        is_kept = name == "nf4" or key != "turned"  # Its blocks are too narrow in fp8.
        assert np.array_equal(packing.unpack(packed), expected[key]) == is_kept
    packing = Packing(name, -1, 16)
    for key in ("turned", "wide"):
        packed = pack_lazily(weights[key], packing)[()]
        np.testing.assert_array_equal(packed, packing.pack(expected[key]))


def test_a_changed_file_is_refused_by_whoever_reads_it(tmp_path):
    _, expected = write_import(tmp_path, draw_nf4, NF4)
    flip_last_byte(tmp_path / "hub" / A)  # The import has a hard link to it.
    weights = open_weights(tmp_path / "base")
    np.testing.assert_array_equal(weights["q"][()], expected["q"])
    experts = weights["experts"]
    for tensor in (experts, pack_lazily(experts, Packing("nf4", -1, 16))):
        with pytest.raises(DataError, match=f"download/{A} has changed"):
            tensor[()]
    flip_last_byte(tmp_path / "hub" / A)
    flip_last_byte(tmp_path / "hub" / B)
    with pytest.raises(DataError, match=f"download/{B} has changed"):
        open_weights(tmp_path / "base")  # That byte is among a matrix's settings.
    os.truncate(tmp_path / "hub" / A, 9)
    with pytest.raises(DataError, match=f"download/{A} has changed"):
        open_weights(tmp_path / "base")


def test_one_file_alone_is_read_and_hashed_once(tmp_path, monkeypatch):
    def hash_file(path, gauge, real=download.digest_file):
        hashed.append(path.name)
        return real(path, gauge)

    _, expected = write_import(tmp_path, draw_fp8, FP8)
    for name in (A, "model.safetensors.index.json"):
        (tmp_path / "base/download" / name).unlink()
    hashed = []
    monkeypatch.setattr(download, "digest_file", hash_file)
    monkeypatch.setattr(download, "MAX_UNCACHED_BYTES", 0)
    for _ in range(2):
        weights = open_weights(tmp_path / "base", tmp_path)
        assert weights["experts"] == AbsentTensor("experts", (3, 7, 48))
        np.testing.assert_array_equal(weights["k"][()], expected["k"])
    assert hashed == [B]
    flip_last_byte(tmp_path / "hub" / B)
    with pytest.raises(DataError, match="has changed"):
        np.asarray(open_weights(tmp_path / "base", tmp_path)["k"])


@pytest.mark.parametrize("can_link", [True, False])
def test_only_data_is_taken_from_a_snapshot(tmp_path, monkeypatch, can_link):
    def refuse(*_):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    kept = ["LICENSE", "additional_chat_templates/a.jinja", "config.json"]
    others = ["a.py", "a.bin", "a.bin.index.json", "consolidated.safetensors", ".token"]
    for folder in ("blobs", "snapshots/abc"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "blobs/1").write_text("{}")
    (tmp_path / "hub").symlink_to("snapshots/abc")
    for name in (*kept, *others, "original/config.json"):
        path = tmp_path / "hub" / name
        path.parent.mkdir(exist_ok=True)
        path.symlink_to(os.path.relpath(tmp_path / "blobs/1", path.parent.resolve()))
    if not can_link:
        monkeypatch.setattr(os, "link", refuse)
    write_import(tmp_path)
    files = read_layout(tmp_path / "base").files
    assert files.keys() == {*kept, A, B, "model.safetensors.index.json"}
    for name in files:
        path = tmp_path / "base/download" / name
        assert not path.is_symlink()
        assert path.samefile(tmp_path / "hub" / name) == can_link
    assert list_foreign(tmp_path / "base") == list_foreign(tmp_path / "none") == []
    foreign = ["download/additional_chat_templates/b", "download/notes", "notes"]
    for name in foreign:
        (tmp_path / "base" / name).touch()
    assert list_foreign(tmp_path / "base") == foreign
    assert "config.json" in list_foreign(tmp_path / "hub")


def test_a_users_own_files_stay_out_of_the_download(tmp_path, capsys):
    kept = ["special_tokens_map.json", "merges.txt", "USAGE_POLICY", "spiece.model"]
    own = ["train.json", "patients.txt", "token", "notes.md"]
    (tmp_path / "hub").mkdir()
    for name in kept + own:
        (tmp_path / "hub" / name).touch()
    write_import(tmp_path)
    assert read_layout(tmp_path / "base").files.keys() & {*kept, *own} == {*kept}
    said = capsys.readouterr().out
    assert all(f"`{name}`" in said for name in own)


def test_a_malformed_layout_is_refused(tmp_path):
    write_import(tmp_path)
    path = tmp_path / "base/layout.json"
    sound = json.loads(path.read_text())
    entry = sound["files"][A]
    files = [{x: entry} for x in ("../a", "/a", ".a", "a\x1b", "a/b")]
    files += [{A: [-1, entry[1]]}, {A: [1, "f"]}]
    fields = [{"names": ()}, {"is_stacked": False}, {"shape": (-1,)}, {"swap": (0, 5)}]
    fields += [{"cut": (2**40, 0, 1)}, {"shape": (2**70,)}, {"names": (1,)}]
    recipes = [Recipe((GATES._replace(**x),)) for x in fields]
    recipes += [Recipe(()), Recipe((GATES,), 0, ("c",))]
    recipes += [Recipe((GATES, UPS), dim) for dim in (0, -2, 3)]
    changes = [{key: value} for key in sound for value in (None, "a", [1])]
    changes += [{"files": sound["files"] | x} for x in files]
    for change in changes + [{"tensors": {"a": x}} for x in recipes]:
        path.write_text(json.dumps(sound | change))
        with pytest.raises(DataError, match=r"layout\.json is malformed"):
            read_layout(path.parent)


def make_scheme(train=""):
    text = 'model imported { folder = "base" }; data digits { batch = 8 }\n'
    return load_text(text + f"train {{ steps = 2; {train} }}")[0]


@pytest.fixture
def weights(tmp_path):
    weights = write_model(tmp_path / "base", classes=10, channels=1)
    homes = {"body.weight": A, "fc.weight": B}
    move_to_download(tmp_path / "base", homes.get, str.upper)
    return weights


def load_params(root, train=""):
    program = diamond.compile(make_scheme(train), root=root)
    return flatten_mapping(program.params(program.init(jax.random.key(0))), sep=".")


def test_a_model_starts_from_its_download_or_from_an_export(tmp_path, weights):
    np.testing.assert_equal(jax.device_get(load_params(tmp_path)), weights)
    shutil.rmtree(tmp_path / "base/download")
    other = {name: x + 1 for name, x in weights.items()}
    published = {k.upper() if "weight" in k else k: x for k, x in other.items()}
    for tensors in (other, published):
        write_tensors(tmp_path / A, tensors)
        found = load_params(tmp_path, f'pretrained = "{A}"')
        np.testing.assert_equal(jax.device_get(found), other)


def test_other_weights_lose_only_what_the_import_left_unused():
    layout = Layout({}, RECIPES, copies={"twin": "qk"}, unused=["encoder", "head"])
    stored = dict.fromkeys(["qk", "twin", "encoder", "head", "odd"], np.ones((7, 16)))
    assert layout.rename(stored, ["head"]).keys() == {"q", "k", "head", "odd"}


def test_a_model_that_lacks_a_file_is_planned_but_not_trained(tmp_path, weights):
    scheme = make_scheme()
    digest = open_imported(scheme, tmp_path).describe()
    assert not warn_of_missing_weights(scheme, tmp_path, print)
    (tmp_path / "base/download" / B).unlink()
    assert open_imported(scheme, tmp_path).describe() == digest
    [finding] = check_pretrained_files(scheme, tmp_path)
    assert finding.message == f"`base/download` lacks `{B}`"
    assert warn_of_missing_weights(scheme, tmp_path, print)
    open_session(scheme, tmp_path, engine=None, reading=ReadOptions(lacks_weights=True))
    with pytest.raises(DataError, match=f"lacks `{B}`"):
        open_session(scheme, tmp_path, engine=None)
    (tmp_path / "base/layout.json").unlink()
    with pytest.raises(DataError, match=r"layout\.json"):
        open_imported(scheme, tmp_path)


def test_a_policy_must_list_the_download(tmp_path, weights):
    policy = Policy(files=("base/*.json", "base/model.safetensors"))
    with pytest.raises(DataError, match=r"download/.\.safetensors"):
        make_limits(make_scheme(), tmp_path, [policy]).check_files([])


@pytest.mark.slow
def test_a_run_refuses_a_changed_file_and_keeps_only_the_layout(tmp_path, weights):
    flip_last_byte(tmp_path / "base/download" / B)
    with pytest.raises(Failure, match=f"{B} has changed"):
        diamond.run(make_scheme(), tmp_path / "run", root=tmp_path)
    flip_last_byte(tmp_path / "base/download" / B)
    diamond.run(make_scheme(), tmp_path / "run", root=tmp_path)
    assert read_layout(tmp_path / "run/imported") == read_layout(tmp_path / "base")
    assert not [*(tmp_path / "run/imported").rglob("*.safetensors")]


def test_a_license_that_links_to_the_user_s_keys_goes_to_no_site(tmp_path):
    (tmp_path / "hub").mkdir()
    for name, target in {"LICENSE": "keys", "NOTICE": "NOTICE"}.items():
        (tmp_path / target).write_text("text")
        (tmp_path / "hub" / name).symlink_to(tmp_path / target)
    write_import(tmp_path)
    assert {*read_layout(tmp_path / "base").files} & {"LICENSE", "NOTICE"} == {"NOTICE"}


def test_weights_whose_download_is_gone_are_known_as_last_copies(tmp_path):
    write_import(tmp_path)
    (tmp_path / "hub" / B).unlink()
    assert list_last_copies(tmp_path / "base", tmp_path / "other") == [B]
    assert list_last_copies(tmp_path / "base", tmp_path / "base") == []
