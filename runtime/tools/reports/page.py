"""Writes a report as one self-contained web page.

The pictures are embedded, and the page has no script and makes no network request. It
can therefore be mailed, or opened on a machine that holds confidential data.
"""

import base64
import html
import re
import tempfile
import warnings
from importlib import resources
from pathlib import Path

import jinja2

from diamond.runtime.base.storage.outputs import check_replaceable
from diamond.runtime.failures import wrap_os_errors
from diamond.runtime.tools.reports.sections import Report, Section

MARK = b'<meta name="generator" content="diamondc report">'


def write_page(report: Report, path: Path) -> None:
    """Writes the page, or raises `SetupError`.

    An existing file is replaced only if it is an earlier report, which is recognized by
    the tag `MARK` in it.
    """
    check_replaceable(path, "report", lambda _: MARK in path.read_bytes())
    source = resources.files(__package__).joinpath("page.html").read_text("utf-8")
    template = jinja2.Template(source, autoescape=True, trim_blocks=True)
    page = template.render(
        report=report, encode_picture=_encode_picture, mark_up=_mark_up
    )
    with wrap_os_errors(f"{path} cannot be written"):
        path.write_text(page, "utf-8", "backslashreplace")


def _mark_up(prose: str) -> str:
    """Returns plain text as HTML, with each name between backticks set as code."""
    return re.sub("`([^`\n]+)`", r"<code>\1</code>", html.escape(prose))


def _encode_picture(section: Section) -> str:
    """Returns a section's picture as SVG in base64, or "" if it has none.

    The page shows it in an `img` element, where a browser neither runs an SVG's scripts
    nor follows its links.
    """
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        # The browser draws the text in its own fonts, so it does no harm if
        # matplotlib's fonts lack a character.
        warnings.filterwarnings("ignore", "Glyph .* missing")
        path = Path(folder, "picture.svg")
        if section.draw:
            section.draw(path)
        return base64.b64encode(path.read_bytes()).decode() if path.exists() else ""
