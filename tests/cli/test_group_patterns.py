"""A pattern is checked against the built model, and still reported at its place."""

import pytest


@pytest.mark.parametrize("command", ["explain", "compile", "run"])
def test_a_pattern_without_a_match_has_its_place(call, scheme, tmp_path, command):
    out = ["--out", tmp_path / "run"] if command == "run" else []
    groups = 'train.groups=[group(paths=["hed/*"])]'
    code, _, said = call(command, scheme, "--set", groups, *out)
    assert code == 1 and "D088" in said and "--set:1:28" in said
