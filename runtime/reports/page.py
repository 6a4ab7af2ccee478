"""Writes a report as one web page, which has no script and requests nothing."""

import base64
import tempfile
import warnings
from importlib import resources
from pathlib import Path

import jinja2

from diamond.runtime.failures import wrap_os_errors
from diamond.runtime.reports.sections import Report, Section
from diamond.runtime.storage.outputs import check_replaceable

MARK = b'<meta name="generator" content="diamondc report">'


def write_page(report: Report, path: Path) -> None:
    """Writes the page, or raises `SetupError`. It replaces only an earlier report."""
    check_replaceable(path, "report", lambda _: MARK in path.read_bytes())
    source = resources.files(__package__).joinpath("page.html").read_text("utf-8")
    template = jinja2.Template(source, autoescape=True, trim_blocks=True)
    page = template.render(report=report, encode_picture=_encode_picture)
    with wrap_os_errors(f"{path} cannot be written"):
        path.write_text(page, "utf-8", "backslashreplace")


def _encode_picture(section: Section) -> str:
    """Returns the SVG in base64, or "". In an `img`, it can run and fetch nothing."""
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # The browser sets text.
        path = Path(folder, "picture.svg")
        if section.draw:
            section.draw(path)
        return base64.b64encode(path.read_bytes()).decode() if path.exists() else ""
