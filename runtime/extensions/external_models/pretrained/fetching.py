"""Downloads a scheme's pretrained model, if it is named by a Hugging Face Hub id.

`pretrained = "OWNER/MODEL@COMMIT"` is also the path of the model's folder, so all other
code reads it as it reads a local one. An imported model has the name as its `source`,
and its files go to the `download/` of its folder. `hub/` does the work. It needs an
extra, and so is imported only for such a scheme.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from diamond.dsl.vocabulary.external_models.imported import DOWNLOAD_FOLDER, get_folder
from diamond.dsl.vocabulary.external_models.names import HubModel
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.extensions.external_models.hub.listing import HubFile, read_listing
from diamond.runtime.extensions.external_models.imported.layout import read_layout

if TYPE_CHECKING:
    from diamond.runtime.extensions.external_models.hub.folder import HubFolder


def open_hub_folder(scheme: Scheme, root: Path, note: NoteFn) -> "HubFolder | None":
    """Returns the base's folder, without contacting the Hub.

    The result is None for a local model, and until the folder has a list of its files.
    """
    if (model := find_hub_model(scheme)) is None:
        return None
    from diamond.runtime.extensions.external_models.hub.folder import HubFolder

    if name := scheme.train.pretrained:
        files = read_listing(root / name) or {}
        folder = HubFolder(model, root / name, files, note, root)
    else:
        folder = open_source(model, root / str(get_folder(scheme.model)), note, root)
    return folder if folder.files else None


def open_source(
    model: HubModel, imported: Path, note: NoteFn, root: Path | None = None
) -> "HubFolder":
    """Returns the `download/` of an imported folder, whose layout lists its files."""
    from diamond.runtime.extensions.external_models.hub.folder import HubFolder

    listed = read_layout(imported).files
    files = {name: HubFile(size, digest) for name, (size, digest) in listed.items()}
    return HubFolder(model, imported / DOWNLOAD_FOLDER, files, note, root)


def list_needed(scheme: Scheme, folder: "HubFolder") -> list[str]:
    """Returns the files from which a machine loads the whole base."""
    if scheme.train.pretrained:
        return folder.list_weights()
    layout = read_layout(folder.path.parent)
    return layout.list_files(layout.tensors)


def fetch_base(
    scheme: Scheme, root: Path, note: NoteFn, *, needs_weights: bool = True
) -> None:
    """Fetches what is missing or damaged of a base on the Hub, or raises `DataError`.

    Without `needs_weights`, that is only what planning a run needs.
    """
    if scheme.train.pretrained and (model := find_hub_model(scheme)):
        from diamond.runtime.extensions.external_models.hub.folder import (
            fetch_small_files,
        )

        fetch_small_files(model, root / scheme.train.pretrained, note)
    if needs_weights and (folder := open_hub_folder(scheme, root, note)):
        folder.fetch(list_needed(scheme, folder))


def remove_damaged_weights(scheme: Scheme, root: Path, note: NoteFn) -> None:
    """Removes damaged weights that the Hub can replace, before anything reads them."""
    if folder := open_hub_folder(scheme, root, note):
        folder.remove_damaged(list_needed(scheme, folder))
