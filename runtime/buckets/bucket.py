"""Lists, reads, writes and deletes the objects below one prefix of a bucket.

Every write is one conditional request. Nothing is uploaded in parts, since obstore, the
library that makes the requests, can put no condition on that, and the parts of a killed
writer would stay and cost money.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from diamond.runtime.buckets import clients
from diamond.runtime.buckets.errors import (
    MissingError,
    SlowError,
    StoreError,
    explain_error,
)
from diamond.runtime.storage import files
from diamond.runtime.storage.bucket_paths import PIECE_BYTES, is_plain_name
from diamond.runtime.system.background import map_in_background

NUM_THREADS = 8
QUICK_SECONDS = 20  # A request that carries little may take this long.
SLOW_BYTES_PER_SECOND = 110_000  # A link of 1 Mbit/s carries this much besides headers.
# After timeouts, a request's time limit grows by at most this factor.
MAX_SLOWDOWN = 16
LOOKUP_SECONDS = 5.0  # Two searches for new credentials are at least this far apart.
MAX_DELETIONS = 1000  # S3 takes so many names in one request.
Version = dict[str, str | None]  # S3 compares `e_tag`, and Google `version`.
T = TypeVar("T")


class Entry(NamedTuple):
    """An object's size in bytes, its time of writing since 1970, and its version."""

    size: int
    modified: float
    version: Version


