"""A stage needs only its own files of the base, and the coordinator needs none."""

import json
import shutil
from functools import partial
from types import SimpleNamespace

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.extensions.external_models.pretrained.digests import (
    SHA256,
    BaseWeights,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
)
from diamond.runtime.extensions.external_models.pretrained.pins import (
    read_pin,
    write_pin,
)
from diamond.runtime.extensions.external_models.pretrained.shards import Shards
from diamond.runtime.extensions.external_models.pretrained.start import add_tokens
from diamond.runtime.failures import DataError, Failure
from diamond.runtime.federation.base_model.digests import (
    BaseCopy,
    is_same_base,
    offer_base,
)
from diamond.runtime.federation.coordinator.stages.base_pins import pin_stage
from diamond.runtime.federation.messages.site_connection import SiteConnection
from tests.helpers.model_folders import (
    damage_tensor,
    split_weights,
    write_chat_project,
    write_folder,
)
from tests.helpers.studies import PATIENCE, Consortium

STAGES = "mesh { site = 2 }\nparallelism { pipeline(microbatches = 2) over site }"


def write_project(root, kept):
    root.mkdir(exist_ok=True)
    text = write_chat_project(root, STAGES)
    split_weights(root / "base", kept)
    return load_text(text)[0]


def test_a_stage_is_told_the_files_that_it_lacks(tmp_path):
    scheme = write_project(tmp_path, "0")
    (tmp_path / "base/1.safetensors").write_text("version https://git-lfs.github.com")
    unread = Shards(scheme, tmp_path).list_absent()
    assert {name[:8] for name in unread} == {"blocks.1", "norm.sca", "head.ker"}
    copy = BaseCopy(scheme, tmp_path, RunDirectory(tmp_path), None, print)
    assert {name[:8] for name in copy.check_weights(unread)} == {"embed", "blocks.0"}
    with pytest.raises(DataError, match=r"base lacks `1\.safetensors`: copy"):
        copy.check_weights(unread - {"norm.scale"})


@pytest.mark.parametrize("family", ["gpt2", "qwen3"])
def test_a_parameter_without_its_file_has_a_shape_but_no_values(family, tmp_path):
    folder = write_folder(tmp_path / "base", model_type=family)
    split_weights(folder, "")
    model = diamond.read_transformer(folder)
    scheme = diamond.Scheme("a", model, train=diamond.Train(pretrained="base"))
    absent = Shards(scheme, tmp_path).list_absent()
    tensors = from_hugging_face(model, folder, {}, absent=absent)
    embedding = add_tokens(tensors, 3, scheme.train)["embed"]
    assert embedding.shape == (13, 16)
    with pytest.raises(DataError, match="`embed` was missing"):
        embedding[()]


def test_fused_experts_and_a_tied_head_are_found_in_the_index(tmp_path):
    sizes = {
        "num_local_experts": 3,
        "num_experts_per_tok": 2,
        "tie_word_embeddings": True,
    }
    folder = write_folder(tmp_path / "base", model_type="mixtral", **sizes)
    split_weights(folder, "")
    path = folder / "model.safetensors.index.json"
    index = json.loads(path.read_text())["weight_map"] | {"lm_head.weight": "head"}
    for name in ("gate.weight", "experts.gate_up_proj", "experts.down_proj"):
        index |= {f"layers.{i}.mlp.{name}": f"{name}-{i}" for i in (0, 1)}
    path.write_text(json.dumps({"weight_map": index}))
    train = diamond.Train(pretrained="base")
    scheme = diamond.Scheme("a", diamond.read_transformer(folder), train=train)
    files = Shards(scheme, tmp_path).by_parameter
    assert files["blocks.1.mlp.up.kernel"] == {"experts.gate_up_proj-1"}
    assert files["norm.scale"] == {"1.safetensors", "head"}


