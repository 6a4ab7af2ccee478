"""Represents a model that `diamondc import` has converted from PyTorch.

Like a user's Flax model, it is called with `rngs` to build a module, so the code that
builds a training task treats both alike.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from flax import nnx

from diamond.dsl.vocabulary.losses import Loss, has_numeric_targets
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.dataset import Dataset, fold_name, format_value
from diamond.runtime.core.tasks.user_code.user_parts import StoredModel
from diamond.runtime.extensions.external_models.graphs.graph import GraphModel
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.extensions.external_models.imported.folder import (
    Listing,
    ModelFolder,
    digest_model,
)
from diamond.runtime.extensions.external_models.imported.layout import Layout
from diamond.runtime.extensions.external_models.imported.packing import set_separator


@dataclass(frozen=True, eq=False, repr=False)
class ImportedModel(StoredModel):
    """A converted model, which builds its NNX module when it is called.

    All weights of that module are zero, until `start_model` in `open.py` loads them.

    Attributes:
        folder: The converted model's folder, as the user named it.
        listing: The size and the digest of each file beside the download.
        files: The contents of all files but the weights.
        graph_model: The model's graphs of operators, and the shapes of its tensors.
        about: What the folder says of the model's task, inputs and outputs.
        layout: How the tensors are made from the files of the download.
    """

    folder: str
    listing: Listing
    files: Mapping[str, bytes]
    graph_model: GraphModel
    about: ModelFolder
    layout: Layout

    def __call__(self, rngs: nnx.Rngs) -> GraphModule:
        """Builds the module."""
        return GraphModule(self.graph_model, rngs)

    def fit_data(self, data: Dataset | None) -> ImportedModel:
        """Returns the model with attention that stops at the data's separator."""
        separator = getattr(data, "separator", None)
        if separator is None or not self.about.packs:
            return self
        return replace(self, graph_model=set_separator(self.graph_model, separator))

    def describe(self) -> str:
        """Returns the digest of the model's files."""
        return f"imported {digest_model(self.listing)}"

    def check_outputs(self, data: Dataset, loss: Loss) -> None:
        """Raises `ValueError` unless the model has the outputs that the data needs.

        A class that takes the output of another class of a kept head gets a warning.
        """
        needed, own = data.num_classes, self.about.classes
        if has_numeric_targets(loss):
            needed = math.prod(data.example_shapes()["y"].shape[1:])
        advice = f"run `diamondc import` again with `--classes {needed}`"
        # A language model often has more outputs than its tokenizer has tokens, so it
        # is refused only if it has too few.
        if self.about.task == "language":
            needed, advice = max(needed or 0, own), "use the model's own tokenizer"
        if needed not in (None, own):
            raise ValueError(
                f"`{self.folder}` has {own:,} outputs, but the data needs {needed:,}: "
                + advice
            )
        classes = data.fingerprint.preprocessing.get("classes", ())
        pairs = zip(map(format_value, classes), self.about.labels, strict=False)
        for index, (name, label) in enumerate(pairs if own > 1 else ()):
            if fold_name(name) not in (fold_name(label), str(index)):
                warn_user(
                    f"the class {name!a} takes the output that `{self.folder}` has "
                    f"learned for {label!a}: use the head's own names, or import the "
                    f"model with `--classes {own}` for a new head"
                )
                break
