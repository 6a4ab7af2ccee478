"""Records the size and the digest of each file that a model has at its commit.

The listing is kept in the model's folder, so its files can be checked without the Hub.
A site first gets it from the coordinator, so a mark says whether it is the Hub's own.
"""

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.extensions.external_models import file_names
from diamond.runtime.failures import as_data_error

LISTING_FILE = "hub.json"
CONFIRMED_FILE = ".confirmed"
FORMAT = 1
MAX_SMALL_BYTES = 2**26  # This bounds each file that has no weights.
MAX_WEIGHTS_BYTES = 2**40
_SHA1_LENGTH = 40


class HubFile(NamedTuple):
    """What the Hub says of a file.

    Attributes:
        size: Its size in bytes.
        digest: Its SHA-256, or Git's SHA-1 for a small file that is stored in Git.
    """

    size: int
    digest: str

    def hash(self, path: Path, count: Callable[[int], None]) -> str:
        """Returns the same kind of digest for `path`, and counts the bytes read."""
        if len(self.digest) == _SHA1_LENGTH:
            digest = hashlib.sha1(b"blob %d\0" % self.size)
        else:
            digest = hashlib.sha256()
        with path.open("rb") as stream:
            while chunk := stream.read(2**20):
                digest.update(chunk)
                count(len(chunk))
        return digest.hexdigest()

    def has_size(self, path: Path) -> bool:
        """Returns whether `path` is a file of this one's size."""
        return path.is_file() and path.stat().st_size == self.size


def is_listable(name: str, file: HubFile) -> bool:
    """Returns whether a file is safe to fetch, and to store under its digest."""
    if not re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", file.digest):
        return False
    if file_names.is_weights_file(name):
        return 0 <= file.size <= MAX_WEIGHTS_BYTES
    is_usual = file_names.is_data_file(name) and file_names.has_usual_name(name)
    is_wanted = is_usual or file_names.is_small_file(name)
    return is_wanted and 0 <= file.size <= MAX_SMALL_BYTES


def read_listing(folder: Path) -> dict[str, HubFile] | None:
    """Returns a folder's listing if it has one, or raises `DataError`."""
    path = folder / LISTING_FILE
    errors = (OSError, ValueError, TypeError, KeyError, AttributeError)
    with as_data_error(f"{path} cannot be read", errors, "delete it to fetch it again"):
        if not path.exists():
            return None
        content = parse_json(files.read_regular(folder, LISTING_FILE, MAX_SMALL_BYTES))
        if content["format"] != FORMAT:
            raise ValueError("a later release has written it")
        listing = {
            name: HubFile(check_type(int, size), digest)
            for name, (size, digest) in content["files"].items()
        }
        for name, file in listing.items():
            if not is_listable(name, file):
                raise ValueError(f"it cannot list the file {name!a:.60}")
        return listing


def write_listing(
    folder: Path, listing: Mapping[str, HubFile], *, is_from_hub: bool = True
) -> None:
    """Creates a model's folder with its listing, or raises `DataError`."""
    text = json.dumps({"format": FORMAT, "files": listing}, sort_keys=True) + "\n"
    with as_data_error(f"{folder} cannot be written"):
        folder.mkdir(parents=True, exist_ok=True)
        files.write_atomic(folder, LISTING_FILE, text.encode())
        if is_from_hub:
            files.write_atomic(folder, CONFIRMED_FILE, _digest_listing(folder))


def is_confirmed(folder: Path) -> bool:
    """Returns whether a folder has a listing that has come from the Hub itself."""
    try:
        return (folder / CONFIRMED_FILE).read_bytes() == _digest_listing(folder)
    except OSError:
        return False


def _digest_listing(folder: Path) -> bytes:
    return hashlib.sha256((folder / LISTING_FILE).read_bytes()).hexdigest().encode()
