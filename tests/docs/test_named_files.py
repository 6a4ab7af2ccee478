"""Pages and messages name files, sections and modules that exist."""

import pkgutil
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted(ROOT.glob("*.md")),
    *sorted((ROOT / "benchmarks").rglob("README.md")),
    ROOT / "dsl" / "diagnostics" / "codes.md",
    ROOT / "examples" / "README.md",
]
TOP = "benchmarks|compiler|diamond|docs|dsl|examples|grammar|runtime|tests"
PATH = re.compile(rf"`((?:{TOP})/[\w./-]*|[\w/]+\.py)`")
# As in `expert[e](x)`, which is no link.
SUBSCRIPT = re.compile(r"(?<=\w)\[\w+\]")
# Files of a reader's own.
OTHERS = {"mine.py", "my_models.py", "read_digits.py", "train.py"}
# These belong to llama.cpp.
OTHERS |= {"convert_hf_to_gguf.py", "convert_lora_to_gguf.py"}


each_page = pytest.mark.parametrize(
    "page", PAGES, ids=lambda page: str(page.relative_to(ROOT))
)


@each_page
def test_links_lead_to_a_file_and_a_section(page: Path) -> None:
    text = SUBSCRIPT.sub("", page.read_text(encoding="utf-8"))
    for name, anchor in re.findall(r"\]\(([^)#]*)#?([^)]*)\)", text):
        if "://" not in name:
            target = page.parent / name if name else page
            assert target.exists(), name
            assert not anchor or anchor in _list_anchors(target), f"{name}#{anchor}"


def test_pages_that_the_product_names_exist() -> None:
    """Messages, help, templates and comments name a page by its path from the root."""
    links = [
        (source, name, anchor)
        for folder in ("compiler", "diamond", "dsl", "examples", "runtime")
        for source in (ROOT / folder).rglob("*")
        if source.suffix in (".py", ".diamond", ".in")
        for name, anchor in _find_manual_links(source)
    ]
    assert len(links) > 10
    for source, name, anchor in links:
        assert (ROOT / name).is_file(), f"{source} names {name}"
        if anchor:
            assert anchor in _list_anchors(ROOT / name), f"{source} names #{anchor}"


def _find_manual_links(source: Path) -> list[tuple[str, str]]:
    """Returns each page of the manual that a source file names, with any anchor."""
    # A long message consists of adjacent strings, which may divide a path.
    text = re.sub(r'"\n +f?"', "", source.read_text(encoding="utf-8"))
    return re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", text)


def _list_anchors(page: Path) -> list[str]:
    """Returns the anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return [re.sub(r"[^\w -]", "", text).lower().replace(" ", "-") for text in headings]


@pytest.fixture(scope="module")
def files() -> list[str]:
    """Our files and folders; hidden ones, such as environments, are not entered."""
    top = list(ROOT.glob("[!.]*"))
    folders = [path for path in top if path.is_dir()]
    below = [path for folder in folders for path in folder.rglob("*")]
    return [f"/{path.relative_to(ROOT)}/" for path in (*top, *below)]


@each_page
def test_files_that_a_page_names_exist(page: Path, files: list[str]) -> None:
    named = set(PATH.findall(page.read_text(encoding="utf-8"))) - OTHERS
    missing = {
        name
        for name in named
        if not any(each.endswith(f"/{name.removesuffix('/')}/") for each in files)
    }
    assert not missing


MODULE = re.compile(r"\bdiamond\.(?:dsl|compiler|runtime)(?:\.\w+)+")


def test_modules_that_texts_name_exist() -> None:
    """Of pages, docstrings, and programs that tests write as text."""
    folders = ("benchmarks", "compiler", "docs", "dsl", "examples", "runtime", "tests")
    files = [path for name in folders for path in (ROOT / name).rglob("*.[pm][yd]")]
    # The modules of this page are for its reader to write.
    files.remove(ROOT / "docs/development/adding_an_algorithm.md")
    named = {name for path in files for name in MODULE.findall(path.read_text("utf-8"))}
    assert len(named) > 200
    assert not {name for name in named if not _is_known(name)}


def _is_known(name: str) -> bool:
    """Whether a name is that of a module, or of something in one."""
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        # Perhaps the module belongs to an extra, whose library is not installed.
        _, *parts = name.split(".")
        for parents, names in ((parts, []), (parts[:-1], parts[-1:])):
            file = ROOT.joinpath(*parents).with_suffix(".py")
            if file.exists():
                text = file.read_text(encoding="utf-8")
                return all(re.search(rf"\b{each}\b", text) for each in names)
        return False
    return True
