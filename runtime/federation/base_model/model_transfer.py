"""Brings the files of an imported model from the coordinator to a site.

An imported model is a pretrained model that the scheme loads from a folder. The
coordinator offers a *listing* of that folder, which has the size and the digest of each
file. A site that lacks the model requests the files part by part, into a hidden folder.
They get their final place only once all digests match the listing.

The folder's `download/` is not in that listing, but in the folder's layout. A site
fetches what it needs of it afterwards, in the same way (`site/model_files.py`). The
small files of any other pretrained model travel likewise (`small_files.py`).
"""

import hashlib
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.external_models.imported import (
    DOWNLOAD_FOLDER,
    GRAPH_FILE,
    MAX_FILE_BYTES,
    REQUIRED_FILES,
)
from diamond.runtime.actors.messages import is_count
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.base.storage import files, presence
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.data.paths import is_hidden
from diamond.runtime.extensions.external_models.imported.folder import (
    Listing,
    digest_model,
    list_model_files,
)
from diamond.runtime.failures import SetupError, format_reason
from diamond.runtime.federation.messages.expectations import Expected
from diamond.runtime.federation.messages.protocol import (
    Fetch,
    FilePart,
    refuse,
    require,
)

PIECE_BYTES = 4 * 2**20
# A site asks for the files in the `start` of `lora` as if they were in this folder.
ADAPTERS_FOLDER = "adapters"


def mark_scheme(text: str, listing: Listing) -> str:
    """Appends a model's digest to a scheme, so that consent covers its files."""
    return f"{text}\n# {digest_model(listing)}\n" if listing else text


def expect_fetch(names: Iterable[str], token: str = "") -> Expected:
    """Returns the request for a part of a file that a site may send next.

    The request has to quote the random token of the previous part. A site thus cannot
    ask for parts faster than it reads them, which would fill the coordinator's memory.
    """
    fields = {"name": list(names).__contains__, "start": is_count, "token": token}
    return Expected(Fetch.kind, fields)


def read_piece(path: Path, start: int) -> FilePart:
    """Reads a part of a file, or raises `ValueError` with a reason to drop the site."""
    try:
        with path.open("rb") as file:
            piece = np.frombuffer(os.pread(file.fileno(), PIECE_BYTES, start), np.uint8)
    except OSError as error:
        raise ValueError(f"cannot get `{path.name}`: {error.strerror}") from error
    return FilePart(secrets.token_hex(8), [piece])


def parse_listing(value: Any) -> Listing:
    """Reads the offered files of an imported model, or raises `PolicyError`."""
    listing = parse_entries(value, lambda name: MAX_FILE_BYTES.get(name, -1))
    is_complete = value is None or listing.keys() >= set(REQUIRED_FILES)
    require(is_complete, "the storing of files that are no model's")
    return listing


def parse_entries(value: Any, get_max_bytes: Callable[[str], int]) -> Listing:
    """Reads offered files, and raises `PolicyError` for one beyond its name's limit."""
    listing = {}
    for name, entry in value.items() if type(value) is dict else ():
        match entry:
            case [size, str(digest)] if re.fullmatch("[0-9a-f]{64}", digest):
                if is_count(size, get_max_bytes(name)):
                    listing[name] = size, digest
    is_sound = type(value) is dict and len(listing) == len(value)
    require(value is None or is_sound, "the storing of files that are no model's")
    return listing


def may_create(root: Path, folder: str) -> bool:
    """Returns whether a site may put a model into a folder that the coordinator names.

    The site does not trust that name, so the path must lead below `root`. It must not
    be hidden, or another program might take a `config.json` there for its own settings.
    """
    is_plain = not any(map(is_hidden, Path(folder).parts))
    return is_plain and root.resolve() in (root / folder).resolve().parents


def has_model(root: Path, folder: str, listing: Listing) -> bool:
    """Returns True if `folder` has the listed files, and False if it has none.

    This raises `SetupError` if the folder has other files, or may not be created.
    """
    path = root / folder
    # The user may have downloaded the weights before the site has joined.
    names = {x.name for x in presence.glob(path, "*")}
    is_vacant = path.is_dir() and names <= {DOWNLOAD_FOLDER}
    if is_vacant or not os.path.lexists(path):
        if may_create(root, folder):
            return False
        raise SetupError(f"{path} is hidden or leads outside: ask for another `folder`")
    if not os.path.lexists(path / GRAPH_FILE):
        raise SetupError(
            f"{path} is not an imported model: move it away, or if it is the model's "
            f"download, move all that it has to {path / DOWNLOAD_FOLDER}"
        )
    if (own := list_model_files(root, folder)) != listing:
        name, _ = min(own.items() ^ listing.items())
        raise SetupError(
            f"{path} differs from the coordinator's model in `{name}`: move that "
            "folder away, and join again to get the coordinator's"
        )
    return True


