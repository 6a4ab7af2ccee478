"""`model imported`, and the files of the folder that `diamondc import` writes."""

import json
from typing import Any

from diamond.dsl.records import record
from diamond.dsl.vocabulary.arguments import Term, arg

GRAPH_FILE = "graph.json"
PREPROCESSING_FILE = "preprocessing.json"
REQUIRED_FILES = (GRAPH_FILE, PREPROCESSING_FILE, "model.safetensors")
_SETTINGS = "config generation_config preprocessor_config tokenizer_config"
# No other file of a folder is read, kept or sent.
MAX_FILE_BYTES = {
    **dict.fromkeys((GRAPH_FILE, PREPROCESSING_FILE, "tokenizer.json"), 2**26),
    **dict.fromkeys(("special_tokens_map.json", "chat_template.jinja"), 2**26),
    **{f"{name}.json": 2**26 for name in _SETTINGS.split()},
    "model.safetensors": 2**40,
}
KEPT_FOLDER = "imported"  # in a run directory, with all files but the weights
_FILTERS = ("nearest", "box", "bilinear", "hamming", "bicubic", "lanczos")
_SIDES: dict[str, Any] = {"minimum": 1, "maximum": 8192}


@record
class Imported(Term):
    """A pretrained PyTorch model that `diamondc import` has turned into a graph."""

    folder: str = arg("the directory that the import wrote, relative to the scheme")


def get_folder(model: object) -> str | None:
    """Returns the folder of an imported model, or None for any other."""
    return model.folder if isinstance(model, Imported) else None


@record
class TextInput(Term):
    """The texts that a graph takes."""

    length: int = arg("tokens in an example", minimum=1, maximum=2**20)
    side: str = arg("where a short text is padded", choices=("left", "right"))


@record
class ImageInput(Term):
    """The images that a graph takes. It applies `mean` and `std` itself."""

    size: tuple[int, ...] = arg("height and width", length=2, **_SIDES)
    channels: int = arg("3 for RGB, or 1 for grey", allowed_numbers=(1, 3))
    interpolation: str = arg("Pillow's filter", choices=_FILTERS)
    scaled: tuple[int, ...] = arg("the sides in `resize`", **_SIDES)

    @property
    def resize(self) -> tuple[int, ...] | int:
        """Height and width before a centre crop, or the shorter side."""
        return self.scaled if len(self.scaled) == 2 else self.scaled[0]


@record
class Preprocessing(Term):
    """What a graph takes and returns."""

    library: str = arg("where it comes from", choices=("transformers", "timm"))
    task: str = arg("what it predicts", choices=("classification", "language"))
    classes: int = arg("outputs, or the size of the vocabulary", minimum=1)
    new: tuple[str, ...] = arg("tensors that the import drew at random")
    text: TextInput | None = arg("if it takes texts", default=None)
    image: ImageInput | None = arg("if it takes images", default=None)


def parse_preprocessing(data: bytes) -> Preprocessing:
    """Reads `preprocessing.json`, which is untrusted. Raises `ValueError`."""
    try:
        top = json.loads(data)
        if top.pop("format") != 1:
            raise ValueError("it has another format than 1: upgrade diamondc")
        if "text" in top or top["task"] == "language":
            top["text"] = TextInput(**top["text"])
        elif "image" in top:
            image, sides = top["image"], top["image"]["resize"]
            scaled = (sides[0], sides[1]) if isinstance(sides, list) else (sides,)
            fields = tuple(image["size"]), image["channels"], image["interpolation"]
            top["image"] = ImageInput(*fields, scaled)
        return Preprocessing(**top | {"new": tuple(top["new"])})
    except (AttributeError, LookupError, TypeError, RecursionError) as error:
        raise ValueError(f"it is malformed: {error!a:.200}") from error
