"""Fills a folder with those files of a model on the Hub that a machine needs.

The folder gets copies of the small files, and links to the weights in the Hub's cache.
The rest of Diamond reads it like any other download. The Hub is asked only for what
neither the folder nor the cache has, so a second start needs no network.
"""

import contextlib
import os
import shlex
import shutil
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from diamond.dsl.vocabulary.external_models.hugging_face import INDEX_FILE, SINGLE_FILE
from diamond.dsl.vocabulary.external_models.names import HubModel
from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.caches.entries import load_cached
from diamond.runtime.base.storage.caches.rule import stamp_sources
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.extensions.external_models.file_names import (
    is_small_file,
    is_weights_file,
)
from diamond.runtime.extensions.external_models.hub import (
    client,
    listing,
    records,
    retries,
)
from diamond.runtime.extensions.external_models.hub.cache import HubCache
from diamond.runtime.extensions.external_models.hub.causes import AbsentHubError
from diamond.runtime.extensions.external_models.hub.listing import HubFile
from diamond.runtime.failures import DataError, as_data_error

MAX_UNCACHED_BYTES = 2**26  # Hashing so little takes no time that a cache would save.


@dataclass(frozen=True)
class HubFolder:
    """One machine's copy of a model on the Hub. Its methods raise `DataError`.

    Attributes:
        model: The repository and its commit.
        path: The folder.
        files: All files that may be fetched, by name.
        note: Is told the progress.
        root: The scheme's directory, whose cache keeps the digests of large files.
            Without one, they are hashed each time.
    """

    model: HubModel
    path: Path
    files: Mapping[str, HubFile]
    note: NoteFn
    root: Path | None = None

    @cached_property
    def _cache(self) -> HubCache:
        return HubCache(self.model, self.note)

    def list_small_files(self) -> list[str]:
        """Returns the configs, the tokenizer, the templates and any index."""
        return sorted(filter(is_small_file, self.files))

    def list_weights(self) -> list[str]:
        """Returns the files of weights, without any second set in another layout."""
        if SINGLE_FILE in self.files:
            return [SINGLE_FILE]
        index = self.path / INDEX_FILE
        errors = (OSError, ValueError, TypeError, KeyError, AttributeError)
        with as_data_error(f"{index} cannot be read", errors):
            names = parse_json(index.read_bytes())["weight_map"].values()
            return [*self._select(check_type(str, name) for name in names)]

    def count_download(self, names: Iterable[str]) -> int:
        """Returns the bytes that `fetch` would download, unless a file is damaged."""
        with as_data_error(f"the files of {self.model.label} cannot be read"):
            return sum(
                self._cache.count_left(file)
                for name, file in self._select(names).items()
                if not file.has_size(self.path / name)
                and not self._cache.list_copies(name, file)
            )

    def fetch(self, names: Collection[str]) -> None:
        """Makes sure that the folder has these files, with the listed digests."""
        self.remove_damaged(names)
        wanted = {}
        with as_data_error(f"{self.path} cannot be written"):
            for name, file in self._select(names).items():
                if (self.path / name).exists():
                    continue
                copies = self._cache.list_copies(name, file)
                if sound := [x for x in copies if self._cache.is_sound(x, name, file)]:
                    self._add(name, sound[0])
                    self._cache.link(name, file)
                else:
                    wanted[name] = file
            if wanted:
                self._download(wanted)

    def _download(self, wanted: Mapping[str, HubFile]) -> None:
        try:
            for name, blob in self._cache.download(wanted):
                self._add(name, blob)
        except AbsentHubError as error:
            missing = [name for name in wanted if not (self.path / name).exists()]
            words = [self.model.repo, *missing, "--revision", self.model.commit]
            raise DataError(
                f"{error}\nyou may also run `hf download {shlex.join(words)} "
                f"--local-dir .` on another machine, and copy the files to {self.path}"
            ) from error

    def check_access(self, names: Iterable[str]) -> None:
        """Fails now if files have to be downloaded, and the model is gated or gone."""
        if self.count_download(names):
            client.check_access(self.model, self.note)

    def remove_damaged(self, names: Iterable[str]) -> None:
        """Takes those of some files out of the folder that have another digest."""
        for name, file in self._select(names).items():
            path = self.path / name
            with as_data_error(f"{path} cannot be checked"):
                if path.exists() and not self._is_sound(name, file):
                    self._set_aside(path, "differs from the Hub's, and is replaced")

    def remove_unlisted(self) -> None:
        """Takes out any config or template that the model does not have."""
        with as_data_error(f"{self.path} cannot be checked"):
            for path in sorted(self.path.rglob("*")):
                name = path.relative_to(self.path).as_posix()
                if is_small_file(name) and name not in self.files:
                    self._set_aside(path, "is not among the Hub's files")

    def _set_aside(self, path: Path, problem: str) -> None:
        # Another process of the same run may have removed it by now.
        with contextlib.suppress(FileNotFoundError):
            if path.is_symlink():
                path.unlink()
            else:  # The user may have written it on purpose.
                path.replace(path.with_name(f"{path.name}.changed"))
                problem += f"; it is kept as `{path.name}.changed`"
        self.note(as_warning(f"{path} {problem}"))

    def _select(self, names: Iterable[str]) -> dict[str, HubFile]:
        try:
            return {name: self.files[name] for name in sorted(names)}
        except KeyError as error:
            raise DataError(
                f"the index of {self.model.label} names {error.args[0]!a:.100}, which "
                "is none of its .safetensors files: choose another commit or model"
            ) from None

    def _is_sound(self, name: str, file: HubFile) -> bool:
        path = self.path / name
        compute = partial(self._cache.hash, path, name, file)
        return file.has_size(path) and self._recall_digest(name, compute) == file.digest

    def _recall_digest(self, name: str, compute: Callable[[], str]) -> str:
        if self.root is None or self.files[name].size <= MAX_UNCACHED_BYTES:
            return compute()
        stamps = stamp_sources([self.path / name])
        return str(load_cached(self.root, "sha256", stamps, compute))

    def _add(self, name: str, source: Path) -> None:
        """Puts a file of the cache, which has just been checked, into the folder."""
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if is_weights_file(name):
            # A link dangles once the cache is cleared. A new one fails if another
            # process was first, or if the file system has none and so needs a copy.
            with contextlib.suppress(OSError):
                if os.path.lexists(path) and not path.exists():
                    path.unlink()
                path.symlink_to(source)
        if not path.exists():
            with source.open("rb") as stream, files.open_atomic(path) as copy:
                shutil.copyfileobj(stream, copy)
        self._recall_digest(name, lambda: self.files[name].digest)


