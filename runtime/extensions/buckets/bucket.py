"""Lists, reads, writes and deletes the objects below one prefix of a bucket.

Every write is one conditional request, which the store refuses unless the object has
the expected version. Multipart uploads are not used, for two reasons. obstore, the
library that makes the requests, can put no condition on them, and the parts that a
killed writer has uploaded would stay and cost money.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.bucket_paths import PIECE_BYTES, is_plain_name
from diamond.runtime.base.system.background import map_in_background
from diamond.runtime.extensions.buckets import clients
from diamond.runtime.extensions.buckets.errors import (
    AwayError,
    ConflictError,
    MissingError,
    SlowError,
    StoreError,
    explain_error,
)
from diamond.runtime.extensions.buckets.silence import Silence

NUM_THREADS = 8
# A request with little data times out after this many seconds.
QUICK_SECONDS = 20
SMALL_BYTES = 2**16  # Up to this size, a request is quick even on a slow link.
# Larger requests get a time limit that assumes this rate, which is what a link of 1
# Mbit/s carries besides headers.
SLOW_BYTES_PER_SECOND = 110_000
# When a large request times out, its `Bucket` assumes a slower link for the retry and
# for all later requests, until one is fast again. The assumed rate falls by at most
# this factor.
MAX_SLOWDOWN = 16
LOOKUP_SECONDS = 5.0  # Two searches for new credentials are at least this far apart.
# So many objects are deleted at once. S3 takes their names in one request, and Google's
# client makes one request for each, all at the same time.
MAX_DELETIONS = {"s3": 1000, "gs": 10}
NUM_TRIES = 8  # A request that obstore must not repeat is tried this often.
# S3 identifies an object's version by the field `e_tag`, and Google by `version`.
Version = dict[str, str | None]


class Entry(NamedTuple):
    """An object's size in bytes, its time of writing since 1970, and its version."""

    size: int
    modified: float
    version: Version

    @property
    def tag(self) -> str:
        """The ETag, without the quotes that only some answers have."""
        return str(self.version["e_tag"]).strip('"')


