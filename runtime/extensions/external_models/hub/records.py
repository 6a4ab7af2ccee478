"""Caches the commits and file lists of Hugging Face Hub models, for offline use.

In a repository's folder, `refs/REVISION` has the commit of a branch or a tag, and
`trees/COMMIT.json` is the list of files that `snapshot_download` has stored. Diamond
reads both, but stores its own list in `diamond/COMMIT/`. With one in `trees/`, the
library would refuse the snapshot offline, for lack of files that Diamond never fetches.

The cache may be read-only, so a record that cannot be written is left out.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from diamond.dsl.vocabulary.external_models.hugging_face import INDEX_FILE, SINGLE_FILE
from diamond.dsl.vocabulary.external_models.names import HubModel, parse_hub_model
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import (
    check_count,
    check_type,
    parse_json,
)
from diamond.runtime.extensions.external_models.hub import listing
from diamond.runtime.extensions.external_models.hub.library import constants
from diamond.runtime.extensions.external_models.hub.listing import HubFile

TREE_FORMAT = 1
_MAX_REF_BYTES = 100


def locate_cache(repo: str) -> Path:
    """Returns the folder of a repository in the Hub's cache."""
    name = f"models--{repo.replace('/', '--')}"
    return Path(constants.HF_HUB_CACHE).expanduser().absolute() / name


def locate_snapshot(model: HubModel) -> Path:
    """Returns the folder in which other programs look for a model's files."""
    return locate_cache(model.repo) / "snapshots" / model.commit


def recall_commit(repo: str, revision: str) -> HubModel | None:
    """Returns the commit that the cache has for a branch or a tag, if any."""
    with contextlib.suppress(OSError, ValueError):
        path = _locate_ref(repo, revision)
        commit = files.read_regular(path.parent, path.name, _MAX_REF_BYTES)
        return parse_hub_model(f"{repo}@{commit.decode().strip()}")
    return None


def record_commit(model: HubModel, revision: str) -> None:
    """Records that the Hub has just named `model` as the commit of a branch or tag."""
    former = recall_commit(model.repo, revision)
    with contextlib.suppress(OSError, ValueError):
        # Planning fetches no weights, and must not hide the ones that others use.
        if former and _count_weights(former) > _count_weights(model):
            return
        path = _locate_ref(model.repo, revision)
        # The library takes a ref without a snapshot for damage to the cache.
        locate_snapshot(model).mkdir(parents=True, exist_ok=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        if former != model:
            files.write_atomic(path.parent, path.name, model.commit.encode())


def recall_listing(model: HubModel) -> dict[str, HubFile] | None:
    """Returns the files that the Hub has once listed for a commit, if it has."""
    with contextlib.suppress(OSError, ValueError):
        if listing.is_confirmed(folder := _locate_listing(model)):
            return listing.read_listing(folder)
    # The library's `get_cached_repo_tree` drops the digests of the weights.
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError, AttributeError):
        trees = locate_cache(model.repo) / "trees"
        name = f"{model.commit}.json"
        tree = parse_json(files.read_regular(trees, name, listing.MAX_SMALL_BYTES))
        if tree["format_version"] == TREE_FORMAT:
            return {
                path: HubFile(
                    size=check_count(entry["size"]),
                    digest=check_type(str, entry.get("lfs_sha256") or entry["blob_id"]),
                )
                for path, entry in tree["files"].items()
            }
    return None


def list_snapshot(model: HubModel) -> dict[str, HubFile] | None:
    """Returns the cached files of a commit, if all its weights are among them.

    A program that downloads file by file, as `transformers` does, leaves no list. But
    each link in the snapshot ends in its file's digest.
    """
    snapshot = locate_snapshot(model)
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError, AttributeError):
        found = {
            path.relative_to(snapshot).as_posix(): HubFile(
                size=path.stat().st_size, digest=path.readlink().name
            )
            for path in snapshot.rglob("*")
            if path.is_symlink() and path.is_file()
        }
        if SINGLE_FILE in found:
            return found
        index = parse_json((snapshot / INDEX_FILE).read_bytes())
        if found.keys() >= {INDEX_FILE, *index["weight_map"].values()}:
            return found
    return None


def record_listing(model: HubModel, listed: Mapping[str, HubFile]) -> None:
    """Records those of a commit's files that Diamond may fetch."""
    with contextlib.suppress(OSError, ValueError):
        locate_snapshot(model).mkdir(parents=True, exist_ok=True)
        listing.write_listing(_locate_listing(model), listed)


def _locate_ref(repo: str, revision: str) -> Path:
    if ".." in revision:  # Git allows no such name, and it could lead out of the cache.
        raise ValueError("this is no branch or tag")
    return locate_cache(repo) / "refs" / revision


def _locate_listing(model: HubModel) -> Path:
    return locate_cache(model.repo) / "diamond" / model.commit


def _count_weights(model: HubModel) -> int:
    paths = locate_snapshot(model).glob("*")
    return sum(path.suffix in (".safetensors", ".bin") for path in paths)
