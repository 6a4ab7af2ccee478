"""Describes data files that are read from a bucket by range requests.

An empty file stands in for each in the root, so that patterns find it as usual.
`buckets/ranges.py` provides the values of these types.
"""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple

# So many requests are under way at once, since each spends most of its time waiting.
NUM_REQUESTS = 32


class RemoteFile(NamedTuple):
    """One version of an object.

    Attributes:
        size: Its length in bytes.
        tag: The store's name for the version, its ETag.
        fetch: Returns a count of bytes from an offset, which is its first argument. It
            waits out any outage, and raises `DataError` if the version is gone.
    """

    size: int
    tag: str
    fetch: Callable[[int, int], bytes]


class Remote(NamedTuple):
    """The files of a root that were not downloaded, and a function that does so."""

    files: Mapping[Path, RemoteFile] = {}
    download: Callable[[Collection[Path]], object] = lambda paths: None


ALL_LOCAL = Remote()
