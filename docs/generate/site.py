"""Prepares the manual for Zensical, the generator of web sites that `make docs` runs.

A site can show only what is in one folder, while the pages link to files all over the
repository. So the pages are copied, together with every file that they link to.
"""

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
# The pattern matches code first, so that nothing inside code is taken for a link.
_LINK = re.compile(r"^```(?s:.*?)^```|^    .*|`[^`]*`|\]\(([^)#:\s]+)(?=[)#])", re.M)
_ENTRY = re.compile(r"^(##+) (.*)|^- \[(.*?)\]\((.*?)\)", re.MULTILINE)


def lay_out(folder: Path) -> None:
    """Writes the pages and the site's settings into a folder, replacing old pages."""
    shutil.rmtree(folder / "pages", ignore_errors=True)
    pending, done = list(DOCS.rglob("*.md")), set()
    while pending:
        if (file := pending.pop()) not in done:
            done.add(file)
            pending += _copy(file, folder / "pages" / find_place(file))
    shutil.copy(DOCS / "generate/site.css", folder / "pages")
    settings = yaml.safe_load((DOCS / "generate/site.yml").read_text(encoding="utf-8"))
    settings["nav"] = [{"Home": "README.md"}, *list_entries(DOCS / "README.md")]
    (folder / "mkdocs.yml").write_text(yaml.safe_dump(settings), encoding="utf-8")


def find_place(file: Path) -> Path:
    """Returns where a file of the repository is among the pages of the site.

    Example:
        >>> print(find_place(DOCS / "runs.svg"), find_place(ROOT / "Makefile"))
        runs.svg repository/Makefile.md
    """
    if file.is_relative_to(DOCS):
        place = file.relative_to(DOCS)
    else:
        place = "repository" / file.relative_to(ROOT)
    return place if file.suffix in (".md", ".svg") else Path(f"{place}.md")


def relink(text: str, page: Path) -> tuple[str, list[Path]]:
    """Returns a page's text with the links of the site, and the files it links to."""
    targets = []

    def replace(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]
        target = Path(os.path.normpath(page.parent / match[1]))
        if not (target.is_relative_to(ROOT) and target.is_file()):
            return match[0]  # Zensical reports the broken link, with its line.
        targets.append(target)
        return f"]({os.path.relpath(find_place(target), find_place(page).parent)}"

    return _LINK.sub(replace, text), targets


def _copy(file: Path, destination: Path) -> list[Path]:
    """Copies a file, and returns the files that it links to.

    A file of source code is wrapped in a page, which the site's search leaves out.
    """
    text, targets = file.read_text(encoding="utf-8"), []
    if file.suffix == ".md":
        text, targets = relink(text, file)
    elif file.suffix != ".svg":
        text = (
            f"---\nsearch:\n  exclude: true\n---\n# `{file.relative_to(ROOT)}`\n\n"
            f"````{file.suffix[1:]}\n{text}````\n"
        )
    destination.parent.mkdir(parents=True, exist_ok=True)
    destination.write_text(text, encoding="utf-8")
    return targets


def list_entries(index: Path) -> list[dict[str, Any]]:
    """Returns the site's menu, which follows the headings and lists of an index."""
    levels: list[list[dict[str, Any]]] = [[]]
    for marks, heading, title, name in _ENTRY.findall(index.read_text("utf-8")):
        if heading:
            levels[len(marks) - 1 :] = [[]]
            levels[-2].append({heading.partition(":")[0]: levels[-1]})
            continue
        page = Path(os.path.normpath(index.parent / name))
        place = str(find_place(page))
        if page.name == "README.md" and page.is_relative_to(DOCS):
            levels[-1].append({title: [{"Overview": place}, *list_entries(page)]})
        else:
            levels[-1].append({title: place})
    return levels[0]


if __name__ == "__main__":
    lay_out(Path(sys.argv[1]))
