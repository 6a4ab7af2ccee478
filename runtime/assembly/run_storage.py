"""Resolves the paths and bucket URLs of runs and data to local paths.

The *storage* of a run is where its directory is kept: on a disk, or in a bucket of S3
or Google Cloud Storage. The rest of Diamond reads and writes ordinary files, so a URL
is replaced by the path of a local copy (`runtime/extensions/buckets/`).
"""

import functools
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from diamond.dsl.check.pretrained import fetch_configs, locate_configs
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.external_models.names import parse_hub_model
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.base.run_storage import find_run_storage, set_storage_of_copies
from diamond.runtime.base.storage.bucket_paths import is_copy, parse_url
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.base.storage.run_layout import RUN_INFO_FILE, split_checkpoint
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.failures import SetupError


def to_run_path(name: str | os.PathLike[str]) -> Path:
    """Returns a run directory, or its local copy, without contacting any bucket.

    Raises:
        UrlError: If `name` is a URL that names no supported bucket.
    """
    location = parse_url(name)
    # A local path may itself be the copy of a bucket, since a launcher passes that path
    # to the processes that it starts. For such a path too, `set_storage_of_copies` must
    # be called below, so that the copy is not treated as an ordinary directory.
    if location is None and not is_copy(to_local_path(name)):
        return to_local_path(name)
    from diamond.runtime.extensions.buckets.bucket_copy import BucketCopy, find_copy

    set_storage_of_copies(BucketCopy)
    return find_copy(location) if location else to_local_path(name)


def open_to_read(name: str | os.PathLike[str], warn: NoteFn = warn_user) -> Path:
    """Returns the local path of a run, after fetching its logs and checkpoint list.

    `warn` is called with a message if this host has a later checkpoint than the run's
    bucket has. If `name` is one of the run's checkpoints, so is the result.
    """
    path = to_run_path(name)
    run_dir, _ = split_checkpoint(path)
    find_run_storage(run_dir).refresh()
    if parse_url(name):
        from diamond.runtime.extensions.buckets.unsent import describe_unsent

        for message in describe_unsent(run_dir):
            warn(message)
    return path


def open_origin(
    branch_from: str | os.PathLike[str] | None, out: Path, warn: NoteFn
) -> tuple[Path | None, Path]:
    """Returns the checkpoint that the run `out` branches from, and the run to imitate.

    A branch must read its data by the rules of the release that began the first run.
    It records those rules itself, so it still resumes once that run is deleted.
    """
    if branch_from is None:
        return None, out
    checkpoint = open_to_read(branch_from, warn)
    origin, _ = split_checkpoint(checkpoint)
    is_there = checkpoint.exists() or (origin / RUN_INFO_FILE).exists()
    return checkpoint, origin if is_there else out


def open_root(
    name: str | os.PathLike[str], scheme: Scheme, note: Callable[[str], None]
) -> Path:
    """Returns the directory of a scheme's files, after downloading any from a bucket.

    Raises:
        SetupError: If the bucket cannot be read, or the files exceed the cache.
    """
    # The result of `to_run_path` is unused for a URL, but the call also sets up the
    # support for runs in buckets. That is needed if the scheme's `pretrained` setting
    # takes its weights from such a run.
    path = to_run_path(name)
    if (location := parse_url(name)) is None:
        return path
    from diamond.runtime.extensions.buckets.data_cache import download_root

    return download_root(location, scheme, note)


def read_configs_from(root: str) -> AbstractContextManager[None]:
    """Returns a context in which a `pretrained` model's config is found in `root`.

    Checking a scheme reads the model's sizes from that `config.json`. If `root` is a
    bucket, only that file is downloaded, not the weights.
    """

    def locate(folder: str) -> Path:
        if (location := parse_url(root)) is None:
            return to_local_path(root) / folder
        from diamond.runtime.extensions.buckets.data_cache import download_config

        return download_config(location, folder)

    return locate_configs(locate)


def read_configs_from_hub(note: NoteFn) -> AbstractContextManager[None]:
    """Returns a context in which loading a scheme fetches its model's small files.

    That happens only if `pretrained` has the form `OWNER/MODEL@COMMIT`.
    """

    @functools.cache  # `plan` loads a scheme hundreds of times.
    def fetch(name: str, folder: Path) -> None:
        if model := parse_hub_model(name):
            from diamond.runtime.extensions.external_models.hub.folder import (
                fetch_small_files,
            )

            fetch_small_files(model, folder, note)
        elif not os.path.lexists(folder):
            from diamond.runtime.extensions.external_models.hub.client import (
                resolve_model,
            )

            raise SetupError(
                f"`{name}` may change during a run, so name its whole commit: write "
                f'`pretrained = "{resolve_model(name, note)}"`'
            )

    return fetch_configs(fetch)
