"""Downloads files into the Hub's cache, which Diamond shares with other programs.

A repository's folder there has each file's bytes in `blobs/DIGEST`, and a link to them
in `snapshots/COMMIT/NAME`. The library's `hf_hub_download` is not used to fill it. That
compares no digest, and discards an unfinished file when its process ends, which on a
home's link may be half an hour's work.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from diamond.dsl.diagnostics.wording import format_bytes, format_count
from diamond.dsl.vocabulary.external_models.names import HubModel
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.base.storage import files
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.extensions.external_models.hub import client, records, retries
from diamond.runtime.extensions.external_models.hub.causes import UnreachableError
from diamond.runtime.extensions.external_models.hub.listing import HubFile
from diamond.runtime.failures import DataError, as_data_error

PAUSE_SECONDS = 8.0  # the most time between two notes
_ROOM_ADVICE = (
    "make room there, or set HF_HUB_CACHE to a folder on another disk, and run this "
    "command again"
)


@dataclass
class HubCache:
    """The cached files of one model.

    Attributes:
        model: The repository and its commit.
        note: Is told the progress.
    """

    model: HubModel
    note: NoteFn
    _has_begun: bool = False

    def list_copies(self, name: str, file: HubFile) -> list[Path]:
        """Returns the cached files that may be this one, without reading them."""
        # Where links do not work, the library keeps the bytes in the snapshot itself.
        places = (self._locate_blob(file), self._locate_link(name))
        return sorted({path.resolve() for path in places if file.has_size(path)})

    def count_left(self, file: HubFile) -> int:
        """Returns how much of a file an earlier download has not brought."""
        with contextlib.suppress(OSError):
            return max(file.size - self._locate_partial(file).stat().st_size, 0)
        return file.size

    def download(self, wanted: Mapping[str, HubFile]) -> Iterator[tuple[str, Path]]:
        """Yields the name and the place of each file, once its digest is right.

        Raises:
            DataError: If the disk is full, or the Hub does not supply a file.
        """
        blobs = records.locate_cache(self.model.repo) / "blobs"
        with as_data_error(f"{blobs} cannot be written", hint=_ROOM_ADVICE):
            blobs.mkdir(parents=True, exist_ok=True)
            left = {name: self.count_left(file) for name, file in wanted.items()}
            num_left = sum(left.values())
            disk = shutil.disk_usage(blobs)
            if disk.total and num_left > disk.free:
                raise DataError(
                    f"{self.model.label} needs {format_bytes(num_left)} more in "
                    f"{blobs.parent}, which has {format_bytes(disk.free)} free: "
                    f"{_ROOM_ADVICE}"
                )
            self.note(
                f"downloading {format_count(len(wanted), 'file')} of "
                f"{self.model.label}, {format_bytes(num_left)} to go"
            )
            total = sum(file.size for file in wanted.values())
            gauge = Gauge("downloading", total, self.note, longest_pause=PAUSE_SECONDS)
            gauge.skip(total - num_left)
            for name, file in wanted.items():
                blob = self._locate_blob(file)
                with self._lock(name, file):
                    # Another process on this machine may have fetched it meanwhile.
                    if self.is_sound(blob, name, file):
                        gauge.skip(left[name])
                    else:
                        self._download_file(name, file, gauge)
                    self.link(name, file)
                yield name, blob
        client.record_if_main(self.model, self.note)

    def link(self, name: str, file: HubFile) -> None:
        """Puts a cached file into the snapshot of this commit, unless it is there."""
        # Only other programs need this link, and not every file system has links.
        with contextlib.suppress(OSError):
            if not (link := self._locate_link(name)).exists():
                link.parent.mkdir(parents=True, exist_ok=True)
                link.unlink(missing_ok=True)
                link.symlink_to(os.path.relpath(self._locate_blob(file), link.parent))

    def is_sound(self, path: Path, name: str, file: HubFile) -> bool:
        """Reads `path`, and returns whether it has the bytes of the file `name`."""
        return file.has_size(path) and self.hash(path, name, file) == file.digest

    def hash(self, path: Path, name: str, file: HubFile) -> str:
        """Returns the digest of `path`, with notes if that takes long."""
        gauge = Gauge(
            f"checking {name}",
            file.size,
            self.note,
            is_link=False,
            longest_pause=PAUSE_SECONDS,
        )
        return file.hash(path, gauge.add)

    @contextlib.contextmanager
    def _lock(self, name: str, file: HubFile) -> Iterator[None]:
        """Keeps other processes from appending to the same unfinished file."""
        blobs = self._locate_blob(file).parent
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(files.hold_claim(blobs, file.digest, waits=False))
            except BlockingIOError:
                self.note(f"waiting for any other process that downloads `{name}`")
                stack.enter_context(files.hold_claim(blobs, file.digest))
            yield

    def _download_file(self, name: str, file: HubFile, gauge: Gauge) -> None:
        partial = self._locate_partial(file)
        for is_last_try in (False, True):
            self._complete(name, file, gauge)
            if self.is_sound(partial, name, file):
                break
            partial.unlink()
            if is_last_try:
                raise DataError(
                    f"`{name}` of {self.model.label} has arrived twice with another "
                    "digest: check any mirror or proxy, and for an imported model, "
                    "that `source` is the commit that was imported"
                )
            self.note(f"`{name}` has arrived damaged, and is fetched again")
            gauge.skip(-file.size)
        files.rename(partial, self._locate_blob(file))
        with contextlib.suppress(OSError):  # The snapshot may have a damaged copy.
            self._locate_link(name).unlink()

    def _complete(self, name: str, file: HubFile, gauge: Gauge) -> None:
        """Appends what an unfinished file lacks, over any number of connections."""
        failures = retries.Retries(self.note)
        with self._locate_partial(file).open("ab") as stream:
            while (start := stream.tell()) < file.size:
                try:
                    for chunk in client.iter_bytes(self.model, name, start, file.size):
                        gauge.add(stream.write(chunk))
                        self._has_begun = True
                        failures.reset()
                except UnreachableError as error:
                    # One that cannot begin fails soon, while its user is still there.
                    has_begun = self._has_begun or start > 0
                    patience = retries.OVERNIGHT if has_begun else retries.USUAL
                    failures.wait(error, patience)
            stream.flush()
            files.sync(stream.fileno())

    def _locate_blob(self, file: HubFile) -> Path:
        return records.locate_cache(self.model.repo) / "blobs" / file.digest

    def _locate_partial(self, file: HubFile) -> Path:
        return self._locate_blob(file).with_suffix(".diamond.incomplete")

    def _locate_link(self, name: str) -> Path:
        return records.locate_snapshot(self.model) / name
