"""Declares `model imported`, and names the files of the folder that it reads.

`diamondc import` writes that folder from a pretrained PyTorch model.
"""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.base.arguments import Term, arg
from diamond.dsl.vocabulary.external_models.names import HubModel, parse_hub_model

# This is the format of `graph.json` and `preprocessing.json`.
FORMAT = 2
# `preprocessing.json` has this format instead if the folder has a layout, which says
# how the graph's tensors are made from the published files in the download's folder.
LAYOUT_FORMAT = 3
# An import gives `graph.json` this format, in which the graph computes like a built-in
# model (`GraphModel.has_built_in_layers`). Earlier graphs keep their arithmetic.
BUILT_IN_LAYERS_FORMAT = 4
LAYOUT_FILE = "layout.json"
DOWNLOAD_FOLDER = "download"
GRAPH_FILE = "graph.json"
PREPROCESSING_FILE = "preprocessing.json"
REQUIRED_FILES = (GRAPH_FILE, PREPROCESSING_FILE, "model.safetensors")
LIBRARY_FILES = (
    "chat_template.jinja",
    "config.json",
    "generation_config.json",
    "preprocessor_config.json",
    "special_tokens_map.json",
    "tokenizer.json",
    "tokenizer_config.json",
)
# These are the files that an imported folder may have, with the largest size that is
# accepted for each. Apart from those that the layout lists, Diamond ignores any other
# file: it does not read it, copy it to a run directory, or send it to a site.
MAX_FILE_BYTES = dict.fromkeys((GRAPH_FILE, PREPROCESSING_FILE, *LIBRARY_FILES), 2**26)
MAX_FILE_BYTES |= {LAYOUT_FILE: 2**26, "model.safetensors": 2**40}
# A run keeps a copy of all files but the weights in this folder of its directory.
KEPT_FOLDER = "imported"


@record
class Imported(Term):
    """A pretrained PyTorch model that `diamondc import` has turned into a graph.

    The folder lies inside the scheme's directory. It has the operators in `graph.json`,
    the preparation of inputs in `preprocessing.json`, and the model's tokenizer and
    config files. `download/` has the published files, unchanged. `layout.json` has the
    size and the SHA-256 of each, and says how the graph's tensors are made from theirs.
    `model.safetensors` has the buffers, and what the download does not give, such as a
    new head. A folder without `layout.json` has all its weights there. Only that file
    and those in `download/` may be symbolic links.

    A run records a digest of the folder, and does not resume with another. The digest
    is the SHA-256 of what `sha256sum` prints for the files beside `download/`, sorted
    by name. A file in `download/` is compared with `layout.json` before its weights are
    read, and is refused if it has changed.

    The graph names the model's repeated blocks, which `remat`, `pipeline` and
    `offload = parameters` need.

    Diamond runs no code from the folder. The format of a graph has no loops, and a
    graph with more than 100,000 operations or 20,000 tensors is refused. A folder from
    a stranger can still ask for more memory or time than a host has.
    """

    folder: str = arg("the directory that the import wrote, relative to the scheme")
    source: str | None = arg(
        "`OWNER/MODEL@COMMIT` on the Hub, which supplies what `download/` lacks",
        default=None,
    )


def get_folder(model: object) -> str | None:
    """Returns the folder of an imported model, or None for any other."""
    return model.folder if isinstance(model, Imported) else None


def get_source(model: object) -> HubModel | None:
    """Returns the model on the Hub that an imported one was made from, if it says."""
    return parse_hub_model(model.source) if isinstance(model, Imported) else None
