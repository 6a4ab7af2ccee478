"""Digests of what decides a curve, by which the journal finds its trials.

The names of the scheme and its file, its comments, links, device and prices decide
nothing, so a comparison for another network trains nothing again.
"""

import hashlib
import json
from collections.abc import Iterable, Sequence
from pathlib import Path

import jax
import numpy as np

from diamond.runtime.checkpoints.identity import describe_run
from diamond.runtime.storage.caches.former_copies import read_inherited_time
from diamond.runtime.storage.caches.seals import read_checksum
from diamond.runtime.system.plugin_errors import list_plugin_files
from diamond.runtime.training.session import Session

# A larger file is known by its size and time of change, as reading it takes too long.
MAX_HASHED_BYTES = 2**30


def hash_training(
    session: Session, root: Path, code: str = "", held_out: str = ""
) -> str:
    """Returns a digest of the settings, data, weights and libraries, but not the seed.

    Args:
        session: What is trained.
        root: The directory that it was opened with.
        code: A digest of the user's Python files.
        held_out: The result of `hash_held_out`, if the caller has it already.
    """
    train, fingerprint = session.scheme.train, session.data.fingerprint
    run = describe_run(session.scheme, "mesh", fingerprint.digests, session.user_parts)
    del run["fields"]["train.seed"], run["versions"]["python"]
    # Stored digests have this number. Raise it only if a release trains differently.
    run["versions"]["diamondc"] = "0.2.0"
    # The digests cover only the shapes of files that are read lazily.
    files = [file.path for file in fingerprint.files.values()]
    if train.pretrained is not None:
        weights = root / train.pretrained
        files += sorted(weights.glob("*")) if weights.is_dir() else [weights]
    parts = [
        *(run["fields"], run["versions"], jax.default_backend()),
        *(train.steps, train.accumulate, repr(train.metrics)),
        *(fingerprint.checksums, held_out or hash_held_out(session)),
        *(hash_files(files), code),
    ]
    digest = hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]
    # Processes differ if each holds the files of its own site.
    return "".join(dict.fromkeys(session.peers.all_gather(digest)))


def hash_held_out(session: Session) -> str:
    """Returns a digest of the held-out examples."""
    digest = hashlib.sha256()
    for name, array in sorted(session.data.held_out().items()):
        digest.update(f"{name} {array.shape}".encode())
        # The same examples may be held in another precision.
        is_integer = array.dtype.kind in "biu"
        digest.update(array.astype(np.int64 if is_integer else np.float32).tobytes())
    return digest.hexdigest()


def hash_files(paths: Iterable[Path]) -> str:
    """Returns a digest of the contents of those paths that are files."""
    digest = hashlib.sha256()
    for path in filter(Path.is_file, paths):
        status = path.stat()
        if status.st_size > MAX_HASHED_BYTES and (checksum := read_checksum(path)):
            # Images that are decoded again get another time, but are the same data.
            version = read_inherited_time(path, checksum) or checksum
            digest.update(f"{status.st_size} {version}".encode())
        elif status.st_size > MAX_HASHED_BYTES:
            digest.update(f"{status.st_size} {status.st_mtime_ns}".encode())
        else:
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()


def hash_plugins(files: Sequence[str]) -> str:
    """Returns a digest of plugins, and of the modules beside them that they import."""
    folders = {Path(file).resolve().parent for file in files}
    return hash_files(sorted({Path(x).resolve() for x in list_plugin_files(folders)}))
