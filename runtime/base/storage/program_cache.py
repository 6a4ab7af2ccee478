"""Keeps the programs that commands compile, so that a second start need not compile.

JAX looks each program up by a digest of its text, of the compiler's version and of its
options. This module gives JAX the store, in `~/.cache/diamondc/programs`. JAX's own
store would not do for a default: it trusts any folder, never replaces an entry that a
kill has cut short, and needs file locks to bound its size.

An entry is machine code that will be executed, so it is read only if nobody but the
user can have written it. It also holds the program's constants, which may come from the
data, as a column's mean or the weight of a class does. So only the user may read it,
and a command keeps none under a site's policy, a scheme's own `policy`, or `privacy`.
Batches and the keys of `privacy` are arguments of a program, and never part of it.

One entry for each kind of GPU has the kernels that XLA has chosen by timing them.

Only commands use the cache. A program that calls the Python API keeps JAX as it has set
it up, and so does a user who has set `JAX_COMPILATION_CACHE_DIR`.
"""

import contextlib
import functools
import hashlib
import math
import os
import platform
import stat
import warnings
from pathlib import Path

from diamond.compiler.backend.cores import count_cores
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.base.storage import files
from diamond.runtime.base.system.native_log import drop_lines
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.failures import SetupError

LIMIT_VARIABLE, DEFAULT_GIB = "DIAMONDC_PROGRAM_CACHE_GIB", "1"
_SUFFIX = ".program"
# An entry counts as at least this large. That bounds the number of files, and with it
# the time to list them.
_MIN_ENTRY_BYTES = 2**17
# The fields of `/proc/cpuinfo` that name a processor and its instructions, on x86 and
# on ARM.
_PROCESSOR_FIELDS = ("model name", "flags", "CPU implementer", "CPU part", "Features")
# For some processors, XLA records tuning hints such as `+prefer-no-gather` as if they
# were instructions. On loading the program it then logs, wrongly, that the processor
# lacks them (issue 44565 of openxla/xla).
_FALSE_ALARM = b"Target machine feature +prefer-no-"

# Receives the cache's warnings while a command waits for `open_cache`.
_note: NoteFn | None = None
# This is the user's cache once `open_cache` has opened it.
_opened: ProgramCache | None = None


class ProgramCache:
    """A folder of compiled programs, with the two methods that JAX calls.

    Several processes may share the folder without a lock. An entry appears whole or not
    at all, and one that is deleted too early is only compiled again.
    """

    def __init__(self, folder: Path, max_bytes: int) -> None:
        self._folder, self._max_bytes = folder, max_bytes
        self._room = 0  # The bytes that may be written before the next eviction.

    def get(self, key: str) -> bytes | None:
        """Returns an entry, or None if it is missing or not the user's alone."""
        name = _name_entry(key)
        try:
            with os.fdopen(files.open_regular(self._folder, name), "rb") as file:
                # The open file is checked, since whoever can write to a folder further
                # up could have swapped the cache's folder for another.
                if not _is_private(os.fstat(file.fileno())):
                    return None
                with contextlib.suppress(OSError):  # The folder may be read-only.
                    os.utime(file.fileno())  # The time of its last use orders eviction.
                return file.read()
        except OSError:
            return None

    def put(self, key: str, value: bytes) -> None:
        """Stores an entry, unless it would take over an eighth of the cache."""
        size, batch = max(len(value), _MIN_ENTRY_BYTES), self._max_bytes // 8
        if size > batch:
            return
        # A full disk or a read-only folder costs time, and must not end a run.
        with contextlib.suppress(OSError):
            if size > self._room:
                self._evict(self._max_bytes - batch)
                self._room = batch
            self._room -= size
            with files.open_atomic(self._folder / _name_entry(key)) as file:
                os.fchmod(file.fileno(), 0o600)
                file.write(value)

    def stop_storing(self) -> None:
        """Makes `put` ignore all further entries."""
        self._max_bytes = 0

    def _evict(self, num_bytes: int) -> None:
        """Deletes the entries that were used longest ago, until `num_bytes` remain."""
        files.remove_partials(self._folder)
        entries = []
        for path in self._folder.glob(f"*{_SUFFIX}"):
            with contextlib.suppress(FileNotFoundError):
                status = path.lstat()
                entries.append((status.st_mtime_ns, status.st_size, path))
        for _, size, path in sorted(entries, reverse=True):
            num_bytes -= max(size, _MIN_ENTRY_BYTES)
            if num_bytes < 0:
                path.unlink(missing_ok=True)


