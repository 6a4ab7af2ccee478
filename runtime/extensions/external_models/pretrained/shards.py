"""Finds a scheme's pretrained model, its *base*, and the files of each parameter.

A large model has its weights in several files, the *shards*. Two kinds of base tell the
shape and the files of each tensor without them. A Hugging Face directory for the
built-in transformer has a config and an index, and an imported folder has a graph and a
layout. A stage of a pipeline thus needs only some of the shards, and a coordinator
needs none.
"""

import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from diamond.dsl.check.pretrained_files import is_downloaded
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, SINGLE_FILE
from diamond.dsl.vocabulary.external_models.imported import LAYOUT_FILE, get_folder
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.weights.downloads import name_matrix
from diamond.runtime.base.weights.safetensors import read_index
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.extensions.external_models.imported.download import Download
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.pretrained.fetching import (
    open_hub_folder,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    HEAD,
    group_tensors,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    map_params,
)
from diamond.runtime.failures import DataError, as_data_error


def open_download(scheme: Scheme, root: Path, note: LogFn = no_log) -> Download | None:
    """Returns the published files of an imported model, if its folder lists any."""
    name = get_folder(scheme.model)
    if not (name and os.path.lexists(root / name / LAYOUT_FILE)):
        return None
    return Download(root / name, read_layout(root / name), root, note)


class Shards:
    """The files of weights that belong to a scheme's base.

    Attributes:
        folder: The folder in which they belong.
        download: The files of the imported model, if that is the base. It is not if
            the scheme replaces its weights with those in `pretrained`.
        by_parameter: The names of the files, by each parameter's dotted name. It is
            empty for weights that are the only source of their shapes. It also lacks
            what an import has stored outside the download, which every machine has.

    Raises:
        DataError: If the index or the layout is corrupt, or lacks a tensor.
    """

    def __init__(self, scheme: Scheme, root: Path) -> None:
        name, model = scheme.train.pretrained, scheme.model
        self._scheme = scheme
        self._root = root
        self.folder = root / (name or "")
        self.by_parameter: dict[str, set[str]] = {}
        self.download = None if name else open_download(scheme, root)
        if self.download:
            self.folder = self.download.path
            recipes = self.download.layout.tensors.items()
            self.by_parameter = {key: {*x.files} for key, x in recipes if x.files}
        with as_data_error(f"{self.folder} cannot be read", (OSError, ValueError)):
            has_config = name and (self.folder / CONFIG).exists()
            if has_config and isinstance(model, Transformer):
                self.by_parameter = _map_files(model, read_index(self.folder))
            files = self.list_files()
            self._missing = {x for x in files if not is_downloaded(self.folder / x)}

    def list_files(self, unread: Collection[str] = ()) -> list[str]:
        """Returns the names of the files that hold all parameters but the `unread`."""
        read = (x for name, x in self.by_parameter.items() if name not in unread)
        return sorted(set().union(*read))

    def name_files(self, unread: Collection[str] = ()) -> str:
        """Returns the result of `list_files` as text for the user."""
        return describe_files(self.list_files(unread), self.download)

    def count_download(self, unread: Collection[str] = ()) -> int:
        """Returns how many bytes of `list_files` have yet to come from the Hub."""
        folder = open_hub_folder(self._scheme, self._root, no_log)
        return folder.count_download(self.list_files(unread)) if folder else 0

    def list_absent(self) -> set[str]:
        """Returns the parameters that cannot be loaded, because a file is missing."""
        return {name for name, x in self.by_parameter.items() if x & self._missing}

    def require(self, unread: Collection[str] = ()) -> None:
        """Raises a `DataError` that names each missing file of `list_files`."""
        if missing := self._missing.intersection(self.list_files(unread)):
            words = [*_escape(missing), "--local-dir", str(self.folder)]
            raise DataError(
                f"{self.folder} lacks {describe_files(missing, self.download)}: copy "
                "or download the missing weights to that folder, as with `hf download "
                f"MODEL {shlex.join(words)}`, and run this command again"
            )


class HubShards(NamedTuple):
    """Tells what a machine with an empty cache would download of a base on the Hub.

    Attributes:
        by_parameter: As in `Shards`.
        sizes: The bytes of each file.
    """

    by_parameter: Mapping[str, Collection[str]]
    sizes: Mapping[str, int]

    def count_bytes(self, parts: Sequence[Collection[str]]) -> int:
        """Returns the size of the whole files that some stages need.

        Each of `parts` has the paths of a stage's parameters. Without any, the machine
        holds the whole model.
        """
        names = {path.replace("/", ".") for paths in parts for path in paths}
        held = (
            x for name, x in self.by_parameter.items() if name in names or not parts
        )
        return sum(self.sizes[file] for file in set().union(*held))


def find_hub_shards(scheme: Scheme, root: Path) -> HubShards | None:
    """Returns None unless the base is on the Hub, and all its files' sizes are known.

    This does not contact the Hub. Only a download reports an index with unknown files.
    """
    if not (folder := open_hub_folder(scheme, root, no_log)):
        return None
    sizes = {name: file.size for name, file in folder.files.items()}
    shards = Shards(scheme, root)
    files = set(shards.list_files())
    is_known = files and files <= sizes.keys()
    return HubShards(shards.by_parameter, sizes) if is_known else None


def describe_files(files: Collection[str], download: Download | None) -> str:
    """Returns the quoted names of files, and their size if a download lists it."""
    text = ", ".join(f"`{name}`" for name in _escape(files))
    if download is None:
        return text
    return f"{text} ({format_bytes(sum(download.layout.files[x][0] for x in files))})"


def _escape(files: Collection[str]) -> list[str]:
    # The names come from a downloaded index, and may have control characters.
    return [repr(name)[1:-1] for name in sorted(files)]


def _map_files(model: Transformer, index: dict[str, str] | None) -> dict[str, set[str]]:
    if index is None:
        return {x.name: {SINGLE_FILE} for x in map_params(replace(model, vocabulary=2))}
    # The scales of a quantized matrix may lie in another file than its codes.
    files_of: dict[str, set[str]] = {}
    for name, file in index.items():
        files_of.setdefault(name_matrix(name), set()).add(file)
    # Arrays that are filled with their own name are renamed and grouped as the real
    # tensors would be. Their shape is the smallest that fused experts can be split in.
    shape = model.experts or 1, 2, 1
    marks = {name: np.broadcast_to(name, shape) for name in files_of}
    groups = group_tensors(model, marks)
    files = {k: {y for x in groups[k] for y in files_of[x.flat[0]]} for k in groups}
    # Somebody has to check that a second copy of a tied embedding equals the first.
    # That falls to the last stage, which has both the embedding and the final norm.
    if model.tied and HEAD in index:
        files["norm.scale"] |= files_of[HEAD]
    return files
