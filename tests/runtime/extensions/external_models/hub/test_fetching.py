"""Files come from the Hub once, are checked, and survive breaks."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import pytest

from diamond.runtime.extensions.external_models.hub import (
    client,
    folder,
    listing,
    retries,
)
from diamond.runtime.extensions.external_models.hub.folder import fetch_small_files
from diamond.runtime.failures import DataError

SHARD = "0.safetensors"
INDEX = "model.safetensors.index.json"
SMALL = ["chat_template.jinja", "config.json", INDEX, "tokenizer.json"]


@pytest.fixture
def base(model, tmp_path):
    return fetch_small_files(model, tmp_path / "base", print, tmp_path)


def assert_published(base, name=SHARD):
    published = base.path.parent / "published" / name
    assert (base.path / name).read_bytes() == published.read_bytes()


def list_ranges(hub):
    return [x["Range"] for path, x in hub.requests if path.startswith("/storage")]


def test_only_data_is_fetched_and_only_once(hub, model, base, tmp_path):
    assert hub.downloads == SMALL
    base.fetch(base.list_weights())
    assert hub.downloads == [*SMALL, SHARD, "1.safetensors"]
    fetch_small_files(model, tmp_path / "second", print).fetch([SHARD])
    assert len(hub.downloads) == 6
    hub.requests.clear()
    fetch_small_files(model, base.path, print).fetch(base.list_weights())
    assert not hub.requests


def test_the_cache_is_shared_with_the_library(hub, model, base):
    huggingface_hub.hf_hub_download(model.repo, SHARD)
    assert base.count_download(base.list_weights()) == base.files["1.safetensors"].size
    base.fetch(base.list_weights())
    assert hub.list_weights() == [SHARD, "1.safetensors"]
    path = huggingface_hub.hf_hub_download(
        model.repo, "1.safetensors", revision=model.commit, local_files_only=True
    )
    assert Path(path).samefile(base.path / "1.safetensors")
    assert not huggingface_hub.scan_cache_dir().warnings


def test_a_branch_that_moves_changes_nothing(hub, model, base, tmp_path):
    assert client.resolve_model("owner/model", print) == model
    shutil.copytree(tmp_path / "published", tmp_path / "later")
    (tmp_path / "later" / SHARD).write_text("other weights")
    later = hub.publish("owner/model", tmp_path / "later")
    assert client.resolve_model("owner/model@main", print) == later != model
    base.fetch([SHARD])
    assert_published(base)


def test_a_new_start_goes_on_in_the_middle_of_a_file(hub, model, base, monkeypatch):
    overnight = retries.OVERNIGHT
    monkeypatch.setattr(retries, "OVERNIGHT", retries.ONE_TRY)
    hub.faults[SHARD] = ["cut"]
    with pytest.raises(DataError, match=f"`hf download owner/model {SHARD} --rev"):
        base.fetch([SHARD])
    size = base.files[SHARD].size
    assert base.count_download([SHARD]) == size - size // 2
    monkeypatch.setattr(retries, "OVERNIGHT", overnight)
    hub.faults[SHARD] = ["busy"] * 9  # The link is not back yet.
    fetch_small_files(model, base.path, print).fetch([SHARD])
    assert list_ranges(hub)[-1] == f"bytes={size // 2}-{size - 1}"
    assert_published(base)


@pytest.mark.parametrize("faults", ["cut busy busy cut", "cut whole", "flip"])
def test_a_download_outlasts_faults(hub, base, faults, monkeypatch):
    monkeypatch.setattr(client, "RANGE_BYTES", 4099)
    hub.faults[SHARD] = faults.split()
    base.fetch([SHARD])
    assert not hub.faults[SHARD]
    assert_published(base)


def test_a_file_that_keeps_arriving_damaged_is_not_kept(hub, base, tmp_path):
    hub.faults[SHARD] = ["flip", "flip"]
    with pytest.raises(DataError, match="twice with another digest"):
        base.fetch([SHARD])
    assert not (base.path / SHARD).exists()
    assert not [*tmp_path.glob(f"cache/*/blobs/{base.files[SHARD].digest}*")]


@pytest.mark.parametrize("damage", ["overwritten", "truncated", "cleared"])
def test_a_damaged_file_is_fetched_again(hub, base, damage, tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "MAX_UNCACHED_BYTES", 0)
    base.fetch([SHARD])
    if damage == "cleared":
        shutil.rmtree(tmp_path / "cache")
    else:
        size = base.files[SHARD].size - (damage == "truncated")
        (base.path / SHARD).write_bytes(bytes(size))
    base.fetch([SHARD])
    assert hub.list_weights() == [SHARD, SHARD]
    assert_published(base)
    monkeypatch.delattr(listing.HubFile, "hash")  # The next start hashes nothing.
    base.fetch([SHARD])


def test_an_edited_file_is_set_aside(model, base):
    (base.path / "config.json").write_text("mine")
    fetch_small_files(model, base.path, print)
    assert_published(base, "config.json")
    assert (base.path / "config.json.changed").read_text() == "mine"


def test_several_fetchers_share_one_download(hub, base):
    with ThreadPoolExecutor() as pool:
        list(pool.map(base.fetch, [[SHARD]] * 3))
    assert hub.list_weights() == [SHARD]
    assert_published(base)


def test_a_login_opens_a_gate_and_goes_only_to_the_hub(hub, base, monkeypatch):
    hub.token = "made-up"
    with pytest.raises(DataError, match=r"gated.*/owner/model, .*`hf auth login`"):
        base.fetch([SHARD])
    monkeypatch.setenv("HF_TOKEN", hub.token)
    base.fetch([SHARD])
    path, headers = hub.requests[-1]
    assert path.startswith("/storage") and hub.token not in str(headers)


def test_the_advice_on_mirrors_keeps_the_token_at_home(
    hub, model, tmp_path, monkeypatch
):
    variable = "HF_HUB_DISABLE_IMPLICIT_TOKEN"
    hub.is_down = True
    with pytest.raises(DataError, match=f"a mirror, with {variable}=1"):
        client.resolve_model("owner/model", print)
    hub.is_down = False
    monkeypatch.setenv("HF_TOKEN", "made-up")
    monkeypatch.setattr(huggingface_hub.constants, variable, True)
    fetch_small_files(model, tmp_path / "base", print).fetch([SHARD])
    assert not any("made-up" in str(headers) for _, headers in hub.requests)


def test_a_full_disk_is_found_before_the_download(hub, base, monkeypatch):
    disk = SimpleNamespace(total=10**6, free=base.files[SHARD].size)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    with pytest.raises(DataError, match="free: make room there, or set HF_HUB_CACHE"):
        base.fetch(base.list_weights())
    assert not hub.list_weights()


def test_each_failed_lookup_has_its_way_out(hub, model, monkeypatch):
    with pytest.raises(DataError, match="no model `owner/typo`: check the name"):
        client.resolve_model("owner/typo", print)
    with pytest.raises(DataError, match="no revision `v2`"):
        client.resolve_model("owner/model@v2", print)
    hub.is_down = True
    with pytest.raises(DataError, match="set HF_ENDPOINT to a mirror"):
        client.resolve_model("owner/model", print)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(DataError, match="HF_HUB_OFFLINE is set"):
        client.resolve_model("owner/model", print)


def test_a_model_in_pickles_is_refused(hub, model, tmp_path):
    index = tmp_path / "published" / INDEX
    index.write_text(json.dumps({"weight_map": {"a": "model.bin"}}))
    pickled = hub.publish("owner/model", index.parent)
    with pytest.raises(DataError, match=r"names 'model\.bin'"):
        fetch_small_files(pickled, tmp_path / "first", print).list_weights()
    index.unlink()
    pickled = hub.publish("owner/model", index.parent)
    with pytest.raises(DataError, match="pickles are not read"):
        fetch_small_files(pickled, tmp_path / "second", print)
    assert not (tmp_path / "second").exists()


@pytest.mark.parametrize(
    ("name", "digest"),
    [("../a.safetensors", "0" * 64), ("tokenizer.py", "0" * 40), (SHARD, "../a")],
)
def test_a_listing_names_no_code_and_no_other_folder(name, digest, tmp_path):
    listing.write_listing(tmp_path, {name: listing.HubFile(1, digest)})
    with pytest.raises(DataError, match="cannot list the file"):
        listing.read_listing(tmp_path)
