"""Chooses the small files of a pretrained model that the coordinator hands to a site.

They are its configs, its tokenizer, its templates, and the lists of its weights. With
them, a site in an empty folder can plan the run, and tell its user what it would have
to download. They thus come before consent, and so their names, their size and their
place are narrowly limited. `model_transfer.py` carries them.
"""

import os
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    INDEX_FILE,
    SINGLE_FILE,
)
from diamond.dsl.vocabulary.external_models.imported import get_folder
from diamond.dsl.vocabulary.external_models.names import parse_hub_model
from diamond.runtime.core.data.paths import digest_file
from diamond.runtime.extensions.external_models import file_names
from diamond.runtime.extensions.external_models.hub.listing import (
    LISTING_FILE,
    MAX_SMALL_BYTES,
)
from diamond.runtime.extensions.external_models.imported.download import is_stray_link
from diamond.runtime.extensions.external_models.imported.folder import Listing
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    list_files,
)
from diamond.runtime.failures import as_data_error
from diamond.runtime.federation.base_model.model_transfer import (
    may_create,
    parse_entries,
)
from diamond.runtime.federation.messages.protocol import require

MAX_FILES = 64
MAX_TOTAL_BYTES = 2**28


def list_small_files(scheme: Scheme, root: Path) -> Listing:
    """Returns what the coordinator offers of the folder that `pretrained` names."""
    name = scheme.train.pretrained
    # The sites of an imported model fetch that folder instead.
    if not name or get_folder(scheme.model) or not (root / name / CONFIG).is_file():
        return {}
    folder = root / name
    names = list_files(folder)
    if not (folder / SINGLE_FILE).is_file():  # Beside that file, an index is outdated.
        names.append(INDEX_FILE)
    if parse_hub_model(name):
        names.append(LISTING_FILE)
    with as_data_error(f"{folder} cannot be read"):
        listing = {
            file: (path.stat().st_size, digest_file(path))
            for file in names
            if (path := folder / file).is_file()
            and path.stat().st_size <= _get_max_bytes(file)
            and not is_stray_link(path, folder)
        }
    return listing if _is_modest(listing) else {}


def choose_missing(offered: Any, root: Path, name: str) -> Listing:
    """Returns those of the offered files that a site takes into its folder `name`.

    Raises:
        PolicyError: If they are not the small files of a model.
    """
    listing = parse_entries(offered, _get_max_bytes)
    require(_is_modest(listing), "the storing of files that are no model's")
    folder = root / name
    if not may_create(root, name) or not (parse_hub_model(name) or _is_vacant(folder)):
        return {}
    # The config comes last, since it marks the folder as complete.
    names = sorted(listing, key=lambda file: file == CONFIG)
    return {file: listing[file] for file in names if not os.path.lexists(folder / file)}


def _get_max_bytes(name: str) -> int:
    is_allowed = name == LISTING_FILE or file_names.is_small_file(name)
    return MAX_SMALL_BYTES if is_allowed else -1


def _is_modest(listing: Listing) -> bool:
    total = sum(size for size, _ in listing.values())
    return len(listing) <= MAX_FILES and total <= MAX_TOTAL_BYTES


def _is_vacant(folder: Path) -> bool:
    """Returns whether a folder is missing, or has only parts of a model and no config.

    Any other is the user's own, and even one more template could change its meaning.
    """
    if not folder.is_dir():
        return not os.path.lexists(folder)
    names = {path.name for path in folder.glob("[!.]*")} - {file_names.TEMPLATE_DIR}
    return CONFIG not in names and all(
        file_names.is_small_file(x) or file_names.is_weights_file(x) for x in names
    )