def allow_cache(note: NoteFn | None) -> None:
    """Lets `open_cache` act in this process, or with None no longer.

    This is a step of its own because a command imports JAX only once it needs it.
    """
    global _note
    _note = note


def open_cache() -> None:
    """Has JAX use the user's cache from now on, if a command has allowed that."""
    global _opened
    if (note := _note) is not None:
        allow_cache(None)
        _opened = keep_programs_in(files.find_cache_directory() / "programs", note)


def close_cache_if_protected(scheme: Scheme) -> None:
    """Keeps no further programs in the user's cache if a scheme protects its rows.

    The cache may be open already, since a command can set up its devices, or train
    other schemes, before it gets to this one.
    """
    if scheme.policy or scheme.train.privacy:
        allow_cache(None)
        if _opened is not None:
            _opened.stop_storing()


def keep_programs_in(folder: Path, note: NoteFn) -> ProgramCache | None:
    """Has JAX keep its compiled programs in `folder`, and returns that cache or None.

    Raises:
        SetupError: If the limit on the cache's size is no number.
    """
    import jax

    from diamond.compiler.backend.compat.autotuning import keep_autotuning_in
    from diamond.compiler.backend.compat.cache import install_cache
    from diamond.compiler.backend.compat.processes import get_process_index_and_count

    settings, max_bytes = jax.config.values, _read_limit()
    is_off = not max_bytes or not settings["jax_enable_compilation_cache"]
    # XLA writes the dumps that a user asks for only while it compiles.
    is_dumped = "--xla_dump_to" in os.environ.get("XLA_FLAGS", "")
    if is_off or is_dumped or settings["jax_compilation_cache_dir"]:
        return None
    # A service's account may have no home directory. The path is then relative, and no
    # cache is kept.
    if not folder.is_absolute():
        return None
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = folder.stat()
    except OSError:
        return None
    if not _is_private(status):
        note(
            as_warning(
                f"compiled programs are not kept, since others can write to {folder}: "
                f"delete it, or set {LIMIT_VARIABLE}=0 to do without it"
            )
        )
        return None
    # JAX compiles a damaged entry again, which replaces it, so its warning is hidden.
    warnings.filterwarnings("ignore", "Error (reading|writing) persistent compilation")
    cache = ProgramCache(folder, max_bytes)
    # XLA divides the choices among the hosts of a mesh whatever each has kept, and then
    # shares them.
    keep_autotuning_in(cache)
    # JAX stores only what the first process of a mesh compiles, so on their own
    # disks the others would find nothing. The first would then wait for them in a
    # collective, for which gloo allows only 30 seconds.
    if get_process_index_and_count()[1] == 1:
        install_cache(cache, lambda: drop_lines(_FALSE_ALARM))
    return cache


def _read_limit() -> int:
    """Returns the most bytes that a cache may hold."""
    text = os.environ.get(LIMIT_VARIABLE) or DEFAULT_GIB
    with contextlib.suppress(ValueError):
        if 0 <= (num_bytes := float(text) * 2**30) < math.inf:
            return int(num_bytes)
    raise SetupError(
        f"{LIMIT_VARIABLE} is `{text}`: set it to a number, such as 1, or to 0 to keep "
        "no compiled programs"
    )


def _is_private(status: os.stat_result) -> bool:
    """Returns whether a file or folder is the user's, and nobody else may write it."""
    is_shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return status.st_uid == os.geteuid() and not is_shared


def _name_entry(key: str) -> str:
    return hashlib.sha256(f"{_describe_host()}{key}".encode()).hexdigest() + _SUFFIX


@functools.cache
def _describe_host() -> str:
    """Returns what a program depends on beyond JAX's key.

    Machines with different processors may share a home directory, and XLA compiles for
    the instructions and the number of cores that it finds. The release counts because
    JAX's key omits the names by which the certificate recognizes collectives.
    """
    from importlib import metadata

    facts = {platform.machine(), f"{count_cores()} cores"}
    with contextlib.suppress(metadata.PackageNotFoundError):
        facts.add(metadata.version("diamondc"))
    with contextlib.suppress(OSError), Path("/proc/cpuinfo").open() as lines:
        facts.update(line for line in lines if line.startswith(_PROCESSOR_FIELDS))
    return repr(sorted(facts))
