"""Finds the files of a Hugging Face model that hold given parameters.

A large model has its weights in several files, the *shards*, and an index that says
which tensor is in which. Its config has all shapes. A stage of a served pipeline thus
needs only some of the shards, and the coordinator needs none.
"""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import numpy as np

from diamond.dsl.check.pretrained_files import is_downloaded
from diamond.dsl.vocabulary.hub.hugging_face import CONFIG, SINGLE_FILE
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.failures import DataError, as_data_error
from diamond.runtime.hub.pretrained.hugging_face import HEAD, group_tensors
from diamond.runtime.hub.pretrained.hugging_face_params import map_params
from diamond.runtime.weights.downloads import name_matrix
from diamond.runtime.weights.safetensors import read_index


class Shards:
    """The files of weights that belong in the folder of a scheme's `pretrained`.

    Attributes:
        folder: That folder.
        by_parameter: The names of the files, by each parameter's dotted name. It is
            empty for anything but a Hugging Face directory of the built-in transformer,
            since other weights are the only source of their shapes.

    Raises:
        DataError: If the index is corrupt, or lacks a tensor.
    """

    def __init__(self, scheme: Scheme, root: Path) -> None:
        name, model = scheme.train.pretrained, scheme.model
        self.folder = root / (name or "")
        self.by_parameter: dict[str, set[str]] = {}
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
        return _quote(self.list_files(unread))

    def list_absent(self) -> set[str]:
        """Returns the parameters that cannot be loaded, because a file is missing."""
        return {name for name, x in self.by_parameter.items() if x & self._missing}

    def require(self, unread: Collection[str] = ()) -> None:
        """Raises a `DataError` that names each missing file of `list_files`."""
        if missing := self._missing.intersection(self.list_files(unread)):
            raise DataError(
                f"{self.folder} lacks {_quote(missing)}: copy or download the missing "
                "weights to that folder, and run this command again"
            )


def _quote(files: Collection[str]) -> str:
    # The names come from a downloaded index, and may have control characters.
    return ", ".join(f"`{repr(name)[1:-1]}`" for name in sorted(files))


def _map_files(model: Transformer, index: dict[str, str] | None) -> dict[str, set[str]]:
    if index is None:
        return {x.name: {SINGLE_FILE} for x in map_params(replace(model, vocabulary=2))}
    # The scales of a quantized matrix may lie in another file than its codes.
    homes: dict[str, set[str]] = {}
    for name, file in index.items():
        homes.setdefault(name_matrix(name), set()).add(file)
    # Arrays that are filled with their own name are renamed and grouped as the real
    # tensors would be. Their shape is the smallest that fused experts can be split in.
    shape = model.experts or 1, 2, 1
    marks = {name: np.broadcast_to(name, shape) for name in homes}
    groups = group_tensors(model, marks)
    files = {k: {y for x in groups[k] for y in homes[x.flat[0]]} for k in groups}
    # Somebody has to check that a second copy of a tied embedding equals the first.
    # That falls to the last stage, which has both the embedding and the final norm.
    if model.tied and HEAD in index:
        files["norm.scale"] |= homes[HEAD]
    return files
