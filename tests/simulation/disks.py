"""Gives each host a real folder, whose writes take time. Reads and writes can fail.

The lock of a run, the rotation of checkpoints and the check of their files are real.
Orbax is replaced by one plain file for all arrays, since it has threads of its own. For
speed, a manifest is written by simpler code, without a digest of itself. The helpers of
`storage/files.py` are replaced too, so a small file is written whole or not at all.
"""

# ruff: noqa: PTH108, PTH123

import contextlib
import errno
import fcntl
import functools
import hashlib
import io
import json
import math
import os
import pickle
import threading
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace

import jax
import numpy as np

from diamond.compiler.parallelism.padding import NO_PADDING
from diamond.compiler.program import batches
from diamond.runtime.base.storage import files, lock, presence
from diamond.runtime.core.checkpoints import manifest, orbax_writer
from diamond.runtime.core.checkpoints.regions import RegionReader
from diamond.runtime.federation.network import certificates
from tests.simulation.patches import Patches
from tests.simulation.scheduler import PEOPLE, get_process

ARRAYS_FILE = f"{manifest.STATE_DIR}/arrays"
WRITE_SECONDS = 0.005
_CHANGING_CALLS = "open mkdir rmdir unlink rename replace link write pwrite"


class Disks:
    """The disks of all hosts.

    Args:
        scheduler: Has the clock.
        folder: Has a folder for each host, under the host's name.
        announce: Is told of each change to a file, just before it takes effect.
        note_failed_read: Gets the name of each file whose reading fails.

    Attributes:
        observers: Get the name and the content of each small file that is written.
        full_until: For each host, when its disk has room again.
        reads_until_error: For some hosts and processes, how many reads succeed before
            one fails.
    """

    def __init__(self, scheduler, folder, announce, note_failed_read):
        self._scheduler = scheduler
        self._folder = folder
        self._announce = announce
        self._note_failed_read = note_failed_read
        self._flock = fcntl.flock
        self.observers = []
        self.full_until = defaultdict(float)
        self.reads_until_error = {}

    def install(self, patches):
        patches.replace(files.open_regular, self._open_regular)
        patches.replace(files.read_regular, self._read_regular)
        patches.replace(files.write_atomic, self._write_atomic)
        patches.replace(
            certificates.write_private,
            lambda path, data: self._write_atomic(path.parent, path.name, data),
        )
        locks = defaultdict(threading.Lock)
        patches.replace(files.lock_directory, locks.__getitem__)
        # `rglob` would call the stand-in for `glob`, which knows no `**`.
        glob = Path.glob
        patches.setattr(Path, "rglob", lambda x, pattern: glob(x, f"**/{pattern}"))
        patches.setattr(Path, "glob", lambda *where: iter(presence.glob(*where)))
        patches.call_before(Path, "replace", lambda _, path: self._before_write(path))
        patches.call_before(Path, "unlink", self._before_deletion)
        patches.call_before(os, "pwrite", lambda *_: self._check_room())
        patches.setattr(os, "fsync", lambda descriptor: None)
        patches.setattr(fcntl, "flock", self._poll_for_lock)
        # A lease ages by the real clock. Its owner's pid says enough on a single host.
        patches.setattr(lock, "LEASE_SECONDS", math.inf)

        patches.replace(manifest.read_manifest, self._read_manifest)
        patches.replace(manifest.record_files, _record_files)
        patches.setattr(manifest, "_encode", _encode_manifest)
        inline_pool = contextlib.nullcontext(SimpleNamespace(map=map))
        patches.setattr(manifest, "ThreadPoolExecutor", lambda: inline_pool)
        patches.setattr(orbax_writer, "start_write", self._start_write)
        patches.setattr(orbax_writer, "write_layout", lambda path, names: path.mkdir())
        patches.setattr(orbax_writer, "write_arrays", self._append_arrays)
        patches.setattr(orbax_writer.ocp, "load", self._load)
        patches.setattr(RegionReader, "_read", _read_array)

    def _open_regular(self, directory, name, flags=os.O_RDONLY, **options):
        if not flags & os.O_WRONLY:
            self._before_read(directory, name)
        return os.open(f"{directory}/{name}", flags)

    def _read_regular(self, directory, name, max_bytes):
        self._before_read(directory, name)
        return _read_regular(directory, name)

    def _load(self, path, targets):
        self._before_read(path.parent, ARRAYS_FILE)
        return _load(path, targets)

    def _before_read(self, directory, name):
        """Fails if that is due. The invariants read by other ways, which never fail."""
        process = get_process()
        reader = process if process in self.reads_until_error else process.host
        if reader not in self.reads_until_error or not (directory / name).exists():
            return
        self.reads_until_error[reader] -= 1
        if self.reads_until_error[reader] < 0:
            del self.reads_until_error[reader]
            self._note_failed_read(directory / name)
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(directory / name))

    def _write_atomic(self, directory, name, data):
        content = data if isinstance(data, bytes) else b"".join(data)
        path = directory / name
        self._before_write(path)
        # No other thread runs from here on. The old file may have a hard link.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
        os.write(descriptor, content)
        os.close(descriptor)
        for observer in self.observers:
            observer(path.name, content)

    def _before_write(self, path):
        self._pause(path, f"writes {path.name}")
        self._check_room()

    def _before_deletion(self, path, missing_ok=False):
        if path.name == manifest.NAME and path.exists():
            self._pause(path, f"deletes {path.name}")

    def _pause(self, path, moment):
        """Lets other threads run, one of which may kill this host."""
        if get_process().host != PEOPLE and str(path).startswith(f"{self._folder}/"):
            self._announce(moment)
            self._scheduler.sleep(WRITE_SECONDS)

    def _check_room(self):
        if self.full_until[get_process().host] > self._scheduler.now:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _poll_for_lock(self, descriptor, operation):
        while True:
            try:
                return self._flock(descriptor, operation | fcntl.LOCK_NB)
            except BlockingIOError:
                if operation & fcntl.LOCK_NB:
                    raise
            self._scheduler.sleep(20 * WRITE_SECONDS)

    def _read_manifest(self, directory):
        with manifest._classify_read_errors(directory / manifest.NAME):
            self._before_read(directory, manifest.NAME)
            return read_manifest(directory)

    def _start_write(self, path, arrays, max_bytes, is_shared, padding):
        path.mkdir()
        self._append_arrays(path, arrays, {}, padding)
        return lambda: self._scheduler.sleep(self._scheduler.random.random())

    def _append_arrays(self, path, arrays, rows, padding=NO_PADDING):
        self._check_room()
        arrays = padding.to_true(arrays)
        with open(path.parent / ARRAYS_FILE, "ab", buffering=0) as file:
            pickle.dump({name: np.asarray(x) for name, x in arrays.items()}, file)


