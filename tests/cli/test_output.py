"""What the command prints on a terminal."""

import io
import os

import pytest

from diamond.runtime.cli import output

MESSAGE = (
    "the folder's checkpoint belongs to another scheme:\n  train.seed: saved 0, now 1"
)


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def _narrow(monkeypatch):
    size = os.terminal_size((44, 20))
    monkeypatch.setattr(output.shutil, "get_terminal_size", lambda **_: size)


def test_long_lines_are_broken_between_words() -> None:
    assert output.wrap_to_terminal(Terminal(), MESSAGE).splitlines() == [
        "the folder's checkpoint belongs to another",
        "  scheme:",
        "  train.seed: saved 0, now 1",
    ]


def test_paths_and_options_stay_whole() -> None:
    path = f"/runs/{'long-name/' * 8}checkpoints"
    text = output.wrap_to_terminal(
        Terminal(), f"{path} is full; give another one with --out"
    )
    assert path in text.split()
    assert "--out" in text.split()


def test_a_file_gets_lines_as_they_are(monkeypatch, capsys) -> None:
    output.print_error(MESSAGE)
    assert capsys.readouterr().err == f"error: {MESSAGE}\n"
    monkeypatch.setattr("sys.stderr", terminal := Terminal())
    monkeypatch.setenv("NO_COLOR", "1")
    output.print_error(MESSAGE)
    assert (
        terminal.getvalue().splitlines()[0]
        == "error: the folder's checkpoint belongs to"
    )
