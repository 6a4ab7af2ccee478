"""The coordinator saves what was trained, and readers add the pretrained rest."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

import diamond
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.core.checkpoints import leaves
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.training.saving.restore import ProgramPlace
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
)
from diamond.runtime.failures import DataError, SetupError
from diamond.runtime.federation.base_model.digests import offer_base
from diamond.runtime.federation.copies.model_writer import ModelWriter
from diamond.runtime.federation.copies.store import CopyStore
from diamond.runtime.federation.stages.readers import open_own_data
from diamond.runtime.federation.stages.spec import plan_stages
from diamond.runtime.federation.state.site_store import HISTORY
from diamond.runtime.inference.trained_run import read_run
from tests.helpers.model_folders import damage_tensor, split_weights, write_chat_project

STAGES = "mesh { site = 2 }\nparallelism { pipeline(microbatches = 2) over site }"
PADDED = 'groups = [group(paths = ["embed", "head/kernel"], frozen = true)]'


def write_scheme(root, model="", train="", lora=""):
    root.mkdir()
    write_chat_project(root, STAGES)
    split_weights(root / "base")
    path = root / "chat.diamond"
    text = path.read_text().replace("context = 8", f"context = 8; {model}")
    text = text.replace("rank = 1", f"rank = 1{lora}")
    path.write_text(text.replace("steps = 2", f"steps = 2; {train}"))
    return diamond.load(path)


def open_study(root, scheme):
    run = RunDirectory(root / "run")
    run.checkpoints.mkdir(parents=True)
    offer_base(scheme, root, run.path, None, print)
    hosted = find_hosted_pipeline(scheme)
    own = open_own_data(hosted, 0, ReadOptions(root), None)
    study = plan_stages(hosted, root, run, own.assume_alike(hosted), print)
    run.write_inputs(study.session.inputs)
    return study


def open_writer(root, scheme):
    """Returns a function that saves the initial model, and that model's weights."""
    study = open_study(root, scheme)
    places = (ProgramPlace(study.get_program(i).island.program) for i in (0, 1))
    arrays = {k: x for p in places for k, x in leaves.to_arrays(p.init()).items()}
    layouts = study.list_model(0).trained | study.list_model(1).trained
    writer = ModelWriter(study, study.job.store.run.checkpoints)

    def save(step):
        trained = ((name, arrays[name]) for name in layouts)
        writer.save(step, layouts, trained, study.job.store.meta)

    params = (name for name in arrays if name.startswith("params/"))
    return save, {
        x.removeprefix("params/").replace("/", "."): arrays[x] for x in params
    }


def assert_has_weights(run_dir, expected):
    tensors = read_run(run_dir).tensors
    assert tensors.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_array_equal(tensors[name], np.asarray(array), strict=True)


@pytest.mark.parametrize(
    "settings",
    [
        (),
        ("", "precision = bf16", ", base = nf4"),
        pytest.param(
            (
                "vocabulary = 13",
                f"{PADDED}; precision = bf16; average = ema(decay = 0.9)",
            ),
            marks=pytest.mark.slow,
        ),
    ],
    ids=["plain", "packed", "padded"],
)
def test_the_model_takes_its_base_from_the_pretrained_files(settings, tmp_path):
    save, weights = open_writer(
        tmp_path / "old", write_scheme(tmp_path / "old", *settings)
    )
    save(1)
    root = (tmp_path / "old").rename(tmp_path / "new")
    copy = root / "run/checkpoints/step-00000001"
    assert_has_weights(copy, weights)
    diamond.export(copy, tmp_path / "whole")
    assert read_tensors(tmp_path / "whole").keys() == read_tensors(root / "base").keys()
    diamond.export(copy, tmp_path / "a", adapter=True)

    damage_tensor(root / "base", "lm_head.weight", "1.safetensors")
    with pytest.raises(SetupError, match=r"`head.kernel` in .*1.safetensors differs"):
        read_run(copy)
    (root / "base/0.safetensors").unlink()
    with pytest.raises(DataError, match=r"new/base lacks `0.safetensors`:"):
        diamond.export(copy, tmp_path / "merged")
    shutil.rmtree(root / "base")
    with pytest.raises(DataError, match=r"only what was trained: put .*/base"):
        read_run(copy)

    diamond.export(copy, tmp_path / "b", adapter=True)
    first, second = map(read_tensors, tmp_path.glob("*/adapter_model.safetensors"))
    np.testing.assert_equal(first, second)
    # The configs differ only in the base's path, which would now lead nowhere.
    before, after = (
        json.loads((tmp_path / name / "adapter_config.json").read_text())
        for name in "ab"
    )
    assert after == before | {"base_model_name_or_path": None}


@pytest.mark.slow
def test_frozen_weights_in_another_form_are_stored_once(tmp_path):
    root = tmp_path / "project"
    scheme = write_scheme(root)
    base = root / "base"
    tensors = from_hugging_face(scheme.model, base, read_tensors(base))
    write_tensors(root / "w.safetensors", {name: x[()] for name, x in tensors.items()})
    train = replace(scheme.train, pretrained="w.safetensors")
    data = replace(
        scheme.data,
        tokenizer="base/tokenizer.json",
        template="base/chat_template.jinja",
    )
    save, weights = open_writer(root, replace(scheme, train=train, data=data))
    save(1)
    (root / "w.safetensors").unlink()
    save(2)
    assert len([*root.glob("run/checkpoints/frozen-*")]) == 1
    assert_has_weights(root / "run", weights)


def test_a_start_keeps_its_own_copy_and_deletes_the_later_one(tmp_path):
    study = open_study(tmp_path / "a", write_scheme(tmp_path / "a"))
    checkpoints = study.job.store.checkpoints
    for step in (1, 2):
        checkpoints.save(step, {"x": np.zeros(1)}, {HISTORY: "a"})
    CopyStore(study).discard_after(1)
    assert checkpoints.all_steps() == (1,)
