"""A tuning survives another rounding if it is merged into the original weights."""

import json
import shutil
from dataclasses import replace

import jax
import ml_dtypes
import numpy as np
import pytest

import diamond
from diamond.compiler.kernels.quantized_matmul.packing import FORMATS, Packing
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.cli.next_steps import describe_next_steps
from diamond.runtime.extensions.external_models.pretrained.rounding import (
    TuningDetector,
)
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.inference import export_target
from diamond.runtime.inference.export import export_weights
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.model_folders import damage_tensor, write_chat_project

UP = "model.layers.1.mlp.up_proj"


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    root = tmp_path_factory.mktemp("nf4")
    overrides = ["train.adapt=lora(rank = 3, alpha = 6, base = nf4)"]
    scheme, _ = load_text(write_chat_project(root), overrides=overrides)
    diamond.run(scheme, root / "run", root=root)
    return root, scheme


def test_the_update_is_added_to_the_pretrained_files(project, tmp_path):
    root, _ = project
    # The base is neither in the current folder nor in one above the run.
    run = shutil.copytree(root / "run", tmp_path / "run")
    diamond.export(run, tmp_path / "merged")
    diamond.export(run, tmp_path / "peft", adapter=True)
    factors = read_tensors(tmp_path / "peft/adapter_model.safetensors")
    a, b = (factors[f"base_model.model.{UP}.lora_{x}.weight"] for x in "AB")
    original = read_tensors(root / "base")[f"{UP}.weight"]
    update = read_tensors(tmp_path / "merged")[f"{UP}.weight"] - original
    assert np.abs(update).max() > 1e-5
    np.testing.assert_allclose(update, 2 * b @ a, atol=1e-7)


@pytest.mark.parametrize("target", ["rounded", "original"])
def test_the_export_and_the_next_run_say_what_rounding_does(project, target):
    root, scheme = project
    notes = []
    options = {"note": notes.append, "warn": notes.append}
    export_weights(root / "run", root / target, merge_into=target, **options)
    assert not notes
    second = replace(scheme, train=replace(scheme.train, pretrained=target))
    task = open_session(second, root, note=notes.append).task
    assert "seems to have" not in str(notes)  # Planning reads no weights.
    shapes = jax.eval_shape(task.init, jax.random.key(0))
    blank = jax.tree.map(lambda x: jax.device_put(np.zeros(x.shape, x.dtype)), shapes)
    task.load_weights(task.load_weights(blank))
    advice = [note for note in notes if "without `--merge-into rounded`" in note]
    assert len(advice) == (1 if target == "rounded" else 0)


def test_only_the_weights_that_the_run_began_with_are_used(project, tmp_path):
    root = shutil.copytree(project[0], tmp_path / "moved")
    inputs = json.loads((root / "run/inputs.json").read_text())
    inputs["pretrained_origin"]["path"] = str(root / "base")
    (root / "run/inputs.json").write_text(json.dumps(inputs))
    damage_tensor(root / "base", f"{UP}.weight")
    with pytest.raises(SetupError, match="differs from the weights"):
        diamond.export(root / "run", tmp_path / "a", merge_into="original")
    (root / "base/model.safetensors").unlink()
    with pytest.raises(DataError, match=r"original weights.*lacks `model"):
        diamond.export(root / "run", tmp_path / "a", merge_into="original")
    with pytest.raises(DataError, match="`--merge-into rounded`"):
        diamond.export(root / "run", tmp_path / "a")
    assert not (tmp_path / "a").exists()
    diamond.export(root / "run", tmp_path / "a", merge_into="rounded")
    with pytest.raises(SetupError, match="merges nothing"):
        diamond.export(root / "run", root / "a", adapter=True, merge_into="original")


@pytest.mark.parametrize("base", ["int8", "fp8"])
def test_a_file_of_weights_is_an_original_too(base, tmp_path):
    def train(name, settings):
        text = "model mlp { width = 8; layers = 1 }\ndata digits { batch = 4 }\n"
        scheme, _ = load_text(f"{text}train {{ steps = 1; {settings} }}")
        diamond.run(scheme, tmp_path / name, root=tmp_path, progress=False)
        diamond.export(tmp_path / name, tmp_path / f"{name}.safetensors")
        return read_tensors(tmp_path / f"{name}.safetensors")

    original = train("first", "")
    adapt = f'pretrained = "first.safetensors"; adapt = lora(rank = 2, base = {base})'
    merged = train("second", f"{adapt}; optimizer = sgd(lr = 1e-30)")
    assert read_run(tmp_path / "second").narrow
    for name, tensor in original.items():
        np.testing.assert_allclose(merged[name], tensor, atol=1e-20)
    damage_tensor(tmp_path, "hidden.0.kernel", "first.safetensors")
    with pytest.raises(SetupError, match=r"differs from .*`--merge-into rounded`"):
        diamond.export(tmp_path / "second", tmp_path / "again.safetensors")


def test_an_export_spares_the_adapters_that_its_run_started_from(project):
    root, scheme = project
    diamond.export(root / "run", root / "adapter", adapter=True)
    second, _ = load_text(str(scheme), overrides=['train.adapt.start="adapter"'])
    run = read_run(root / "run")._replace(scheme=second)
    with pytest.raises(SetupError, match=r"has the adapters that .* started from"):
        export_target.check_spares_base(run, root / "adapter")
    assert "--to new-adapter" in str(describe_next_steps(second, root / "run"))


@pytest.mark.parametrize("name", FORMATS)
def test_the_warning_comes_if_an_update_is_lost(name):
    packing = Packing(name, dim=-2, block=32)

    def round_values(kernel):
        return packing.unpack(packing.pack(kernel))

    def warns(kernel):
        detector = TuningDetector()
        return any(detector.add(part, packing) for part in np.hsplit(kernel, 9))

    def measure_surviving(base, update):
        change = round_values(base + update) - round_values(base)
        return np.vdot(change, update) / np.vdot(update, update)

    original, noise = np.random.default_rng(0).normal(size=(2, 576, 81)).astype("f")
    rounded = round_values(original)
    error = np.std(rounded - original)
    small = noise * error / 10
    medium = noise * error * 1.1
    large = noise * error * 3
    assert measure_surviving(rounded, small) < 0.5 and warns(rounded + small)
    assert 0.7 < measure_surviving(rounded, medium) < 0.9 and warns(rounded + medium)
    assert measure_surviving(original, small) > 0.9 and not warns(original + small)
    assert measure_surviving(rounded, large) > 0.9 and not warns(rounded + large)
    assert not warns(rounded) and not warns(rounded.astype(ml_dtypes.bfloat16))
