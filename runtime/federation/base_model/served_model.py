"""Holds the pretrained model's files and digests that the coordinator offers sites."""

from dataclasses import dataclass, field
from pathlib import Path

from diamond.dsl.vocabulary.external_models.imported import DOWNLOAD_FOLDER
from diamond.runtime.extensions.external_models.imported.folder import Listing
from diamond.runtime.federation.base_model.digests import FILES, BaseDigests
from diamond.runtime.federation.base_model.model_transfer import ADAPTERS_FOLDER


@dataclass(frozen=True, kw_only=True)
class ServedModel:
    """The files that sites may fetch, and what they compare their own copies with.

    Attributes:
        folder: The folder of an imported model, or else of `pretrained`.
        listing: The size and digest of an imported model's files, except its download.
        small_files: The same for the configs and the tokenizer of `pretrained`.
        tokenizer: The text of the coordinator's own `tokenizer.json`, if it has one.
        base: The digests of the pretrained model, if the scheme has one.
        adapter_folder: The `start` of `lora`, if `adapters` lists any files.
        adapters: The size and digest of its files.
    """

    folder: Path
    listing: Listing = field(default_factory=dict)
    small_files: Listing = field(default_factory=dict)
    tokenizer: str | None = None
    base: BaseDigests | None = None
    adapter_folder: Path = Path()
    adapters: Listing = field(default_factory=dict)

    def list_offered(self) -> list[str]:
        """Returns the names of the files that a site may fetch."""
        published = (self.base or {}).get(FILES, ())
        return [
            *self.listing,
            *self.small_files,
            *(f"{ADAPTERS_FOLDER}/{name}" for name in self.adapters),
            *(f"{DOWNLOAD_FOLDER}/{name}" for name in published),
        ]

    def locate(self, name: str) -> Path:
        """Returns the place of a file of `list_offered`."""
        source, _, file = name.partition("/")
        if source == ADAPTERS_FOLDER:
            return self.adapter_folder / file
        return self.folder / name
