"""`model imported` starts from its folder's weights, and distrusts the folder."""

import hashlib
import json
import os
import shutil
from dataclasses import replace

import jax
import numpy as np
import pytest
from flax.nnx.traversals import flatten_mapping

import diamond
from diamond.dsl.check.imported import check_imported_files
from diamond.dsl.legality.groups import check_group_paths
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Lora, Policy, Train
from diamond.dsl.vocabulary.external_models.imported import KEPT_FOLDER
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.storage.run_layout import INPUTS_FILE, RunDirectory
from diamond.runtime.base.weights.safetensors import write_tensors
from diamond.runtime.core.data.paths import digest_file
from diamond.runtime.extensions.external_models.imported.folder import list_model_files
from diamond.runtime.extensions.external_models.pretrained import slots
from diamond.runtime.extensions.policy.limits import make_limits
from diamond.runtime.failures import DataError, Failure
from diamond.runtime.inference.export_torch import collect_library_files
from diamond.runtime.inference.trained_run import TrainedRun, read_run
from tests.helpers.imported import write_model


def make_scheme(train="", folder="base", data="digits { batch = 8 }", steps=2):
    text = f'model imported {{ folder = "{folder}" }}; data {data}\n'
    return load_text(text + f"train {{ steps = {steps}; {train} }}")[0]


