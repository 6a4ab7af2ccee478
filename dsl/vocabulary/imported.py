"""`model imported`, and the files of the folder that `diamondc import` writes."""

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg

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
# No other file of a folder is read, kept or sent.
MAX_FILE_BYTES = dict.fromkeys((GRAPH_FILE, PREPROCESSING_FILE, *LIBRARY_FILES), 2**26)
MAX_FILE_BYTES["model.safetensors"] = 2**40
KEPT_FOLDER = "imported"  # in a run directory, with all files but the weights


@record
class Imported(Term):
    """A pretrained PyTorch model that `diamondc import` has turned into a graph."""

    folder: str = arg("the directory that the import wrote, relative to the scheme")


def get_folder(model: object) -> str | None:
    """Returns the folder of an imported model, or None for any other."""
    return model.folder if isinstance(model, Imported) else None
