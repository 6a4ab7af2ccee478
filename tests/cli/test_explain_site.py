"""`explain --site` counts the sites as `serve` does."""

import pytest

SCHEME = """\
model transformer { layers = 2; width = 8; heads = 2; context = 4; tied = false }
data text { batch = 8 }
mesh { region = 2; stage = 2 }
replicas over region { }
parallelism { pipeline(microbatches = 2) over stage }
"""


@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        ("--site 3 --hosts 4", 0, "activations, to the next site"),
        pytest.param(
            "--site 0 --hosts 4", 0, "exchanges with site 2", marks=pytest.mark.slow
        ),
        ("--site 3", 2, "has the sites 0 to 1, not 3"),
        ("--site 4 --hosts 4", 2, "has the sites 0 to 3, not 4"),
        ("--site 1 --hosts 3", 2, "pass --hosts 4, or 2"),
        ("--site 1 --hosts 4 --policy own.diamond", 1, "it cannot protect them"),
        ("--hosts 4", 2, "add --site N"),
    ],
)
def test_each_stage_can_be_a_site(call, tmp_path, monkeypatch, options, code, words):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.diamond").write_text(SCHEME)
    (tmp_path / "own.diamond").write_text("policy { every = 1 }")
    found, *printed = call("explain", "a.diamond", *options.split())
    assert words in " ".join("".join(printed).split())
    assert found == code
