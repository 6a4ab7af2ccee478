"""Translates between a bucket's URL and the local folder that holds a copy of it.

    ~/.cache/diamondc/buckets/OWNER/s3/BUCKET/PREFIX

A bucket is cloud storage, on S3 or Google Cloud Storage. The path above is the copy of
`s3://BUCKET/PREFIX`. In the copy of a run directory, `OWNER` names the process that
works on it. In a copy of training data, it is the word `data`. The rest of Diamond
reads and writes the local path, but messages to the user show the URL.
"""

import os
import re
from pathlib import Path

from diamond.runtime.base.storage.files import UrlError, find_cache_directory

# The second slash is optional, since `Path` collapses the two into one.
_PROTOCOL = re.compile(r"(s3|gs)://?")
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
# Diamond aims to send or fetch at most this many bytes in one request to a bucket. A
# checkpoint's arrays are cut into pieces of this size even on a local disk, so that any
# run can later be copied to a bucket.
PIECE_BYTES = 16 * 2**20


def find_copies() -> Path:
    """Returns the directory of all local copies, which may not exist yet."""
    return find_cache_directory().resolve() / "buckets"


def parse_url(name: str | os.PathLike[str]) -> Path | None:
    """Returns `PROTOCOL/BUCKET/PREFIX`, or None if `name` is no URL of a bucket.

    Raises:
        UrlError: If it is malformed.

    Example:
        >>> parse_url("s3://lab/runs/a/"), parse_url("runs/a")
        (PosixPath('s3/lab/runs/a'), None)
    """
    text = os.fspath(name)
    if not (match := _PROTOCOL.match(text)):
        return None
    bucket, *prefix = text[match.end() :].rstrip("/").split("/")
    if not (_BUCKET.fullmatch(bucket) and all(map(is_plain_name, prefix))):
        # The error does not quote the URL, since the user may have put a secret access
        # key in it.
        raise UrlError(
            f"write a bucket's URL as `{match[1]}://BUCKET/FOLDER`, without `..`, "
            "`//`, a port or a key: credentials and the endpoint come from the "
            "environment"
        )
    return Path(match[1], bucket, *prefix)


def is_copy(path: Path) -> bool:
    """Returns whether a local path lies in the copy of a bucket."""
    return show_urls(path) != str(path)


def is_plain_name(name: str) -> bool:
    """Returns whether a relative path means the same in a bucket and on a disk.

    A disk gives a special meaning to `.`, `..` and an empty name between slashes,
    whereas a bucket takes them literally. Unprintable characters are refused too.
    """
    return name.isprintable() and {"", ".", ".."}.isdisjoint(name.split("/"))


def show_urls(text: object) -> str:
    """Replaces each path of a local copy in a text with its URL.

    Example:
        >>> show_urls(f"{find_copies()}/data/gs/lab/x.npy is empty")
        'gs://lab/x.npy is empty'
    """
    copies = re.escape(str(find_copies()))
    return re.sub(rf"{copies}/[\w-]+/(s3|gs)/", r"\1://", str(text))
