"""Reads byte ranges of the data files in a bucket that are not downloaded whole.

Each request names the version that was listed at the start, so a run never mixes the
tokens of two versions of an object.
"""

import functools
import threading
import time
from pathlib import Path

from diamond.dsl.vocabulary import Scheme
from diamond.runtime.base.storage.bucket_paths import parse_url, show_urls
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.core.data.remote import ALL_LOCAL, NUM_REQUESTS, Remote, RemoteFile
from diamond.runtime.extensions.buckets.bucket import Bucket, Entry
from diamond.runtime.extensions.buckets.data_cache import download_root, read_listing
from diamond.runtime.extensions.buckets.errors import ConflictError, MissingError
from diamond.runtime.failures import DataError, SetupError, UnavailableError

RETRY_SECONDS = 1.0


def open_remote(root: Path, scheme: Scheme, note: NoteFn) -> Remote:
    """Returns those of a scheme's files that `download_root` has left out of `root`."""
    location = parse_url(show_urls(root))
    if location is None or not (listing := read_listing(root, scheme)):
        return ALL_LOCAL
    bucket = Bucket(location)
    slots = threading.Semaphore(NUM_REQUESTS)
    single_slot = threading.Semaphore()

    def fetch(name: str, entry: Entry, offset: int, count: int) -> bytes:
        gate = slots
        while True:
            try:
                with gate:
                    return bucket.read_range(name, entry, offset, count)
            except UnavailableError:
                # The requests may have been too many for the store or the link. Those
                # that have failed take turns, or they could all time out again.
                gate = single_slot
                time.sleep(RETRY_SECONDS)
            except ConflictError, MissingError:
                raise DataError(
                    f"{bucket.url}/{name} has been replaced or deleted during the run: "
                    "restore it, and repeat the command"
                ) from None
            except SetupError as error:
                # A run saves its progress before it ends with this kind of error.
                raise DataError(str(error)) from None

    files = {
        root / name: RemoteFile(x.size, x.tag, functools.partial(fetch, name, x))
        for name, x in listing.items()
    }
    return Remote(files, functools.partial(download_root, location, scheme, note))
