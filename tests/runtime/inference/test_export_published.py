"""The export of an imported model can take its download's place, without PyTorch."""

import json
import os
import shutil
from dataclasses import replace

import ml_dtypes
import numpy as np
import pytest

from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.dsl.load import load_text
from diamond.runtime.base.weights.safetensors import read_index, read_tensors
from diamond.runtime.extensions.external_models.graphs.graph import TensorSpec
from diamond.runtime.extensions.external_models.graphs.graph_file import format_model
from diamond.runtime.extensions.external_models.imported.download import (
    open_weights,
    write_weights,
)
from diamond.runtime.extensions.external_models.imported.layout import (
    Layout,
    Part,
    Recipe,
)
from diamond.runtime.extensions.external_models.imported.open import read_graph
from diamond.runtime.failures import DataError, InvalidSchemeError, SetupError
from diamond.runtime.inference import export, export_torch
from diamond.runtime.inference.merging import convert_weights
from diamond.runtime.inference.original_base import restore_original_base
from diamond.runtime.inference.trained_run import TrainedRun
from tests.helpers.imported import write_model, write_shards

BF16 = ml_dtypes.bfloat16
FP8 = {"quant_method": "fp8", "weight_block_size": [4, 4]}
CONFIG = {"model_type": "wrapper", "torch_dtype": "bfloat16", "text_config": {"a": 1}}
FIRST, SECOND = "one.safetensors", "two.safetensors"
RNG = np.random.default_rng(0)
A, B = (RNG.standard_normal(shape, np.float32) for shape in [(3, 4), (8, 3)])