@pytest.fixture
def weights(tmp_path):
    return write_model(tmp_path / "base", classes=10, channels=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "overridden"),
    [
        ("", ()),
        ('pretrained = "other"', ("body", "fc")),
        (
            'pretrained = "other"; groups = [group(paths = ["fc/*"], anew = true)]',
            "body",
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:initialized anew")
def test_pretrained_overrides_the_folders_weights(tmp_path, weights, train, overridden):
    other = write_model(tmp_path / "other", classes=10, channels=1, seed=1)
    program = diamond.compile(make_scheme(train), root=tmp_path)
    params = flatten_mapping(program.params(program.init(jax.random.key(0))), sep=".")
    for name in weights:
        expected = other if name.startswith(overridden) else weights
        np.testing.assert_array_equal(params[name], expected[name])


def test_a_run_notices_other_weights_and_predicts_without_any(tmp_path, weights):
    diamond.run(make_scheme(), tmp_path / "run", root=tmp_path)
    weights["fc.weight"][-1, -1] += 1
    write_tensors(tmp_path / "base/model.safetensors", weights)
    with pytest.raises(Failure, match=r"model.*imported \w+"):
        diamond.run(make_scheme(steps=4), tmp_path / "run", root=tmp_path)
    shutil.rmtree(tmp_path / "base")
    x, w = np.ones((3, 8, 8, 1), np.float32), read_run(tmp_path / "run").tensors
    logits = w["fc.weight"] @ np.tanh(w["body.weight"][:, 0]) + w["fc.bias"]
    found = diamond.predict(tmp_path / "run", x)
    np.testing.assert_allclose(found["probabilities"][0], jax.nn.softmax(logits), 1e-5)


@pytest.mark.parametrize(
    ("train", "classes", "message"),
    [
        ("", 3, "--classes 10"),
        ("", 11, "--classes 10"),
        ("adapt = lora(rank = 2)", 10, r'group\(paths = \["fc/bias", "fc/weight"\]\)'),
        ('groups = [group(paths = ["body/*"], anew = true)]', 10, "`anew` for `body"),
    ],
)
def test_a_start_that_would_mislead_is_refused(tmp_path, train, classes, message):
    write_model(tmp_path / "base", classes=classes, channels=1)
    with pytest.raises(Failure, match=message):
        open_session(make_scheme(train), tmp_path, engine=None)


@pytest.mark.parametrize(
    ("name", "spoil", "message"),
    [
        ("tokenizer.json", lambda x: x.symlink_to(__file__), "outside the scheme's"),
        ("tokenizer.json", os.mkfifo, "not a regular file"),
        ("config.json", lambda x: os.truncate(x, 2**26 + 1), "exceeds the limit"),
        ("graph.json", os.unlink, "diamondc import base --to"),
        ("graph.json", lambda x: x.write_text("[]"), "graph.json cannot be read"),
        ("preprocessing.json", lambda x: x.write_text('{"format": 1}'), "malformed"),
        (
            "model.safetensors",
            lambda x: write_tensors(x, {"a": np.ones(1)}),
            "its graph",
        ),
    ],
)
def test_a_bad_folder_is_refused(tmp_path, weights, name, spoil, message):
    spoil(tmp_path / "base" / name)
    with pytest.raises(DataError, match=message):
        open_session(make_scheme(), tmp_path, engine=None)


def test_check_reports_the_folder(tmp_path, weights):
    assert not list(check_imported_files(make_scheme(), tmp_path))
    [finding] = check_imported_files(make_scheme(folder="org/net"), tmp_path)
    assert "`diamondc import org/net --to net-imported`" in finding.help
    with pytest.raises(diamond.SchemeError, match="D150"):
        make_scheme(folder="../base")


def test_a_policy_pins_the_digest_of_sha256sum(tmp_path, weights):
    paths = sorted((tmp_path / "base").iterdir())
    lines = [f"{hashlib.sha256(x.read_bytes()).hexdigest()}  {x.name}\n" for x in paths]
    policy = Policy(models=(hashlib.sha256("".join(lines).encode()).hexdigest(),))
    make_limits(make_scheme(), tmp_path, [policy])
    (tmp_path / "base/config.json").write_text("{}")
    for scheme in (make_scheme(), load_text("model mlp {}; data digits {}")[0]):
        with pytest.raises(DataError, match="`models` do not allow"):
            make_limits(scheme, tmp_path, [policy])


def test_a_run_replaces_only_the_model_files_that_it_kept(tmp_path):
    run = RunDirectory(tmp_path)
    run.write_inputs({}, {"graph.json": b"1", "config.json": b"1"})
    run.write_inputs({}, {"graph.json": b"2"})
    assert [x.read_bytes() for x in (tmp_path / "imported").iterdir()] == [b"2"]
    write_model(tmp_path / "imported")
    with pytest.raises(Failure, match="move it out of the run"):
        run.write_inputs({}, {})


def test_large_weights_are_hashed_again_only_once_they_change(
    tmp_path, weights, monkeypatch
):
    def record(file):
        hashed.append(str(file))
        return digest_file(file)

    path, hashed = tmp_path / "base/model.safetensors", []
    monkeypatch.setattr(
        "diamond.runtime.extensions.external_models.imported.folder.digest_file", record
    )
    os.truncate(path, 2**26 + 1)
    first = list_model_files(tmp_path, "base")
    assert list_model_files(tmp_path, "base") == first
    assert hashed.count(str(path)) == 1
    other = tmp_path / "other"
    other.touch()
    os.truncate(other, 2**26 + 1)
    shutil.copystat(path, other)
    other.replace(path)
    assert list_model_files(tmp_path, "base") != first


def test_pretrained_loads_each_tensor_once(tmp_path, weights, monkeypatch):
    loaded = []
    monkeypatch.setattr(slots, "release_pages", loaded.append)
    write_model(tmp_path / "other", classes=10, channels=1, seed=1)
    program = diamond.compile(make_scheme('pretrained = "other"'), root=tmp_path)
    program.init(jax.random.key(0))
    assert len(loaded) == len(weights)


@pytest.mark.parametrize(
    ("loss", "has_user_loss", "problem", "labels"),
    [
        ("mean_squared_error", False, "regression", None),
        ("huber", False, "regression", None),
        ("binary_cross_entropy", False, "multi_label_classification", {"0": "yes"}),
        ("cross_entropy", False, "single_label_classification", None),
        ("cross_entropy", True, "the head's own", None),
    ],
)
def test_an_export_says_what_the_loss_has_trained(
    tmp_path, loss, has_user_loss, problem, labels
):
    kept = tmp_path / KEPT_FOLDER
    weights = write_model(kept, classes=2 if loss == "cross_entropy" else 1)
    (kept / "config.json").write_text(json.dumps({"problem_type": "the head's own"}))
    if labels:
        (tmp_path / INPUTS_FILE).write_text('{"classes": ["no", "yes"]}')
    scheme = make_scheme()
    term = load_text(f"train {{ loss = {loss} }}")[0].train.loss
    scheme = replace(scheme, train=replace(scheme.train, loss=term))
    run = TrainedRun(tmp_path, scheme, 1, weights, has_user_loss)
    config = json.loads(collect_library_files(run, weights)["config.json"])
    assert (config["problem_type"], config.get("id2label")) == (problem, labels)


def test_a_name_of_peft_gets_the_pattern_that_it_means():
    paths = ["0/attention/query/weight", "0/attention/key/weight"]
    [finding] = check_group_paths(
        Train(adapt=Lora(targets=("attention.query",))), dict.fromkeys(paths, "matrix")
    )
    assert finding.help.endswith('write "*/attention/query"')
