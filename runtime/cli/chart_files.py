"""Checks the file that `plot` or `compare --plot` is about to write.

Import this module lazily, since matplotlib is an optional dependency.
"""

import contextlib
import gzip
import re
import zlib
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.backend_bases import FigureCanvasBase
from PIL import Image  # a dependency of matplotlib

from diamond.runtime.base.storage.outputs import check_replaceable
from diamond.runtime.failures import SetupError

# Charts are recognized by their size and by the colour of their first curve or bar, as
# `runtime.tools.monitoring.plot` draws them. Earlier releases left no other mark.
PIXELS_PER_INCH, POINTS_PER_INCH = 200, 72
BLUE = (0x00, 0x72, 0xB2)
VECTOR_BLUE = re.compile(rb"#0072b2|\b0 0\.447\d* 0\.698")
VECTOR_SIZE = re.compile(
    rb'(?:viewBox="|MediaBox \[ |HiResBoundingBox: )(\S+) (\S+) ([\d.]+) ([\d.]+)'
)
VECTOR_SUFFIXES = (".svg", ".svgz", ".pdf", ".eps", ".ps")


def check_chart_path(path: Path, command: str) -> Path:
    """Returns the file that a chart saved as `path` goes to.

    Raises:
        SetupError: If the ending is no image format, or the file is not a chart.
    """
    if not path.suffix:  # `savefig` would add the ending without saying so.
        path = Path(f"{str(path).rstrip('.')}.{mpl.rcParams['savefig.format']}")
    if path.suffix[1:].lower() not in FigureCanvasBase.get_supported_filetypes():
        raise SetupError(
            f"a chart cannot be written as `{path.suffix}`: end the name in .png, .pdf "
            "or .svg"
        )
    is_vector = path.suffix.lower() in VECTOR_SUFFIXES
    check_replaceable(path, command, _is_own_vector if is_vector else _is_own_raster)
    return path


def _has_chart_size(width: float, height: float) -> bool:
    """Returns whether a size in inches is that of panels of curves, or of bars."""
    size = round(width, 1), round(height, 1)
    is_bars = size[0] == 8 and round(10 * height - 10) % 4 == 0
    return is_bars or size in ((8.4, 4), (12.6, 4))


def _is_own_raster(path: Path) -> bool:
    with Image.open(path) as image:
        if not _has_chart_size(*(side / PIXELS_PER_INCH for side in image.size)):
            return False
        pixels = np.asarray(image.convert("RGB"), np.int16)
    # The margins allow for lossy formats.
    has_blue = (np.abs(pixels - BLUE).max(-1) < 24).any()
    return bool(has_blue and pixels[0, 0].min() > 240)


def _is_own_vector(path: Path) -> bool:
    data = path.read_bytes()
    if path.suffix.lower() == ".svgz":
        data = gzip.decompress(data)
    box = VECTOR_SIZE.search(data)
    if box is None or b"Matplotlib" not in data:
        return False
    left, bottom, right, top = (float(x) / POINTS_PER_INCH for x in box.groups())
    for stream in re.findall(rb"stream\n(.*?)\nendstream", data, re.DOTALL):
        with contextlib.suppress(zlib.error):
            data += zlib.decompress(stream)
    has_blue = VECTOR_BLUE.search(data) is not None
    return has_blue and _has_chart_size(right - left, top - bottom)