def fetch_small_files(
    model: HubModel, path: Path, note: NoteFn, root: Path | None = None
) -> HubFolder:
    """Returns a model's folder, once that has all that planning a run needs.

    The arguments are those of `HubFolder`.

    Raises:
        DataError: If the Hub does not supply the files, or the model is unusable.
    """
    listed = listing.read_listing(path)
    if listed is None or not listing.is_confirmed(path):
        snapshot = None if listed else records.list_snapshot(model)
        try:
            patience = retries.WHILE_BUSY if listed or snapshot else retries.USUAL
            listed = _obtain_listing(model, patience, note)
            listing.write_listing(path, listed)
        except AbsentHubError:
            if snapshot:
                listed = _choose_files(model, snapshot)
                listing.write_listing(path, listed, is_from_hub=False)
            if listed is None:
                raise
            warning = as_warning(
                f"without the Hub, only a coordinator's word or another program's "
                f"download says that {path} has all of {model.label}"
            )
            note(warning)
    folder = HubFolder(model=model, path=path, files=listed, note=note, root=root)
    folder.remove_unlisted()
    folder.fetch(folder.list_small_files())
    return folder


def _obtain_listing(
    model: HubModel, patience: retries.Patience, note: NoteFn
) -> dict[str, HubFile]:
    """Returns the files that Diamond may fetch, from the Hub or else from its cache."""
    # A commit never changes, so a cached list is not worth a wait. The Hub is still
    # asked first, so that a wrong list from a mirror does not stay for ever.
    cached = records.recall_listing(model)
    try:
        found = client.list_files(model, retries.ONE_TRY if cached else patience, note)
    except DataError:
        if not cached:
            raise
        found = cached
    listed = _choose_files(model, found)
    records.record_listing(model, listed)
    return listed


def _choose_files(model: HubModel, found: Mapping[str, HubFile]) -> dict[str, HubFile]:
    """Returns those of a repository's files that Diamond may fetch."""
    if "adapter_config.json" in found:
        raise DataError(f"`{model.repo}` has an adapter: name a whole model instead")
    chosen = {name: x for name, x in found.items() if listing.is_listable(name, x)}
    if SINGLE_FILE in chosen:
        # `save_pretrained` leaves an old index behind, which `transformers` ignores.
        chosen.pop(INDEX_FILE, None)
    elif INDEX_FILE not in chosen:
        raise DataError(
            f"`{model.repo}` has neither `{SINGLE_FILE}` nor an index of such files, "
            "and GGUF files and pickles are not read: name the original model, or "
            "convert this one with `save_pretrained` of `transformers`"
        )
    return chosen
