"""Finds and identifies the files of an imported model, which may come from anybody."""

import functools
import hashlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from diamond.dsl.check.imported import find_import_problem
from diamond.dsl.vocabulary.imported import MAX_FILE_BYTES
from diamond.dsl.vocabulary.policy import Policy
from diamond.runtime.data.paths import find_file
from diamond.runtime.failures import DataError, as_data_error

Listing = Mapping[str, tuple[int, str]]  # each file's size and SHA-256


def list_model_files(root: Path, folder: str = ".") -> Listing:
    """Describes the files that Diamond uses. Raises `DataError` if one is unsafe."""
    if problem := find_import_problem(root, folder):
        raise DataError(": ".join(problem))
    listing = {}
    for name, most in MAX_FILE_BYTES.items():
        if not os.path.lexists(root / folder / name):
            continue
        # No link may lead outside, since a coordinator sends these files to its sites.
        path = find_file(root, str(Path(folder, name)))
        if (status := path.stat()).st_size > most:
            raise DataError(f"{path} exceeds the limit of {most:,} bytes")
        # A small file can be hashed and rewritten within one tick of its clock.
        digest = _digest_file if status.st_size > 2**26 else _digest_file.__wrapped__
        listing[name] = status.st_size, digest(path, status.st_ino, status.st_ctime_ns)
    return listing


@functools.lru_cache  # Each session and each policy asks again.
def _digest_file(path: Path, *version: int) -> str:
    with as_data_error(f"{path} cannot be read"), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def digest_model(listing: Listing) -> str:
    """Returns the SHA-256 of the lines that `sha256sum` prints for the files."""
    text = "".join(f"{listing[name][1]}  {name}\n" for name in sorted(listing))
    return hashlib.sha256(text.encode()).hexdigest()


def check_pinned(listing: Listing, policies: Iterable[Policy]) -> None:
    """Raises `DataError` unless all policies allow the model that has these files."""
    digest = digest_model(listing) if listing else None
    if any(x.models is not None and digest not in x.models for x in policies):
        model = f'the digest "{digest}"' if digest else "a model that is not imported"
        raise DataError(
            f"the policy's `models` do not allow {model}: use a model that they list, "
            "or change the policy"
        )