@pytest.fixture
def tune(tmp_path, monkeypatch):
    """Makes a download, its import and a run with LoRA on `fc`, without training."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(export_torch.CheckpointReader, "load_arrays", lambda *_: {})

    def tune(quantized=None, kind="language", train="", lora=""):
        base, hub = tmp_path / "base", tmp_path / "hub"
        weights = write_model(base, kind, classes=8)
        own = {k: weights[k] for k in weights if "fc" in k and kind != "language"}
        first = {"text.body.weight": weights["body.weight"].astype(BF16)}
        first |= {"eye.weight": A.astype(BF16), "router": A[0]}
        second = {f"text.{k}": x.astype(BF16) for k, x in weights.items() if "fc" in k}
        files = {FIRST: first, SECOND: second}
        recipes = {
            key[5:]: Recipe((Part((key,), x.shape),), files=(file,))
            for file in files
            for key, x in files[file].items()
            if key[5:] in weights.keys() - own.keys()
        }
        for shard in (x for x in files.values() if quantized in x):
            shard[quantized] = shard[quantized].astype(ml_dtypes.float8_e4m3fn)
            shard[f"{quantized}_scale_inv"] = np.float32([[0.3], [0.7]])
        config = CONFIG | ({"quantization_config": FP8} if quantized else {})
        write_shards(hub, files)
        (hub / "config.json").write_text(json.dumps(config | {"auto_map": {}}))
        (hub / "video_config.json").write_text('{"frames":  2}')
        (hub / "README.md").write_text("Theirs.")
        replaced = [*second] if own else []
        layout = Layout({}, recipes, config, unused=["eye.weight"], replaced=replaced)
        write_weights(hub, base, layout, own, print)
        (base / "config.json").write_text('{"architectures": ["Tiny"]}')
        shutil.copytree(base, "run/imported", ignore=lambda *_: ["download"])
        tensors = {k: np.float32(x[()]) for k, x in open_weights(base).items()}
        tensors |= {"fc.adapter.a": A, "fc.adapter.b": B}
        text = 'model imported { folder = "base" }; data digits { }\n'
        text += f"train {{ adapt = lora(rank = 3, alpha = 6{lora}); {train} }}"
        run = TrainedRun(tmp_path / "run", load_text(text)[0], 1, tensors, False)
        monkeypatch.setattr(export, "read_run", lambda _, **options: run)
        return run

    return tune


def write(run, name="tuned", **options):
    export.export_weights(run.directory, to := run.directory.parent / name, **options)
    return to


def read_all(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def list_changes(tuned):
    """Returns the tensors whose bytes are not those of the download."""
    old, new = (
        {(name, x.tobytes()) for name, x in read_tensors(folder).items()}
        for folder in (tuned.parent / "hub", tuned)
    )
    return {name for name, _ in old ^ new}


def test_an_export_differs_from_the_download_only_by_the_run(tune, tmp_path):
    tuned = write(run := tune())
    old, new = read_all(tmp_path / "hub"), read_all(tuned)
    assert old.keys() == new.keys()
    assert all(old[name] == new[name] for name in ("README.md", "video_config.json"))
    assert read_index(tuned) == read_index(tmp_path / "hub")
    assert list_changes(tuned) == {"text.fc.weight"}
    merged = run.tensors["fc.weight"] + 2 * B @ A
    np.testing.assert_allclose(read_tensors(tuned)["text.fc.weight"], merged, 1e-6)
    types = {"torch_dtype": "float32", "text_config": {"a": 1, "dtype": "float32"}}
    assert json.loads(new["config.json"]) == CONFIG | types


@pytest.mark.parametrize(
    ("dtype", "usual", "router"),
    [("bf16", BF16, "f4"), ("fp16", "f2", "f2"), ("fp32", "f4", "f4")],
)
def test_a_type_applies_unless_the_download_has_it(tune, dtype, usual, router):
    tensors = read_tensors(write(tune(), dtype=dtype))
    assert tensors.pop("router").dtype == router
    assert {x.dtype for x in tensors.values()} == {np.dtype(usual)}


def test_a_frozen_tensor_that_the_run_has_rounded_is_not_copied(tune):
    run, packing = tune(), Packing("nf4", -1, 4, 1)
    packed = np.asarray(packing.pack(run.tensors["body.weight"]))
    narrow = convert_weights({"w": packed}, run.scheme.train, {"w": packing})["w"]
    run.tensors["body.weight"] = narrow
    found = read_tensors(write(run))["text.body.weight"]
    np.testing.assert_array_equal(found, packing.unpack(packed))
    np.testing.assert_array_equal(narrow[2:5, 1:3], found[2:5, 1:3])


def test_an_encoder_that_no_recipe_can_express_is_copied(tune, tmp_path):
    run = tune()
    lists = {"computed": ["model.eye.weight"], "replaced": ["eye.weight"]}
    for path in tmp_path.rglob("layout.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | lists))
    assert list_changes(write(run)) == {"text.fc.weight"}


def test_codes_stay_if_the_run_has_changed_none(tune):
    tuned = write(tune("text.body.weight"), dtype="fp32")
    assert not any("body" in name for name in list_changes(tuned))
    assert json.loads(read_all(tuned)["config.json"])["quantization_config"] == FP8


def test_an_adapted_quantized_matrix_is_decoded(tune):
    tuned = write(run := tune("text.fc.weight"))
    merged = run.tensors["fc.weight"] + 2 * B @ A
    np.testing.assert_allclose(read_tensors(tuned)["text.fc.weight"], merged, 1e-6)
    assert "scale_inv" not in str(read_index(tuned))
    assert b"quantization" not in read_all(tuned)["config.json"]


def test_a_quantized_download_has_no_original_weights(tune):
    run = tune("text.fc.weight")._replace(narrow={"fc.weight": None})
    with pytest.raises(SetupError, match=r"quantized already.*`--adapter`"):
        restore_original_base(run, print)


@pytest.mark.parametrize(
    ("quantized", "train"), [("text.fc.weight", ""), (None, 'pretrained = "own"')]
)
def test_a_merge_into_rounded_weights_has_to_be_asked_for(tune, quantized, train):
    run = tune(quantized, train=train, lora=", base = fp8")
    with pytest.raises(SetupError, match=r"`--adapter`.*`--merge-into rounded`"):
        write(run)
    assert not (run.directory.parent / "tuned").exists()
    merged = read_tensors(write(run, merge_into="rounded"))["text.fc.weight"]
    np.testing.assert_allclose(merged, run.tensors["fc.weight"] + 2 * B @ A, 1e-6)


def test_gguf_is_left_to_the_converter(tune):
    command = "convert_lora_to_gguf.py adapter --base base/download --outfile '.*a b"
    with pytest.raises(SetupError, match=command):
        write(tune(), "a b.gguf", adapter=True)


def test_a_new_head_takes_the_place_of_the_old(tune):
    tuned = write(tune(kind="text"))
    assert {k for k in read_tensors(tuned) if "fc" in k} == {"fc.weight", "fc.bias"}
    config = json.loads(read_all(tuned)["config.json"])
    assert (config["architectures"], config["model_type"]) == (["Tiny"], "wrapper")


@pytest.mark.parametrize("name", [FIRST, "video_config.json"])
def test_a_changed_or_missing_file_is_refused_by_name(tune, tmp_path, name):
    run, path = tune(), tmp_path / "base/download" / name
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    with pytest.raises(DataError, match=f"download/{name} has changed"):
        write(run)
    path.unlink()
    with pytest.raises(DataError, match=f"base/download lacks `{name}`.*MODEL {name} "):
        write(run)
    assert not (tmp_path / "tuned").exists()
    assert "fc.weight" in read_tensors(write(run, "a.safetensors"))


def test_exports_with_and_without_the_folder_replace_each_other(tune, tmp_path):
    tuned = write(run := tune())
    mine = {"README.md": b"Mine.", "copy.safetensors": (tuned / FIRST).read_bytes()}
    for name, contents in mine.items():
        (tuned / name).write_bytes(contents)
    whole = read_all(tuned)
    (tmp_path / "base").rename("moved")
    with pytest.warns(UserWarning, match=f"lacks .*`eye.weight`.*{tmp_path}/base"):
        write(run)
    plain = {"config.json", "tokenizer.json", "model.safetensors"}
    assert read_all(tuned).keys() == plain | mine.keys()
    (tmp_path / "moved").rename("base")
    assert read_all(write(run)).keys() == whole.keys()
    assert read_all(write(run)).items() >= mine.items()


def test_a_failed_export_replaces_no_shard(tune):
    before = read_all(tuned := write(run := tune()))
    run.tensors["fc.bias"] += 1e6
    run.tensors["fc.bias"] = export.published.defer_mapped(run.tensors["fc.bias"])
    with pytest.raises(InvalidSchemeError, match="too large"):
        write(run, dtype="fp16")
    assert read_all(tuned) == before


def test_an_export_never_changes_the_download(tune, tmp_path):
    tuned, before = write(run := tune()), read_all(tmp_path / "hub")
    (tuned / "config.json").unlink()
    os.link("hub/config.json", tuned / "config.json")
    write(run)
    for name in ("hub", "base", "base/download"):
        for adapter in (False, True):
            with pytest.raises(SetupError, match="choose another name"):
                write(run, name, adapter=adapter)
    assert read_all(tmp_path / "hub") == read_all(tmp_path / "base/download") == before
    # The download may be an export itself.
    shutil.rmtree("base/download")
    tuned.rename("base/download")
    with pytest.raises(SetupError, match="belongs to an imported model"):
        write(run, "base/download")


def test_adapters_need_no_frozen_tensors(tune):
    run, notes = tune(train='groups = [group(paths = ["body/*"])]'), []
    shutil.rmtree("base")
    del run.tensors["fc.weight"], run.tensors["fc.bias"]
    tuned = write(run, adapter=True, note=notes.append)
    expected = {"fc.lora_A": A, "fc.lora_B": B, "body": run.tensors["body.weight"]}
    np.testing.assert_equal(
        read_tensors(tuned / "adapter_model.safetensors"),
        {f"base_model.model.{name}.weight": x for name, x in expected.items()},
    )
    config = json.loads(read_all(tuned)["adapter_config.json"])
    assert (config["target_modules"], config["modules_to_save"]) == (["fc"], ["body"])
    assert "transformers.Tiny.from_pretrained('MODEL'" in notes[0]


@pytest.mark.parametrize(
    ("lora", "quantized", "rounds"),
    [
        ("", None, False),
        (", base = nf4", None, True),
        (", base = nf4", "text.fc.weight", False),
    ],
)
def test_the_printed_lines_load_the_base_of_a_fetched_run(
    tune, lora, quantized, rounds
):
    run, notes = tune(quantized, lora=lora), []
    write(run, adapter=True, note=notes.append)
    assert f"from_pretrained('{run.directory.parent}/base/download'" in notes[0]
    assert ("bnb_4bit_quant_type='nf4'" in notes[0]) == rounds


def test_what_peft_cannot_hold_is_refused(tune):
    run = tune(train='groups = [group(paths = ["scale"])]')
    model = read_graph(kept := run.directory / "imported")
    specs = {**model.tensors, "scale": TensorSpec((4,), "parameter")}
    (kept / "graph.json").write_bytes(format_model(replace(model, tensors=specs)))
    run.tensors["scale"] = A[0]
    with pytest.raises(InvalidSchemeError, match=r"cannot hold .* merged model"):
        write(run, adapter=True)


def test_a_template_that_the_download_lacks_is_exported(tune):
    run = tune()
    (run.directory / "imported/chat_template.jinja").write_text("{{ messages }}")
    assert read_all(write(run))["chat_template.jinja"] == b"{{ messages }}"
