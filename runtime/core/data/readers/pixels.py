"""Decodes an image file of any of Pillow's modes to RGB pixels of 8 or 16 bits.

`Image.convert("RGB")` alone would clip images of more than 8 bits at 255, and show
whatever colour is stored under transparent pixels.
"""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from diamond.runtime.core.data.dataset import Framing
from diamond.runtime.failures import DataError, as_data_error

CHANNELS = 3
READ_ERRORS = (OSError, ValueError, SyntaxError, EOFError, Image.DecompressionBombError)
MAX_8_BITS, MAX_16_BITS = 2**8 - 1, 2**16 - 1
MAX_SCALED_PIXELS = 2**27
# These are the numbers of two TIFF tags. A photometric interpretation of 0 means that
# the value 0 is white.
BITS_PER_SAMPLE, PHOTOMETRIC = 258, 262

Pixels = NDArray[np.uint8 | np.uint16]


def decode_image(path: Path, framing: Framing) -> Pixels:
    """Decodes an image, applies its EXIF orientation, lays it on white and resizes it.

    Args:
        path: Image file in any format that Pillow reads. Only its first frame is used.
        framing: How the image is resized and cropped.

    Returns:
        An array `[height, width, channels]`, in which the dtype's maximum is white.

    Raises:
        DataError: If the file cannot be decoded, is too large, has values of no known
            range, or would be invisible on white.
    """
    message = f"{path} cannot be read as an image"
    with as_data_error(message, READ_ERRORS), _open_image(path) as image:
        white = find_white(image, path)
        upright = ImageOps.exif_transpose(image)
        if white == MAX_8_BITS:
            flat = _lay_on_white(upright, path)
            return _frame(flat.convert("L") if framing.channels == 1 else flat, framing)
        values = np.asarray(upright)
        grey = values.astype(np.float32) * np.float32(MAX_16_BITS / white)
        if getattr(image, "tag_v2", {}).get(PHOTOMETRIC) == 0:
            grey = MAX_16_BITS - grey  # Pillow inverts only up to 8 bits.
        if "transparency" in image.info:
            grey[values == image.info["transparency"]] = MAX_16_BITS
        # A bicubic filter overshoots at edges.
        scaled = _frame(Image.fromarray(grey), framing).round().clip(0, MAX_16_BITS)
        return np.repeat(scaled.astype(np.uint16), framing.channels, axis=2)


def _open_image(path: Path) -> Image.Image:
    try:
        return Image.open(path)
    except Image.DecompressionBombError:
        limit = 2 * (Image.MAX_IMAGE_PIXELS or 0)  # Pillow only warns below this.
        raise DataError(
            f"{path} exceeds the limit of {limit:,} pixels: scale it down, or cut it "
            "into tiles"
        ) from None


def _frame(image: Image.Image, framing: Framing) -> NDArray[Any]:
    """Resizes an image, and cuts `framing.size` out of its centre."""
    (height, width), scaled = framing.size, framing.resize or framing.size
    if isinstance(scaled, int):  # Pillow's sizes are (width, height).
        scaled = tuple(scaled * side // min(image.size) for side in image.size[::-1])
    if scaled[0] * scaled[1] > MAX_SCALED_PIXELS:
        raise ValueError("it is too narrow to be scaled up: crop it")
    resampling = Image.Resampling[framing.interpolation.upper()]
    image = image.resize((scaled[1], scaled[0]), resampling)
    left, top = (
        gap // 2 if framing.rounds_down else (round if gap > 0 else int)(gap / 2)
        for gap in (image.width - width, image.height - height)
    )
    pixels: np.ndarray = np.atleast_3d(
        image.crop((left, top, left + width, top + height))
    )
    return pixels


def find_white(image: Image.Image, path: Path) -> int:
    """Returns the value that stands for white, or raises `DataError` if none does."""
    if not image.mode.startswith(("I", "F")):
        return MAX_8_BITS
    if image.mode.startswith("I;16"):
        bits: int = getattr(image, "tag_v2", {}).get(BITS_PER_SAMPLE, (16,))[0]
        return (1 << bits) - 1
    if image.mode == "I" and image.format == "PPM":  # Pillow has scaled it to 16 bits.
        return MAX_16_BITS
    # Signed integers and floats have no range. Stretching each image to its own would
    # erase differences in brightness, so only two conventions are accepted.
    values = np.asarray(image)
    low, high = values.min(), values.max()
    if image.mode == "F" and 0 <= low <= high <= 1:
        return 1
    if 0 <= low <= high <= MAX_8_BITS and (values == values.round()).all():
        return MAX_8_BITS
    kind = "32-bit floats" if image.mode == "F" else "signed or 32-bit integers"
    raise DataError(
        f"{path} has {kind} from {low:g} to {high:g}, which leaves black and white "
        "undefined: save it with 8 or 16 unsigned bits, or as floats from 0 to 1"
    )


def _lay_on_white(image: Image.Image, path: Path) -> Image.Image:
    """Converts an image of up to 8 bits to RGB."""
    if not image.has_transparency_data:
        return image.convert("RGB")
    image = image.convert("RGBA")
    alpha = image.getchannel("A")
    least, most = alpha.getextrema()
    if most == 0:  # No one saves an invisible image: the channel is only padding.
        return image.convert("RGB")
    flat = Image.new("RGB", image.size, "white")
    flat.paste(image, mask=alpha)
    if least != most and flat.getextrema() == ((MAX_8_BITS, MAX_8_BITS),) * CHANNELS:
        raise DataError(
            f"{path} is white on a transparent ground, and transparency is read as "
            "white: save it on a dark ground"
        )
    return flat


def cast_pixels(pixels: Pixels, dtype: np.dtype[Any]) -> Pixels:
    """Converts between 8 and 16 bits, keeping black and white.

    Example:
        >>> cast_pixels(np.array([0, 1, 255], np.uint8), np.dtype(np.uint16)).tolist()
        [0, 257, 65535]
    """
    if pixels.dtype == dtype:
        return pixels
    factor = np.iinfo(dtype).max / np.iinfo(pixels.dtype).max
    return np.asarray(np.round(pixels * factor), dtype)


def normalize_pixels(pixels: NDArray[Any]) -> NDArray[np.float32]:
    """Scales pixels from the range of their integer dtype to float32 in [0, 1]."""
    return pixels.astype(np.float32) / np.float32(np.iinfo(pixels.dtype).max)
