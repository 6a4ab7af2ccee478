"""The objects below one prefix of a bucket, with errors that a user can act on.

Every write is one conditional request. Nothing is uploaded in parts, since obstore can
put no condition on that, and the parts of a killed writer would stay and cost money.
"""

import contextlib
import re
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from diamond.runtime.buckets import clients
from diamond.runtime.failures import SetupError, UnavailableError
from diamond.runtime.storage import files
from diamond.runtime.storage.bucket_paths import is_plain_name

PIECE_BYTES = 16 * 2**20  # The most that one request should carry.
NUM_THREADS = 8
QUICK_SECONDS, TRANSFER_SECONDS = 20, 300  # Limits for one request.
Version = dict[str, str | None]  # S3 compares `e_tag`, and Google `version`.


class StoreError(SetupError):
    """A request has failed."""


class AwayError(StoreError, UnavailableError):
    """The store has not answered, or is overloaded. A write may have happened."""


class MissingError(StoreError):
    """The object does not exist."""


class ConflictError(StoreError):
    """The object is not in the version that the request named."""


class Entry(NamedTuple):
    """An object's size in bytes, its time of writing since 1970, and its version."""

    size: int
    modified: float
    version: Version


class Bucket:
    """A prefix, given as `parse_url` returns it. Methods raise `StoreError`."""

    def __init__(self, location: Path) -> None:
        self._protocol, self._name, *parts = location.parts
        self._prefix = "".join(f"{part}/" for part in parts)
        self.url = f"{self._protocol}://{self._name}/{self._prefix}".rstrip("/")
        self._quick = clients.connect(self._protocol, self._name, QUICK_SECONDS)

    @cached_property
    def _patient(self) -> Any:
        return clients.connect(self._protocol, self._name, TRANSFER_SECONDS)

    def list_top(self) -> set[str]:
        """Returns the names of the objects and folders directly below the prefix."""
        with self._explain_errors("listed"):
            listing = self._quick.list_with_delimiter(self._prefix or None)
        paths = [*listing["common_prefixes"], *(x["path"] for x in listing["objects"])]
        return {path[len(self._prefix) :] for path in paths} - {""}

    def list_all(self, folder: str = "") -> dict[str, Entry]:
        """Returns all objects below a folder, over any number of pages."""
        with self._explain_errors("listed"):
            listing = self._quick.list(self._prefix + folder or None).collect()
        entries = {x["path"][len(self._prefix) :]: _to_entry(x) for x in listing}
        # Consoles and mounts mark a folder with an empty object of its name.
        folders = {str(parent) for name in entries for parent in Path(name).parents}
        return {
            name: entry
            for name, entry in entries.items()
            if is_plain_name(name) and name not in folders
        }

    def find(self, name: str) -> Entry | None:
        """Describes an object, or returns None if there is none."""
        with contextlib.suppress(MissingError), self._explain_errors("read"):
            return _to_entry(self._quick.head(self._prefix + name))
        return None

    def read(self, name: str) -> tuple[bytes, Entry]:
        """Returns a small object and its description."""
        with self._explain_errors("read"):
            response = self._quick.get(self._prefix + name)
            entry = _to_entry(response.meta)
            return bytes(response.bytes()), entry

    def download(self, name: str, entry: Entry, path: Path) -> None:
        """Copies one version of an object to a file, which appears only when whole."""
        path.parent.mkdir(parents=True, exist_ok=True)
        options: dict[str, Any] = {"if_match": entry.version["e_tag"]}
        with files.open_atomic(path) as file:
            for start in range(0, entry.size, PIECE_BYTES):
                options["range"] = start, min(start + PIECE_BYTES, entry.size)
                with self._explain_errors("read"):
                    response = self._patient.get(self._prefix + name, options=options)
                    piece = response.bytes()
                file.write(piece)

    def write(self, name: str, data: bytes, replaces: Version | None) -> Version:
        """Writes an object if it is in the version `replaces`, or for None, absent."""
        client = self._quick if len(data) < 2**16 else self._patient
        with self._explain_errors("written"):
            mode = {k: v for k, v in replaces.items() if v} if replaces else "create"
            return dict(client.put(self._prefix + name, data, mode=mode))

    def delete(self, name: str) -> None:
        """Deletes an object, unless it is gone."""
        with contextlib.suppress(MissingError), self._explain_errors("cleaned up"):
            self._quick.delete(self._prefix + name)

    @contextlib.contextmanager
    def _explain_errors(self, verb: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # obstore raises built-in errors and its own.
            text = f"{type(error).__name__} {error}"
            cls, reason = next(x[1:] for x in _REASONS if re.search(x[0], text, re.S))
            if code := re.search(r"<Code>(\w{1,40})</Code>", text):
                reason += f" ({code[1]})"
            raise cls(f"{self.url} cannot be {verb}: {reason}") from None


def _to_entry(meta: dict[str, Any]) -> Entry:
    version = {"e_tag": meta["e_tag"], "version": meta["version"]}
    return Entry(meta["size"], meta["last_modified"].timestamp(), version)


NO_CONDITIONS = (
    "the store has no conditional writes, without which two runs could overwrite each "
    "other; use a newer version of it, or a shared file system"
)
# The first pattern that is found in an error's class and text applies. A failed listing
# has no class of its own.
_REASONS = (
    (
        "NoSuchBucket",
        StoreError,
        "there is no such bucket; create it, or mend its name",
    ),
    ("^(AlreadyExists|Precondition)Error", ConflictError, "it has just been changed"),
    ("^(File)?NotFoundError", MissingError, "an object has just been deleted"),
    (
        "redirect without LOCATION|<Code>AuthorizationHeaderMalformed",
        StoreError,
        "the bucket is in another region; set AWS_REGION",
    ),
    (
        "^(PermissionDenied|Unauthenticated)Error|status code: 40[13]|<Code>\\w+Token",
        StoreError,
        "access is denied; check the credentials, and that they may list, read, write "
        "and delete there",
    ),
    ("status code: 501", StoreError, NO_CONDITIONS),
    (
        "token request",
        StoreError,
        "no credentials were obtained; set GOOGLE_APPLICATION_CREDENTIALS, or log in "
        "with `gcloud auth application-default login`",
    ),
    (
        "status code: (5|408|429)|<Code>RequestTimeout",
        AwayError,
        "the store is overloaded or out of order",
    ),
    ("status code: 4", StoreError, "the store refuses the request"),
    ("^InvalidPath|Encountered object", StoreError, "an object's name is no path"),
    ("", AwayError, "the store does not answer; check the network and the endpoint"),
)
