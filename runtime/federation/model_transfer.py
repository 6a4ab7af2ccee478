"""Brings the files of an imported model from the coordinator to a site.

An imported model is a pretrained model that the scheme loads from a folder. The
coordinator offers a *listing* of that folder, which has the size and the digest of each
file. A site that lacks the model requests the files part by part, into a hidden folder.
That folder gets its final name only once all digests match the listing.
"""

import os
import re
import secrets
import shutil
from pathlib import Path
from typing import Any

import numpy as np

from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.hub.imported import MAX_FILE_BYTES, REQUIRED_FILES
from diamond.runtime.actors.messages import is_count
from diamond.runtime.actors.transports.interface import Link
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.paths import is_hidden
from diamond.runtime.failures import SetupError, format_reason
from diamond.runtime.federation.expectations import Expected
from diamond.runtime.federation.protocol import Fetch, FilePart, refuse, require
from diamond.runtime.hub.imported.folder import Listing, digest_model, list_model_files
from diamond.runtime.storage import files

PIECE_BYTES = 4 * 2**20


def mark_scheme(text: str, listing: Listing) -> str:
    """Appends a model's digest to a scheme, so that consent covers its files."""
    return f"{text}\n# {digest_model(listing)}\n" if listing else text


def expect_fetch(listing: Listing, token: str = "") -> Expected:
    """Returns the request for a part of a file that a site may send next.

    The request has to quote the random token of the previous part. A site thus cannot
    ask for parts faster than it reads them, which would fill the coordinator's memory.
    """
    fields = {"name": list(listing).__contains__, "start": is_count, "token": token}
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
    """Reads the files that a coordinator offers, or raises `PolicyError`."""
    listing = {}
    for name, entry in value.items() if type(value) is dict else ():
        match entry:
            case [size, str(digest)] if re.fullmatch("[0-9a-f]{64}", digest):
                if is_count(size, MAX_FILE_BYTES.get(name, -1)):
                    listing[name] = size, digest
    is_sound = listing.keys() >= {*REQUIRED_FILES} and len(listing) == len(value)
    require(value is None or is_sound, "the storing of files that are no model's")
    return listing


def has_model(root: Path, folder: str, listing: Listing) -> bool:
    """Returns True if `folder` has the listed files, and False if it does not exist.

    This raises `SetupError` if the folder has other files, or may not be created.
    """
    path = root / folder
    if not os.path.lexists(path):
        # The folder's name comes from the coordinator, which the site does not trust. A
        # path that leads outside `root` is refused. So is a hidden directory, because
        # another program might take a `config.json` in it for its own settings.
        is_plain = not any(map(is_hidden, Path(folder).parts))
        if is_plain and path.resolve().is_relative_to(root.resolve()):
            return False
        raise SetupError(f"{path} is hidden or leads outside: ask for another `folder`")
    if (own := list_model_files(root, folder)) != listing:
        name, _ = min(own.items() ^ listing.items())
        raise SetupError(
            f"{path} differs from the coordinator's model in `{name}`: move that "
            "folder away, and join again to get the coordinator's"
        )
    return True


def fetch_model(link: Link, to: Path, listing: Listing, site: int, note: LogFn) -> None:
    """Downloads a model, and creates the folder `to` once all its files are whole.

    A download that breaks off is resumed by the next call.
    """
    partial = to.with_name(f".{to.name}.{digest_model(listing)[:16]}.{site}.partial")
    try:
        files.make_directory(partial)
        _download(link, partial, listing, note)
        if list_model_files(partial) != listing:
            shutil.rmtree(partial)
            raise SetupError("the model arrived with another digest: join again")
        # When several sites are tried out on one machine, they may share this
        # directory, and another site may have finished the same download first.
        with files.lock_directory(to.parent):
            if has_model(to.parent, to.name, listing):
                shutil.rmtree(partial)
            else:
                files.rename(partial, to)
    except ConnectionError:
        raise
    except OSError as error:
        raise SetupError(f"{to} cannot be written: {format_reason(error)}") from error


def _download(link: Link, folder: Path, listing: Listing, note: LogFn) -> None:
    """Requests the bytes that the files in `folder` still lack, and appends them."""
    total, token = sum(size for size, _ in listing.values()), ""
    done = sum(path.lstat().st_size for path in folder.iterdir())
    if total - done > shutil.disk_usage(folder).free:
        raise SetupError(
            f"the model needs {format_bytes(total)}: make room on the disk"
        )
    for name, (size, _) in listing.items():
        descriptor = files.open_regular(folder, name, os.O_WRONLY | os.O_CREAT)
        with os.fdopen(descriptor, "ab") as file:
            for start in range(file.tell(), size, PIECE_BYTES):
                link.send(Fetch(name, start, token))
                piece, length = link.receive(), min(PIECE_BYTES, size - start)
                fits = piece.layouts == [("uint8", (length,))]
                if not (isinstance(piece, FilePart) and fits):
                    refuse(f"the storing of another `{name}`")
                token = piece.token[:16]
                done += file.write(piece.arrays[0].data)
                if 10 * done // total > 10 * (done - length) // total:
                    note(f"model: got {format_bytes(done)} of {format_bytes(total)}")
            file.flush()
            files.sync(descriptor)
