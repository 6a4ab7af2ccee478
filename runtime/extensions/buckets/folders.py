"""Lists, reads and writes whole files in a folder, be it on a disk or in a bucket."""

import contextlib
from pathlib import Path

from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.bucket_paths import parse_url
from diamond.runtime.extensions.buckets.bucket import Bucket
from diamond.runtime.extensions.buckets.errors import ConflictError, MissingError


class Folder:
    """A folder that the user has named. Its methods raise `OSError` or `StoreError`.

    Attributes:
        bucket: The folder's objects, or None on a disk.
        path: Its absolute path, or `PROTOCOL/BUCKET/PREFIX`.
        name: What messages call it.
    """

    def __init__(self, name: str) -> None:
        location = parse_url(name)
        self.bucket = Bucket(location) if location else None
        self.path = location or files.to_local_path(name).resolve()
        self.name = self.bucket.url if self.bucket else str(Path(name))

    def list_sizes(self, folder: str) -> dict[str, int]:
        """Returns the size of each file in a subfolder, by its name in there."""
        if self.bucket:
            return {
                Path(k).name: v.size for k, v in self.bucket.list_all(folder).items()
            }
        # A killed writer leaves a partial file, and a living one is about to rename it.
        files.remove_partials(self.path / folder)
        paths = presence.glob(self.path / folder, "*")
        return {x.name: x.stat().st_size for x in paths if x.suffix != ".partial"}

    def read(self, name: str) -> bytes:
        """Returns a small file, or no bytes if there is none."""
        with contextlib.suppress(MissingError, FileNotFoundError):
            if self.bucket:
                return self.bucket.read(name)[0]
            return (self.path / name).read_bytes()
        return b""

    def write(self, name: str, data: bytes) -> None:
        """Creates or replaces a file atomically. Of two writers, the later one wins."""
        while self.bucket:
            with contextlib.suppress(ConflictError):
                entry = self.bucket.find(name)
                self.bucket.write(name, data, entry.version if entry else None)
                return
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        with files.open_atomic(self.path / name) as file:
            file.write(data)