class Bucket:
    """The objects below one prefix of a bucket. All methods may raise `StoreError`.

    `location` is the prefix's URL as a relative path, such as `s3/lab/runs` for
    `s3://lab/runs`. `bucket_paths.parse_url` makes it.

    Attributes:
        url: The prefix as the user writes it.
        endpoint: The address of the store. It is never put into a message.
        silence: How long the store has kept its requests waiting.
    """

    def __init__(self, location: Path) -> None:
        self._protocol, self._name, *parts = location.parts
        self._prefix = "".join(f"{part}/" for part in parts)
        self.url = f"{self._protocol}://{self._name}/{self._prefix}".rstrip("/")
        # A client has a single time limit and either repeats its requests or does not,
        # so there is one client for each combination.
        self._clients: dict[tuple[int, bool], Any] = {}
        self.silence = Silence()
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
        # Web consoles and tools that mount a bucket mark a folder with an empty object
        # of the folder's name. Such objects are left out.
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
        with files.open_atomic(path) as file:
            for start in range(0, entry.size, PIECE_BYTES):
                file.write(self.read_range(name, entry, start, PIECE_BYTES))

    def read_range(self, name: str, entry: Entry, start: int, size: int) -> bytes:
        """Returns up to `size` bytes of one version, or raises `ConflictError`."""
        if (size := min(size, entry.size - start)) <= 0:
            return b""
        options = {"if_match": entry.version["e_tag"], "range": (start, start + size)}

        def get(client: Any) -> tuple[Entry, bytes]:
            response = client.get(self._prefix + name, options=options)
            return _to_entry(response.meta), bytes(response.bytes())

        found, data = self._request("read", get, size)
        # A store or a proxy may have ignored the condition.
        if found.version["e_tag"] and found.tag != entry.tag:
            raise ConflictError(f"{self.url} cannot be read: it has just been changed")
        return data

    def write(self, name: str, data: bytes, replaces: Version | None) -> Version:
        """Writes an object on a condition, and returns its new version.

        The object must now have the version `replaces`, or be absent if that is None.
        Otherwise, `ConflictError` is raised.
        """
        mode = {k: v for k, v in replaces.items() if v} if replaces else "create"

        def put(client: Any) -> Version:
            return dict(client.put(self._prefix + name, data, mode=mode))

        return self._request("written", put, len(data))

    def delete(
        self, names: list[str], confirm: Callable[[], None] | None = None
    ) -> None:
        """Deletes those of the objects that exist, in as few requests as possible.

        `confirm` is called right before each request, and may raise to prevent it.
        """

        def delete_batch(batch: list[str]) -> None:
            paths = [self._prefix + name for name in batch]
            try:
                self._request("cleaned up", lambda x: x.delete(paths), confirm=confirm)
            except MissingError:
                # Google's client gives up the rest of a batch at the first object that
                # is missing, so each object is deleted by itself.
                if len(batch) > 1:
                    map_in_background(lambda x: delete_batch([x]), batch, NUM_THREADS)

        size = MAX_DELETIONS[self._protocol]
        for start in range(0, len(names), size):
            delete_batch(names[start : start + size])

    def _request[T](
        self,
        verb: str,
        send: Callable[[Any], T],
        size: int = 0,
        confirm: Callable[[], None] | None = None,
    ) -> T:
        """Calls `send` with a client, and retries if more time or a new login helps.

        `confirm` must precede every attempt. If it is given, obstore's own retries are
        therefore turned off, and this method makes them instead.
        """
        may_look_up, num_tries = True, 0
        while True:
            slowdown, client = self._slowdown, self._connect(size, confirm is None)
            if confirm:
                confirm()
            started, num_tries = time.monotonic(), num_tries + 1
            try:
                with self.silence.measure(is_small=size <= SMALL_BYTES):
                    result = send(client)
            except Exception as error:  # obstore raises built-in errors and its own.
                failure = explain_error(error, f"{self.url} cannot be {verb}")
            else:
                # A large request has been faster than `SLOW_BYTES_PER_SECOND`. Time
                # limits that earlier timeouts have lengthened are therefore reset, so
                # that a dead connection is noticed sooner.
                seconds = time.monotonic() - started
                if seconds * SLOW_BYTES_PER_SECOND < size - SMALL_BYTES:
                    self._slowdown = 1
                return result
            if confirm and isinstance(failure, AwayError) and num_tries < NUM_TRIES:
                continue
            is_slow = type(failure) is SlowError and size > SMALL_BYTES
            if is_slow and slowdown < MAX_SLOWDOWN:
                # The link may be slower than assumed, or shared with other processes,
                # so the request is repeated with a longer time limit.
                self._slowdown = 4 * slowdown
            elif type(failure) is StoreError and may_look_up:
                # The credentials may have expired, and a login tool may have written
                # new ones. A client reads them only once, so the clients are made anew
                # and the request is repeated once. Expired credentials cannot always be
                # recognized: the answer to a HEAD request, for example, has no body
                # that names the cause. So every plain `StoreError` gets this retry.
                may_look_up = False
                if time.monotonic() >= self._next_lookup:
                    self._next_lookup = time.monotonic() + LOOKUP_SECONDS
                    self._clients = {}
            else:
                raise failure

    def _connect(self, size: int, retries: bool = True) -> Any:
        """Returns a client whose time limit lets `size` bytes through a slow link.

        The limit applies to the whole request, even while data is flowing, and it
        assumes that all threads share the link. Each limit needs a client of its own,
        so limits rise by factors of four to keep the clients few.
        """
        seconds = QUICK_SECONDS
        while seconds * SLOW_BYTES_PER_SECOND < size * NUM_THREADS * self._slowdown:
            seconds *= 4
        with self._lock:
            known, key = self._clients, (seconds, retries)
            if key not in known:
                known[key] = clients.connect(self._protocol, self._name, *key)
            return known[key]


def _to_entry(meta: dict[str, Any]) -> Entry:
    version = {"e_tag": meta["e_tag"], "version": meta["version"]}
    return Entry(meta["size"], meta["last_modified"].timestamp(), version)
