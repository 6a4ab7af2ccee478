"""Links, verifies and opens the published weight files of an imported PyTorch model.

Its folder's `download/` has the published files, unchanged. They are hard links where
possible, so a program that rewrites the original files changes these too. A file is
therefore compared with its digest in `layout.json` before its first value is read. A
machine that runs one stage of a pipeline thus hashes only that stage's files, and need
not have the others.
"""

import json
import os
import shlex
import shutil
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from diamond.dsl.check.pretrained_files import is_downloaded
from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary.external_models import imported
from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    INDEX_FILE,
    SINGLE_FILE,
)
from diamond.runtime.base.console.gauge import Gauge
from diamond.runtime.base.storage.caches.entries import load_cached
from diamond.runtime.base.storage.caches.rule import stamp_sources
from diamond.runtime.base.weights import safetensors
from diamond.runtime.base.weights.downloads import join_quantized, name_matrix
from diamond.runtime.base.weights.lazy import AbsentTensor, Weights
from diamond.runtime.base.weights.quantized import list_stored
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.core.data.paths import digest_file, is_blob
from diamond.runtime.extensions.external_models.file_names import (
    has_usual_name,
    is_data_file,
)
from diamond.runtime.extensions.external_models.imported.layout import (
    Layout,
    read_layout,
)
from diamond.runtime.failures import DataError, as_data_error

METADATA = {"writer": "diamondc import"}
MAX_UNCACHED_BYTES = 2**26  # Hashing so little takes no time that a cache would save.
_ADVICE = (
    "copy or download the revision that was imported, or import the model again for a "
    "new run"
)


@dataclass(frozen=True)
class Download:
    """One machine's copy of the published files, of which any may be missing.

    Attributes:
        folder: The imported folder.
        layout: Its layout.
        root: The scheme's directory, whose cache keeps the digests of large files.
            Without one, nothing is cached.
        note: Is told the progress of hashing.
    """

    folder: Path
    layout: Layout
    root: Path | None = None
    note: LogFn = no_log
    _verified: set[str] = field(default_factory=set)

    @property
    def path(self) -> Path:
        """The directory of the files."""
        return self.folder / imported.DOWNLOAD_FOLDER

    def list_missing(self, files: Iterable[str]) -> list[str]:
        """Returns those of some files that this machine lacks."""
        with as_data_error(f"{self.path} cannot be read"):
            return sorted(x for x in files if not is_downloaded(self.path / x))

    def require(self, files: Collection[str]) -> None:
        """Raises a `DataError` that names files which are missing or resized."""
        if missing := self.list_missing(files):
            words = shlex.join([*missing, "--local-dir", str(self.path)])
            raise DataError(
                f"{self.path} lacks {format_names(missing)}: copy or download the "
                f"revision that was imported, as with `hf download MODEL {words}`"
            )
        for name in files:
            if (self.path / name).stat().st_size != self.layout.files[name][0]:
                raise DataError(f"{self.path / name} has changed in size: {_ADVICE}")

    def verify(self, files: Iterable[str]) -> None:
        """Works like `require`, but also compares the digests."""
        self.require(names := sorted({*files} - self._verified))
        for name in names:
            path = self.path / name
            size, expected = self.layout.files[name]
            gauge = Gauge(f"hashing {path}", size, self.note, is_link=False)
            digest = partial(digest_file, path, gauge.add)
            if self.root and size > MAX_UNCACHED_BYTES:
                stamps = stamp_sources([path])
                digest = partial(load_cached, self.root, "sha256", stamps, digest)
            if digest() != expected:
                raise DataError(f"{path} has changed since the import: {_ADVICE}")
            self._verified.add(name)


class _VerifiedTensor:
    """Stands in for a published tensor, and calls `verify` before values are read."""

    def __init__(self, verify: Callable[[], None], tensor: Any) -> None:
        self._verify, self._tensor = verify, tensor
        self.stored = list_stored(tensor)  # `release_pages` looks for these.

    def __getattr__(self, name: str) -> Any:
        if name in ("read_codes", "__array__"):
            self._verify()
        # Any other attribute might give access to values that are not verified.
        elif name not in ("shape", "dtype", "nbytes", "format", "has_rows"):
            raise AttributeError(name)
        return getattr(self._tensor, name)

    def __getitem__(self, index: Any) -> Any:
        self._verify()
        return self._tensor[index]


