"""Loads the frozen parameters that a checkpoint omits from the pretrained model.

The coordinator of a served pipeline need not have that model, the *base*. Its
checkpoints then hold only what was trained, and their metadata has the digests of the
rest. Whoever needs the whole model reads the rest from a copy with those digests.
"""

import contextlib
import os
from pathlib import Path
from typing import Any, NamedTuple

from diamond.compiler.kernels.quantized_matmul.packing import Packing
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.external_models.imported import KEPT_FOLDER, get_folder
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.storage.files import read_regular
from diamond.runtime.base.storage.run_layout import INPUTS_FILE, MAX_INPUTS_BYTES
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.base.weights.downloads import read_weights
from diamond.runtime.base.weights.lazy import LazyTensor, Weights, defer_mapped
from diamond.runtime.base.weights.quantize import pack_lazily
from diamond.runtime.base.weights.safetensors import READ_ERRORS
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.extensions.external_models.imported.download import (
    Download,
    open_weights,
)
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.pretrained.digests import (
    BaseWeights,
    UnequalBaseError,
)
from diamond.runtime.extensions.external_models.pretrained.fetching import (
    fetch_base,
    open_hub_folder,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    from_hugging_face,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    IMPORTED_KEY,
)
from diamond.runtime.extensions.external_models.pretrained.shards import Shards
from diamond.runtime.extensions.external_models.pretrained.start import add_tokens
from diamond.runtime.failures import DataError, Failure, as_data_error

OMITTED = "omitted"


class Omitted(NamedTuple):
    """What a checkpoint's metadata says under `OMITTED`. The field names are stored.

    Attributes:
        root: The folder of the scheme when the checkpoint was saved.
        vocabulary: The number of the model's tokens, of which the base may lack some.
            It is 0 for an imported model, which cannot gain any.
        digests: The pinned digest of each omitted parameter, by its dotted name.
        dtypes: The type in which the run has held each.
    """

    root: str
    vocabulary: int
    digests: dict[str, str]
    dtypes: dict[str, str]

    def open(
        self,
        scheme: Scheme,
        run_dir: Path,
        packings: dict[str, Any],
        note: NoteFn = no_log,
    ) -> Weights:
        """Returns the omitted parameters by their dotted names, each `Deferred`.

        They are rounded as the sites have rounded them, by the checkpoint's `packings`.
        What this machine lacks of a base on the Hub is fetched, and `note` is told so.

        Raises:
            DataError: If the base or one of its files is missing or corrupt.
            UnequalBaseError: If it has other weights than the run was trained on.
        """
        if find_hub_model(scheme):
            self._fetch(scheme, self._choose_root(scheme, run_dir), note)
        tensors = self._find(scheme, run_dir)
        opened = {}
        for name, dtype in self.dtypes.items():
            tensor = tensors[name]
            if fields := packings.get(name.replace(".", "/")):
                tensor = pack_lazily(tensor, Packing(*fields))
            opened[name] = defer_mapped(tensor, dtype)
        return opened

    def count_download(self, scheme: Scheme, run_dir: Path, note: NoteFn) -> int:
        """Returns the bytes of weights that `open` would fetch from the Hub."""
        if not find_hub_model(scheme):
            return 0
        root = self._choose_root(scheme, run_dir)
        fetch_base(scheme, root, note, needs_weights=False)
        shards = Shards(scheme, root)
        return shards.count_download(shards.by_parameter.keys() - self.digests)

    def _fetch(self, scheme: Scheme, root: Path, note: NoteFn) -> None:
        """Fetches only those files of weights that have an omitted parameter."""
        fetch_base(scheme, root, note, needs_weights=False)
        if folder := open_hub_folder(scheme, root, note):
            shards = Shards(scheme, root)
            folder.fetch(shards.list_files(shards.by_parameter.keys() - self.digests))

    def _choose_root(self, scheme: Scheme, run_dir: Path) -> Path:
        """Returns the directory that has the base's folder, or else the current one."""
        name = str(scheme.train.pretrained or get_folder(scheme.model))
        roots = (Path(self.root), *_list_roots(run_dir))
        return next((x for x in roots if os.path.lexists(x / name)), Path.cwd())

    def _find(self, scheme: Scheme, run_dir: Path) -> dict[str, LazyTensor]:
        """Opens the first sound copy of the base, or says what the first one lacks."""
        name, errors = str(scheme.train.pretrained or get_folder(scheme.model)), []
        for root in dict.fromkeys([Path(self.root), *_list_roots(run_dir)]):
            try:
                if (shards := Shards(scheme, root)).by_parameter:
                    return self._open(scheme, root, shards)
            except Failure as error:
                errors.append(error)
        if errors:
            raise errors[0]
        if not scheme.train.pretrained:
            raise _ask_for_folder(run_dir, name)
        raise DataError(
            f"{run_dir} holds only what was trained: put the pretrained model's "
            f"`{CONFIG}`, its `.safetensors` files and any index of them in "
            f"{Path.cwd() / name}"
        )

    def _open(
        self, scheme: Scheme, root: Path, shards: Shards
    ) -> dict[str, LazyTensor]:
        unread = shards.by_parameter.keys() - self.digests.keys()
        shards.require(unread)
        base = BaseWeights(scheme, root, no_log, unread)
        if difference := base.find_difference(self.digests):
            raise UnequalBaseError(
                f"{difference} from the weights that the run was trained on: copy the "
                "files of a site, or download the same revision"
            )
        if download := shards.download:
            download.verify(shards.list_files(unread))
            return open_weights(download.folder, verifies=False)
        assert isinstance(scheme.model, Transformer)
        tensors = read_weights(base.path, skips_missing=True)
        with as_data_error(f"{base.path} does not fit the run", (ValueError,)):
            tensors = from_hugging_face(
                scheme.model, base.path, tensors, absent=shards.list_absent()
            )
        count = self.vocabulary - tensors["embed"].shape[0]
        return add_tokens(tensors, count, scheme.train) if count > 0 else tensors


def find_imported(scheme: Scheme, run_dir: Path) -> Path:
    """Returns the imported folder of a run whose model has a download.

    Of several folders with the run's layout, this is the one that lacks fewest files.
    The caller has to verify those that it reads.

    Raises:
        DataError: If there is no such folder.
    """
    name = str(get_folder(scheme.model))
    layout = read_layout(run_dir / KEPT_FOLDER)
    folders = [root / name for root in _list_roots(run_dir)]
    with contextlib.suppress(*READ_ERRORS):
        inputs = parse_json(read_regular(run_dir, INPUTS_FILE, MAX_INPUTS_BYTES))
        folders.insert(0, Path(inputs[IMPORTED_KEY]))
    missing = {}
    for folder in folders:
        with contextlib.suppress(DataError):
            if read_layout(folder) == layout:
                missing[folder] = Download(folder, layout).list_missing(layout.files)
    if not missing:
        raise _ask_for_folder(run_dir, name)
    return min(missing, key=lambda folder: len(missing[folder]))


def _list_roots(run_dir: Path) -> list[Path]:
    """Returns where the scheme's folder may be, if it or the run has moved."""
    return [Path.cwd(), *run_dir.resolve().parents]


def _ask_for_folder(run_dir: Path, name: str) -> DataError:
    return DataError(
        f"{run_dir} needs the imported model that it was trained from: put that "
        f"folder at {Path.cwd() / name}"
    )
