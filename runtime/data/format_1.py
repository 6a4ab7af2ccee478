"""How a run that began in a directory of format 1 reads its data.

Its weights belong to that reading, even where it is wrong, so the run keeps it and
warns. The readers ask `is_active`, and record the answer with their preprocessing.
The rules for tables are in `table/format_1.py`.
"""

import contextlib
import contextvars
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from diamond.runtime.data import corpus
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.data.paths import find_files
from diamond.runtime.failures import DataError, as_data_error

# In `inputs.json`, where it outlasts the checkpoints of format 1.
MARKER = {"format": 1}
_IS_ACTIVE = contextvars.ContextVar("format_1", default=False)


@contextlib.contextmanager
def activate(is_format_1: bool = True) -> Iterator[None]:
    """Chooses the rules for the data that this thread opens in the `with` block."""
    token = _IS_ACTIVE.set(is_format_1)
    try:
        yield
    finally:
        _IS_ACTIVE.reset(token)


def is_active() -> bool:
    """Returns whether data is being opened for a run of format 1."""
    return _IS_ACTIVE.get()


def warn(log: LogFn, fault: str) -> None:
    """Tells the user of something that the run reads wrongly."""
    log(
        f"warning: this run reads its data as diamondc 0.1.0 did, so {fault}: train "
        "in a new directory to read it correctly"
    )


def read_corpus(
    root: Path, pattern: str, log: LogFn
) -> tuple[list[Path], list[corpus.Bytes]]:
    """Returns all matching files, and their bytes as stored."""
    paths = find_files(root, pattern)
    with as_data_error("the text cannot be read"):
        texts = [np.fromfile(path, np.uint8) for path in paths]
    visible: set[Path] = set()
    with contextlib.suppress(DataError):  # all are hidden
        visible.update(find_files(root, pattern, skips_hidden=True))
    marks = (re.escape(mark) for pair in corpus.ENCODINGS.values() for mark in pair)
    not_text = b"|".join([*corpus.DECOMPRESSORS, *corpus.CONTAINERS, *marks])
    for path, text in zip(paths, texts, strict=True):
        head = text[: corpus.HEAD_BYTES].tobytes()
        if path not in visible or re.match(not_text, head, re.DOTALL):
            warn(log, f"the raw bytes of {path} count as text")
            break
    return paths, texts


def is_hidden(name: str) -> bool:
    """Like `paths.is_hidden`, but keeps the thumbnails in folders such as `@eaDir`."""
    return name.startswith(".")


def decode_image(path: Path, framing: Any) -> NDArray[np.uint8]:
    """Like `pixels.decode_image`, but clips at 255 and ignores transparency."""
    from PIL import Image, ImageOps  # optional

    from diamond.runtime.data.pixels import READ_ERRORS

    message = f"{path} cannot be read as an image"
    with as_data_error(message, READ_ERRORS), Image.open(path) as image:
        upright = ImageOps.exif_transpose(image).convert("RGB")
        return np.asarray(upright.resize(framing.size[::-1], Image.Resampling.BILINEAR))


def warn_of_pixels(paths: Sequence[Path], log: LogFn) -> None:
    """Warns of the first image that is deep or transparent."""
    from PIL import Image  # optional

    from diamond.runtime.data.pixels import READ_ERRORS

    for path in paths:
        # An unreadable image is reported when it is decoded.
        with contextlib.suppress(*READ_ERRORS), Image.open(path) as image:
            if image.mode.startswith(("I", "F")):
                return warn(log, f"the shades of {path} are cut to 8 bits")
            if image.has_transparency_data:
                alpha = np.asarray(image.convert("RGBA").getchannel("A"))
                if alpha.min() < 255:
                    return warn(log, f"the transparency of {path} is ignored")
    return None
