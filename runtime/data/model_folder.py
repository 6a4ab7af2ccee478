"""Finds and identifies the files of an imported model, which may come from anybody."""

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


def find_model_files(root: Path, folder: str) -> list[Path]:
    """Returns the files that Diamond uses. Raises `DataError` if one is unsafe."""
    if problem := find_import_problem(root, folder):
        raise DataError(": ".join(problem))
    names = [name for name in MAX_FILE_BYTES if os.path.lexists(root / folder / name)]
    # No link may lead outside, since a coordinator sends these files to its sites.
    paths = [find_file(root, str(Path(folder, name))) for name in names]
    for path in paths:
        if path.stat().st_size > (most := MAX_FILE_BYTES[path.name]):
            raise DataError(f"{path} exceeds the limit of {most:,} bytes")
    return paths


def list_model_files(root: Path, folder: str = ".") -> Listing:
    """Reads all of `find_model_files` to describe them."""
    listing = {}
    for path in find_model_files(root, folder):
        with as_data_error(f"{path} cannot be read"), path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
            listing[path.name] = file.tell(), digest
    return listing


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
