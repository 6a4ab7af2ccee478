"""Broken files: each is refused with the diagnostics of its golden file."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.render import render_all, to_json
from diamond.dsl.load import load_scheme, load_text

BROKEN = Path(__file__).parent.parent / "broken"
FILES = sorted(BROKEN.glob("*.diamond"))
Golden = Callable[[Path, str], None]


def report(name: str) -> str:
    """Returns what is wrong with a file; `# --set` lines in it are overrides."""
    file = Path(name)
    text = file.read_bytes().decode("utf-8", "replace") if file.is_file() else ""
    overrides = re.findall(r"^# --set (.*)$", text, re.MULTILINE)
    with pytest.raises(SchemeError) as refusal:
        load_scheme(name, overrides)
    return render_all(refusal.value.diagnostics, refusal.value.source) + "\n"


# Files that would be too large to keep, by what is written to them.
MADE = {
    "too_large": "#" * (2**20 + 1),
    "too_many_tokens": "mesh { a = 2; b = 4 }\n" * 10_000,
    "too_many_errors": "mesh { a: 2 }\n" * 200,
}


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_broken_file(
    path: Path, golden: Golden, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(BROKEN)
    golden(path.with_suffix(".txt"), report(path.name))


@pytest.mark.parametrize("name", MADE)
def test_made_file(
    name: str, golden: Golden, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(f"{name}.diamond").write_text(MADE[name])
    golden(BROKEN / f"made_{name}.txt", report(f"{name}.diamond"))


@pytest.mark.parametrize("name", ["missing", "directory"])
def test_no_file(
    name: str, golden: Golden, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("directory.diamond").mkdir()
    golden(BROKEN / f"made_{name}.txt", report(f"{name}.diamond"))


def test_there_are_a_hundred_broken_files() -> None:
    assert len(FILES) >= 100


def test_the_goldens_that_are_not_built_yet_are_those_listed(golden: Golden) -> None:
    lines = []
    for path in sorted(BROKEN.glob("*.txt")):
        for text in path.read_text().split("\n\n"):
            title = text.partition("\n")[0]
            if "is not built yet" in text:
                assert title.endswith("is not built yet") and "no meaning" not in text
                assert "help: " in text or "^ expected " in text
                lines.append(f"{path.stem} {title[6:10]}\n")
    assert len(lines) > 30
    golden(BROKEN / "not_built_yet.list", "".join(lines))


DATA = 'model transformer { }\ndata text { files = "a.txt"; '


@pytest.mark.parametrize(
    ("text", "is_unbuilt"),
    [
        (DATA.replace("a.txt", "{site}.txt") + "}", False),
        (DATA + "colour = 3 }", False),
        ("model linear { }\ntrain { keep = best }", True),
        ("model linear { }\ntrain { clip = 1.0 }", False),
    ],
)
def test_json_tells_not_yet_from_never(text: str, is_unbuilt: bool) -> None:
    with pytest.raises(SchemeError) as refusal:
        load_text(text)
    [error] = refusal.value.diagnostics
    assert to_json(error, None)["is_unbuilt"] is is_unbuilt
    assert ("is not built yet" in str(refusal.value)) is is_unbuilt