def open_weights(
    folder: Path, root: Path | None = None, note: LogFn = no_log, verifies: bool = True
) -> Weights:
    """Returns the tensors of an imported folder by the graph's names, still unread.

    A tensor that needs a missing file is an `AbsentTensor`. If `verifies`, any other
    raises `DataError` when it is read from a file that has changed. The other arguments
    are those of `Download`.
    """
    layout = read_layout(folder)
    download = Download(folder, layout, root, note)
    needed = layout.list_files(layout.tensors)
    present = {*needed}.difference(download.list_missing(needed))
    download.require(present)
    recipes = {k: x for k, x in layout.tensors.items() if present >= {*x.files} > set()}
    # A tensor is taken only from the files that are verified for it.
    files_of = {name_matrix(key): x.files for x in recipes.values() for key in x.names}
    parts = {
        key: array
        for file in sorted(present)
        for key, array in safetensors.read_tensors(download.path / file).items()
        if file in files_of.get(name_matrix(key), ())
    }
    try:
        stored = join_quantized(parts, layout.config, download.path)
        if not all(x.fits(stored) for x in recipes.values()):
            raise DataError(f"{download.path} does not fit its layout: {_ADVICE}")
    except DataError:
        download.verify(present)  # The likely cause is a changed file, so name that.
        raise
    weights: Weights = {k: AbsentTensor(k, x.shape) for k, x in layout.tensors.items()}
    for name, recipe in recipes.items():
        verify = partial(download.verify, recipe.files if verifies else ())
        weights[name] = recipe.build(stored, partial(_VerifiedTensor, verify))
    return weights | safetensors.read_tensors(folder / SINGLE_FILE)


def write_weights(
    source: Path, to: Path, layout: Layout, own: Weights, note: LogFn
) -> None:
    """Writes `model.safetensors`, and for any recipes `download/` and `layout.json`.

    Args:
        source: The folder of the download.
        to: The new imported folder.
        layout: Its layout, which does not list the files yet.
        own: The tensors that are not to be read from the download.
        note: Is told the progress, and the files that are left out as the user's own.
    """
    safetensors.write_tensors(to / SINGLE_FILE, own, METADATA)
    if not layout.tensors:
        return
    sizes = {x: (source / x).stat().st_size for x in _list_data_files(source, note)}
    gauge = Gauge("hashing the download", sum(sizes.values()), note, is_link=False)
    files = {}
    for name, size in sizes.items():
        path = to / imported.DOWNLOAD_FOLDER / name
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            # A snapshot in Hugging Face's cache consists of symbolic links.
            os.link((source / name).resolve(), path)
        except OSError:  # It is on another file system, or belongs to another user.
            shutil.copyfile(source / name, path)
        files[name] = size, digest_file(path, gauge.add)
    unread = {k: x._replace(files=()) for k, x in layout.tensors.items() if k in own}
    layout = layout._replace(files=files, tensors={**layout.tensors, **unread})
    (to / imported.LAYOUT_FILE).write_text(json.dumps(layout._asdict(), sort_keys=True))


def _list_data_files(source: Path, note: LogFn) -> list[str]:
    """Returns a download's files, without code, pickles or a second set of weights."""
    index = safetensors.read_index(source)
    names = {INDEX_FILE, *index.values()} if index else {SINGLE_FILE}
    others: set[str] = set()
    for path in (*source.glob("*"), *source.glob("additional_chat_templates/*")):
        if is_data_file(path.name) and path.is_file():
            is_own = has_usual_name(path.name) and not is_stray_link(path, source)
            group = names if is_own else others
            group.add(path.relative_to(source).as_posix())
    if left := format_names(sorted(others - names)):
        note(f"`download/` takes only a model's usual files, so exports lack {left}")
    return sorted(names)


def is_stray_link(path: Path, source: Path) -> bool:
    """Returns whether a file is a link to an unrelated file outside the download.

    In a clone, a `LICENSE` may point to the user's keys. The config and the tokenizer
    need no such test, since the library has understood them.
    """
    real_path, real_source = path.resolve(), source.resolve()
    is_inside = real_path.is_relative_to(real_source) or is_blob(real_path, real_source)
    return not is_inside and path.name not in (real_path.name, CONFIG, "tokenizer.json")


def list_last_copies(old: Path, new: Path) -> list[str]:
    """Returns the weights that might be lost if a new import replaced an old one."""
    kept = {digest for _, digest in read_layout(new).files.values()}
    lost = (k for k, (_, x) in read_layout(old).files.items() if x not in kept)
    paths = (old / imported.DOWNLOAD_FOLDER / name for name in lost)
    weights = (x for x in paths if x.suffix == ".safetensors" and x.is_file())
    return [path.name for path in weights if path.stat().st_nlink == 1]


def list_foreign(target: Path) -> list[str]:
    """Returns the paths in a directory that no import has written."""
    own: set[Path] = set()
    weights = target / SINGLE_FILE
    if weights.is_file() and safetensors.read_metadata(weights) == METADATA:
        own = {Path(imported.DOWNLOAD_FOLDER, x) for x in read_layout(target).files}
        own |= {*(x.parent for x in own), *map(Path, imported.MAX_FILE_BYTES)}
    paths = (x for folder in (Path(), *own) for x in (target / folder).glob("*"))
    return sorted(map(str, {x.relative_to(target) for x in paths} - own))
