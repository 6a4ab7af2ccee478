"""Keeps sweeps and comparisons of releases up to 0.4.0 valid with a new image cache.

Their journals know a large copy only by its size and time of modification. That copy,
`.diamond/KEY.npy`, may be stale and is never served. But if the new copy turns out to
be equal, it inherits the time. The small record of this, `images-PURPOSE.former`, lies
beside the entry, so that it outlasts both copies when the cache is cleared.
"""

import contextlib
from pathlib import Path

from diamond.runtime.base.storage.caches import rule, seals
from diamond.runtime.core.data.dataset import Framing


def find_former_copy(
    root: Path, version: int, framing: Framing, stamps: dict[Path, rule.Stamp]
) -> Path:
    """Returns the path at which release 0.4.0 has cached these images."""
    sources = [(str(path), x.size, x.mtime_ns) for path, x in stamps.items()]
    form = framing.size if framing == Framing(framing.size) else framing
    key = seals.make_cache_key(repr((version, form, sources)).encode())
    return root / rule.CACHE_DIR / f"{key}.npy"


def inherit_time(copy: Path, former: Path) -> None:
    """Records the time of `former`, or of a copy beside it, if that equals `copy`."""
    # The former key depends on how the command spelled the path to the data.
    others = set(former.parent.glob(f"{'[0-9a-f]' * 16}.npy")) - {former}
    checksum = None
    for path in (former, *sorted(others)):
        with contextlib.suppress(OSError):  # It may be missing, or a colleague's.
            if (status := path.lstat()).st_size != copy.stat().st_size:
                continue
            checksum = checksum or seals.compute_checksum(copy)
            if read_inherited_time(copy, checksum) is not None:
                return
            if seals.compute_checksum(path) == checksum:
                record = _find_record(copy)
                seals.write_sealed_json(record, [checksum, status.st_mtime_ns])
                rule.restrict_access(record, [copy])
                return


def read_inherited_time(copy: Path, checksum: int) -> int | None:
    """Returns the time that a copy with this checksum has inherited, if any."""
    with contextlib.suppress(*rule.READ_ERRORS):
        recorded, mtime_ns = seals.read_sealed_json(_find_record(copy))
        if recorded == checksum:
            return int(mtime_ns)
    return None


def _find_record(copy: Path) -> Path:
    entry = copy.parent
    return entry.with_name(f"{entry.name.rpartition('-')[0]}.former")