class Bucket:
    """The objects below one prefix of a bucket. All methods may raise `StoreError`.

    `location` is the prefix as `parse_url` returns it.

    Attributes:
        url: The prefix as the user writes it.
        endpoint: The address of the store, which no message may show.
    """

    def __init__(self, location: Path) -> None:
        self._protocol, self._name, *parts = location.parts
        self._prefix = "".join(f"{part}/" for part in parts)
        self.url = f"{self._protocol}://{self._name}/{self._prefix}".rstrip("/")
        self._clients: dict[int, Any] = {}  # A client has a single time limit.
        self._lock, self._next_lookup, self._slowdown = threading.Lock(), 0.0, 1
        self.endpoint = clients.get_endpoint(self._connect(0))

    def list_folder(self, folder: str = "") -> tuple[dict[str, Entry], set[str]]:
        """Returns the objects and the folders that lie directly in a folder.

        Like all names here, theirs are relative to the prefix.
        """
        path = (self._prefix + folder).rstrip("/")
        listing = self._request("listed", lambda x: x.list_with_delimiter(path or None))
        folders = {x[len(self._prefix) :] for x in listing["common_prefixes"]}
        entries = self._to_entries(listing["objects"], {folder, *folders})
        return entries, set(filter(is_plain_name, folders))

    def list_all(self, folder: str = "") -> dict[str, Entry]:
        """Returns the objects below a folder, at any depth."""
        path = self._prefix + folder or None
        listing = self._request("listed", lambda x: x.list(path).collect())
        paths = (Path(x["path"][len(self._prefix) :]) for x in listing)
        return self._to_entries(listing, {str(y) for x in paths for y in x.parents})

    def _to_entries(self, listing: list[Any], folders: set[str]) -> dict[str, Entry]:
        entries = {x["path"][len(self._prefix) :]: _to_entry(x) for x in listing}
        # Consoles and mounts mark a folder with an empty object of its name.
        return {
            name: entry
            for name, entry in entries.items()
            if is_plain_name(name) and name not in folders
        }

    def find(self, name: str) -> Entry | None:
        """Describes an object, or returns None if there is none."""
        with contextlib.suppress(MissingError):
            return _to_entry(
                self._request("read", lambda x: x.head(self._prefix + name))
            )
        return None

    def read(self, name: str) -> tuple[bytes, Entry]:
        """Returns a small object and its description."""

        def get(client: Any) -> tuple[bytes, Entry]:
            response = client.get(self._prefix + name)
            entry = _to_entry(response.meta)
            return bytes(response.bytes()), entry

        return self._request("read", get)

    def read_clock(self) -> float:
        """Returns the store's own time, in seconds since 1970."""
        return clients.read_clock(self._connect(0), QUICK_SECONDS)

    def download(self, name: str, entry: Entry, path: Path) -> None:
        """Copies one version of an object to a file, which appears only when whole."""
        path.parent.mkdir(parents=True, exist_ok=True)
        options: dict[str, Any] = {"if_match": entry.version["e_tag"]}

        def get(client: Any) -> Any:
            return client.get(self._prefix + name, options=options).bytes()

        with files.open_atomic(path) as file:
            for start in range(0, entry.size, PIECE_BYTES):
                size = min(PIECE_BYTES, entry.size - start)
                options["range"] = start, start + size
                file.write(self._request("read", get, size))

    def write(self, name: str, data: bytes, replaces: Version | None) -> Version:
        """Writes an object on a condition, and returns its new version.

        The object must now have the version `replaces`, or be absent if that is None.
        Otherwise, `ConflictError` is raised.
        """
        mode = {k: v for k, v in replaces.items() if v} if replaces else "create"

        def put(client: Any) -> Version:
            return dict(client.put(self._prefix + name, data, mode=mode))

        return self._request("written", put, len(data))

    def delete(self, names: list[str]) -> None:
        """Deletes those of the objects that exist, in as few requests as possible."""

        def delete_batch(batch: list[str]) -> None:
            paths = [self._prefix + name for name in batch]
            try:
                self._request("cleaned up", lambda x: x.delete(paths))
            except MissingError:
                # Google's client abandons the others at an object that is gone.
                if len(batch) > 1:
                    map_in_background(lambda x: delete_batch([x]), batch, NUM_THREADS)

        for start in range(0, len(names), MAX_DELETIONS):
            delete_batch(names[start : start + MAX_DELETIONS])

    def _request(self, verb: str, send: Callable[[Any], T], size: int = 0) -> T:
        """Calls `send` with a client, and again if more time or new keys may help."""
        may_look_up = True
        while True:
            slowdown, client = self._slowdown, self._connect(size)
            started = time.monotonic()
            try:
                result = send(client)
            except Exception as error:  # obstore raises built-in errors and its own.
                failure = explain_error(error, f"{self.url} cannot be {verb}")
            else:
                # Once the link is fast again, a dead connection should show sooner.
                if (time.monotonic() - started) * SLOW_BYTES_PER_SECOND < size - 2**16:
                    self._slowdown = 1
                return result
            if type(failure) is SlowError and size > 2**16 and slowdown < MAX_SLOWDOWN:
                # The link may be slower still, or shared with other processes.
                self._slowdown = 4 * slowdown
            elif type(failure) is StoreError and may_look_up:
                # A login tool may have replaced the keys, which a client reads only
                # once. Any refusal counts, since that of a HEAD gives no reason.
                may_look_up = False
                if time.monotonic() >= self._next_lookup:
                    self._next_lookup = time.monotonic() + LOOKUP_SECONDS
                    self._clients = {}
            else:
                raise failure

    def _connect(self, size: int) -> Any:
        """Returns a client whose time limit lets `size` bytes through a slow link.

        The limit covers a whole request however well it goes, and all threads share
        the link. Limits rise in large steps, so that there are few clients.
        """
        seconds = QUICK_SECONDS
        while seconds * SLOW_BYTES_PER_SECOND < size * NUM_THREADS * self._slowdown:
            seconds *= 4
        with self._lock:
            known = self._clients
            if seconds not in known:
                known[seconds] = clients.connect(self._protocol, self._name, seconds)
            return known[seconds]


def _to_entry(meta: dict[str, Any]) -> Entry:
    version = {"e_tag": meta["e_tag"], "version": meta["version"]}
    return Entry(meta["size"], meta["last_modified"].timestamp(), version)