def test_a_coordinator_may_delete_files_and_keeps_their_digests(tmp_path):
    scheme = write_project(tmp_path, "01")
    whole = offer_base(scheme, tmp_path, tmp_path, None, print)
    (tmp_path / "base/0.safetensors").unlink()
    half = offer_base(scheme, tmp_path, tmp_path, tmp_path, print, may_lack=True)
    assert read_pin(tmp_path) == whole["weights"] != half["weights"]
    assert is_same_base(whole, half) and is_same_base(half, whole)
    assert not is_same_base(whole, half | {"weights": {"embed": "other"}})


@pytest.mark.parametrize("kept", ["", "0"])
def test_a_new_site_reports_the_hash_that_the_run_began_with(kept, tmp_path):
    home = tmp_path / "home"
    scheme = write_project(home, "01")
    write_project(tmp_path, kept)
    offer = partial(offer_base, scheme, tmp_path, tmp_path, note=print, may_lack=True)
    of_new_run = offer(resumed=None)
    pin = BaseWeights(scheme, home, print, hash_name=SHA256).digests
    write_pin(tmp_path, pin)
    offered = offer(resumed=tmp_path)
    copy = BaseCopy(scheme, home, RunDirectory(home), offered, print)
    assert copy.check_weights() == pin == read_pin(tmp_path)
    assert not is_same_base(offered, of_new_run)
    for _ in range(2):  # Without a checkpoint, each offer replaces the pin.
        assert is_same_base(offered, offer(resumed=None))


def test_replicas_and_replacements_are_compared_with_the_first_report(tmp_path):
    shards = Shards(write_project(tmp_path, ""), tmp_path)
    study = SimpleNamespace(
        shards=shards,
        list_unread=lambda _: shards.by_parameter.keys() - {"embed"},
        job=SimpleNamespace(store=SimpleNamespace(run=RunDirectory(tmp_path))),
    )
    first = SiteConnection(0, 0, base={"embed": "a"})
    second = SiteConnection(1, 2, base={"embed": "b"})
    assert pin_stage(study, first, [], {}, False) is None
    assert pin_stage(study, second, [first], {}, False) == (
        "has other pretrained weights than site 0 has, such as `embed`, and may "
        "have downloaded another model: give all machines the same `0.safetensors`"
    )
    assert "the run began with" in pin_stage(study, second, [], {}, True)
    assert "the coordinator" in pin_stage(study, second, [], first.base, False)
    assert "not reported" in pin_stage(study, SiteConnection(2, 2), [], {}, False)
    assert read_pin(tmp_path) == first.base
    # Before any checkpoint, the first copy may turn out to have been the damaged one.
    assert pin_stage(study, second, [], {}, False) is None
    assert read_pin(tmp_path) == second.base


@pytest.mark.slow
def test_a_run_in_which_nobody_has_the_whole_base(tmp_path, monkeypatch):
    study = Consortium(tmp_path, write_chat_project(tmp_path, STAGES), monkeypatch)
    for name, kept in {".": "", "site0": "", "site1": "1", "all": "01"}.items():
        write_project(tmp_path / name, kept)

    def download_and_join():
        with pytest.raises(DataError, match=r"site0/base lacks `0\.safetensors`:"):
            study.join(0)
        study.coordinator.wait_for("stage 1 reads only `1.safetensors`")
        shutil.copy(tmp_path / "all/base/0.safetensors", tmp_path / "site0/base")
        study.join(0)

    sites = [study.start(download_and_join), *study.start_sites(sites=[1])]
    study.serve()
    for site in sites:
        site.result(PATIENCE)
    assert study.sites[1].count("stage 1 reads only `1.safetensors`")
    diamond.export(study.run_dir, tmp_path / "adapters", adapter=True)
    with pytest.raises(DataError, match=r"lacks `0\.safetensors`, `1\.safetensors`"):
        diamond.export(study.run_dir, tmp_path / "merged")
    shutil.copytree(tmp_path / "all/base", tmp_path / "base", dirs_exist_ok=True)
    diamond.export(study.run_dir, tmp_path / "merged")
    damage_tensor(tmp_path / "base", "lm_head.weight", "1.safetensors")
    with pytest.raises(Failure, match=r"`head\.kernel` .* was trained on"):
        diamond.export(study.run_dir, tmp_path / "merged")
