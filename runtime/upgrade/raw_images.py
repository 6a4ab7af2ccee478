"""Decodes images as format 1 did, for the runs whose weights fit those pixels."""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from diamond.runtime.core.data.dataset import Framing
from diamond.runtime.core.data.readers.pixels import READ_ERRORS
from diamond.runtime.failures import as_data_error

DECODER_VERSION = 1


def is_hidden(name: str) -> bool:
    """Like `paths.is_hidden`, but keeps the thumbnails in folders such as `@eaDir`."""
    return name.startswith(".")


def decode_image(path: Path, framing: Framing) -> NDArray[np.uint8]:
    """Like `pixels.decode_image`, but clips at 255 and ignores transparency."""
    message = f"{path} cannot be read as an image"
    with as_data_error(message, READ_ERRORS), Image.open(path) as image:
        upright = ImageOps.exif_transpose(image).convert("RGB")
        return np.asarray(upright.resize(framing.size[::-1], Image.Resampling.BILINEAR))