@dataclass
class Fetcher:
    """Fetches a model's files over one connection, and resumes what has broken off.

    Attributes:
        link: The connection to the coordinator.
        folder: The place of the model's folder at this site.
        listing: The offered files.
        site: The site's index, which keeps sites that share a directory apart.
        note: Is told the progress.
        source: What precedes the files' names in a request.
    """

    link: Link
    folder: Path
    listing: Listing
    site: int
    note: LogFn
    source: str = ""
    _token: str = ""

    def fetch_model(self) -> None:
        """Fetches the offered files, and creates the folder once all are whole."""
        self._fetch(self.listing, self._name_partial(self.folder.parent), Path())

    def fetch_folder(self, folder: Path, listing: Listing, source: str = "") -> None:
        """Fetches the files of another folder over the same connection."""
        other = replace(self, folder=folder, listing=listing, source=source)
        other.fetch_model()
        self._token = other._token

    def fetch_download(self, wanted: Listing) -> None:
        """Adds files to the folder's download, and drops the parts of any others."""
        # The download may have a disk of its own, so its parts are kept inside it.
        partial = self._name_partial(self.folder / DOWNLOAD_FOLDER)
        if wanted or partial.exists():
            self._fetch(wanted, partial, Path(DOWNLOAD_FOLDER))

    def _name_partial(self, parent: Path) -> Path:
        digest = digest_model(self.listing)[:16]
        return parent / f".{self.folder.name}.{digest}.{self.site}.partial"

    def _fetch(self, wanted: Listing, partial: Path, subfolder: Path) -> None:
        to = self.folder / subfolder
        try:
            files.make_directory(partial)
            self._download(wanted, partial, subfolder)
            for name, (_, digest) in wanted.items():
                _check_arrival(partial / name, digest)
            # When several sites are tried out on one machine, they may share this
            # directory, and another site may have finished the same download first.
            with files.lock_directory(partial.parent):
                _move_files(wanted, partial, to)
        except ConnectionError:
            raise
        except OSError as error:
            reason = format_reason(error)
            raise SetupError(f"{to} cannot be written: {reason}") from error

    def _download(self, wanted: Listing, partial: Path, subfolder: Path) -> None:
        """Requests the bytes that the files in `partial` lack, and appends them."""
        total = sum(size for size, _ in wanted.values())
        done = sum(x.lstat().st_size for x in partial.iterdir() if x.name in wanted)
        if total - done > shutil.disk_usage(partial).free:
            raise SetupError(
                f"the model needs {format_bytes(total)}: make room on the disk"
            )
        for name, (size, _) in wanted.items():
            files.make_directory((partial / name).parent)
            descriptor = files.open_regular(partial, name, os.O_WRONLY | os.O_CREAT)
            with os.fdopen(descriptor, "ab") as file:
                for start in range(file.tell(), size, PIECE_BYTES):
                    path = Path(self.source, subfolder, name)
                    self.link.send(Fetch(str(path), start, self._token))
                    piece = self.link.receive()
                    length = min(PIECE_BYTES, size - start)
                    fits = piece.layouts == [("uint8", (length,))]
                    if not (isinstance(piece, FilePart) and fits):
                        refuse(f"the storing of another `{name}`")
                    self._token = piece.token[:16]
                    done += file.write(piece.arrays[0].data)
                    is_new_tenth = 10 * done // total > 10 * (done - length) // total
                    if is_new_tenth and total > PIECE_BYTES:
                        share = f"{format_bytes(done)} of {format_bytes(total)}"
                        self.note(f"model: got {share}")
                file.flush()
                files.sync(descriptor)


def _check_arrival(path: Path, digest: str) -> None:
    """Deletes a fetched file and raises `SetupError`, unless it has this digest."""
    with path.open("rb") as file:
        if hashlib.file_digest(file, "sha256").hexdigest() != digest:
            path.unlink()
            raise SetupError(f"`{path.name}` arrived with another digest: join again")


def _move_files(names: Iterable[str], partial: Path, to: Path) -> None:
    """Moves fetched files to their place, where they replace nothing."""
    if not os.path.lexists(to):
        files.rename(partial, to)
        return
    for name in names:
        if not os.path.lexists(to / name):
            (to / name).parent.mkdir(exist_ok=True)
            files.rename(partial / name, to / name)
    shutil.rmtree(partial)
