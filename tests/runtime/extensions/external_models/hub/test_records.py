"""Diamond and `huggingface_hub` find each other's downloads without the Hub."""

from pathlib import Path

import huggingface_hub
import pytest
from huggingface_hub import constants

from diamond.runtime.extensions.external_models.hub import client, listing
from diamond.runtime.extensions.external_models.hub.folder import fetch_small_files
from diamond.runtime.failures import DataError

SHARD = "0.safetensors"


def fetch_all(model, path):
    folder = fetch_small_files(model, path, print)
    folder.fetch(folder.list_weights())


def find_snapshot(repo):
    assert not huggingface_hub.scan_cache_dir().warnings
    return Path(huggingface_hub.snapshot_download(repo, local_files_only=True))


def publish_again(hub, tmp_path):
    (tmp_path / "published" / "README.md").write_text("new")
    return hub.publish("owner/model", tmp_path / "published")


@pytest.mark.parametrize("absence", ["offline", "down", "busy", "refusal"])
@pytest.mark.parametrize("fetcher", ["library", "diamond"])
def test_the_cache_is_enough(hub, model, fetcher, absence, tmp_path, monkeypatch):
    if fetcher == "library":
        huggingface_hub.snapshot_download(model.repo, revision=model.commit)
        huggingface_hub.hf_hub_download(model.repo, "config.json")  # It writes `main`.
    else:
        fetch_all(model, tmp_path / "first")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", absence == "offline")
    hub.is_down = absence in ("offline", "down")
    status = 503 if absence == "busy" else 403
    hub.answers["/"] = [(status, {"X-Error-Message": "Not now."})] * 9
    notes = []
    assert client.resolve_model(model.repo, notes.append) == model
    assert model.label in notes[-1]
    assert ("Not now." in notes[0]) == (absence == "refusal")
    fetch_all(model, tmp_path / "second")
    assert not hub.waits


def test_a_deleted_branch_is_not_taken_from_the_cache(hub, model):
    client.resolve_model(model.repo, print)
    hub.answers["/"] = [(404, {"X-Error-Code": "RevisionNotFound"})]
    with pytest.raises(DataError, match="no revision `main`"):
        client.resolve_model(model.repo, print)


def test_files_without_a_list_serve_until_the_hub_is_back(hub, model, tmp_path, capsys):
    for name in hub.commits[model.commit].keys() - {"tokenizer.json"}:
        huggingface_hub.hf_hub_download(model.repo, name)
    base = tmp_path / "base"
    for hub.is_down in (True, True, False):
        fetch_all(client.resolve_model(model.repo, print), base)
        assert ("another program's download" in capsys.readouterr().out) == hub.is_down
        assert listing.is_confirmed(base) != hub.is_down
        assert (base / "tokenizer.json").exists() != hub.is_down
        assert (base / SHARD).exists() and not hub.waits


@pytest.mark.parametrize("tree", ["", "[]", '{"format_version": 2, "files": {}}'])
def test_without_a_usable_list_that_is_what_lacks(model, tree, tmp_path, monkeypatch):
    huggingface_hub.snapshot_download(model.repo, revision=model.commit)
    next(tmp_path.glob("cache/*/trees/*.json")).write_text(tree)
    next(tmp_path.glob(f"cache/*/snapshots/*/{SHARD}")).unlink()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(DataError, match="cache lacks the list of files"):
        fetch_all(model, tmp_path / "base")


def test_the_library_finds_a_download_by_its_name(model, tmp_path):
    fetch_all(model, tmp_path / "base")
    assert (find_snapshot(model.repo) / SHARD).samefile(tmp_path / "base" / SHARD)


def test_an_older_commit_does_not_become_main(hub, model, tmp_path):
    publish_again(hub, tmp_path)
    fetch_all(model, tmp_path / "base")
    assert not [*tmp_path.glob("cache/*/refs/*")]


def test_main_moves_only_to_a_commit_with_its_weights(hub, model, tmp_path):
    fetch_all(model, tmp_path / "first")
    later = publish_again(hub, tmp_path)
    assert client.resolve_model(model.repo, print) == later
    assert find_snapshot(model.repo).name == model.commit
    fetch_all(later, tmp_path / "second")  # The cache has all these bytes already.
    client.resolve_model(model.repo, print)
    assert find_snapshot(model.repo).name == later.commit


def test_a_revision_stays_inside_the_cache(hub, model, tmp_path):
    hub.answers["/"] = [(200, {"X-Repo-Commit": model.commit})]
    assert client.resolve_model("owner/model@a/../../../../out", print) == model
    assert not (tmp_path / "out").exists()


def test_a_cache_that_cannot_be_written_still_resolves(model, tmp_path):
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache" / "models--owner--model").touch()
    assert client.resolve_model(model.repo, print) == model
