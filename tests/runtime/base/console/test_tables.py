"""A table of any width fits the terminal, and loses no word."""

import pytest

from diamond.dsl.diagnostics.wording import format_table
from diamond.runtime.base.console.tables import WIDTH, fit_table, wrap_lines


def test_a_table_that_fits_stays_whole():
    rows = [["", "a"], ["x" * 60, "y" * (WIDTH - 64)]]
    assert fit_table(rows, indent="  ") == [f"  {x}" for x in format_table(rows)]


@pytest.mark.parametrize("name", ["x", "long/" * 15])
@pytest.mark.parametrize("num_words", [5, 40])
def test_each_part_names_its_rows(name, num_words):
    rows = [["", *"abcd"], [name, *(f"{x}-word " * num_words + "." for x in "abcd")]]
    lines = fit_table(rows, indent="  ")
    assert max(map(len, lines)) <= WIDTH
    words = " ".join(lines).split()
    assert [words.count(f"{x}-word") for x in "abcd"] == [num_words] * 4
    assert name in words
    keys = [part.splitlines()[1].split()[0] for part in "\n".join(lines).split("\n\n")]
    assert len(keys) > 1 and set(keys) == {"x" if name == "x" else "1"}


@pytest.mark.parametrize("phrase", ["--engine actors", "unsent = keep"])
def test_a_name_stays_on_the_line_of_its_value(phrase):
    for room in range(len(phrase)):
        start = "x" * (WIDTH - 1 - room)
        assert wrap_lines([f"{start} {phrase}"]) == [start, f"  {phrase}"]