@contextlib.contextmanager
def refusing_writes():
    """Keeps the threads that unwind in the block from cleaning up any file."""

    def refuse(*arguments, **options):
        raise OSError(errno.EIO, "the process is gone")

    with Patches.context() as patches:
        patches.setattr(io, "open", refuse)
        # An error here would leave a run's lock open, which a kernel would close.
        patches.setattr(os, "ftruncate", lambda descriptor, size: None)
        for name in _CHANGING_CALLS.split():
            patches.setattr(os, name, refuse)
        yield


def read_manifest(checkpoint):
    """Returns a checkpoint's manifest, and parses equal bytes only once."""
    return _decode_manifest(_read_regular(checkpoint, manifest.NAME))


_decode_manifest = functools.lru_cache(1024)(manifest._decode)


def read_arrays(checkpoint):
    """Returns the arrays in a checkpoint's folder, by name."""
    content = _read_regular(checkpoint, ARRAYS_FILE)
    file = io.BytesIO(content)
    arrays = {}
    while file.tell() < len(content):
        arrays |= pickle.load(file)
    return arrays


def damage_file(path):
    """Changes one byte, which only a digest reveals."""
    if content := bytearray(path.read_bytes()):
        middle = len(content) // 2
        content[middle] = (content[middle] + 1) % 256
        path.write_bytes(content)


def _read_regular(directory, name):
    with io.FileIO(f"{directory}/{name}") as file:
        return file.readall()


def _record_files(directory, select=None):
    content = _read_regular(directory, ARRAYS_FILE)
    digest = hashlib.sha256(content).hexdigest()
    return (manifest.FileRecord(ARRAYS_FILE, len(content), digest),)


def _encode_manifest(content):
    def to_dict(record):
        return {name: getattr(record, name) for name in record.__slots__}

    return json.dumps(content, default=to_dict).encode()


def _load(path, targets):
    arrays = read_arrays(path.parent)
    for name, target in targets.items():
        if isinstance(target, jax.ShapeDtypeStruct):
            arrays[name] = batches.put_global_array(
                arrays[name], target.shape, target.sharding
            )
    return {name: arrays[name] for name in targets}


def _read_array(reader, view, region, dtype):
    """Reads a trained array. No story shards or stacks one, so it is read whole."""
    [source] = view.sources
    array = read_arrays(reader._directory)[source.name]
    return array.reshape([end - start for start, end in region])
