"""Text of any length, for own models in training and for `sample`."""

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.cli.commands.sample import sample


def test_own_models_get_the_context_of_the_data():
    scheme, _ = load_text("data text { batch = 2; context = 24 }")
    assert diamond.open_data(scheme, ".").example_shapes()["x"].shape == (2, 24)


def test_the_transformer_has_its_own_context():
    with pytest.raises(diamond.SchemeError, match="`context` is a setting of `model`"):
        load_text("model transformer { }\ndata text { batch = 2; context = 24 }")


def test_sample_takes_plugins():
    assert any("--plugin" in option.opts for option in sample.params)


def test_a_sample_goes_on_beyond_the_context(tmp_path):
    text = "one two three four five six seven eight nine ten. " * 200
    (tmp_path / "a.txt").write_text(text)
    scheme, _ = load_text("""
        model transformer { layers = 1; width = 16; heads = 2; context = 16 }
        data text { files = "a.txt"; batch = 8 }
        train { optimizer = adamw(lr = 2e-2); steps = 200 }
    """)
    diamond.run(scheme, tmp_path / "run", tmp_path)
    sampled = diamond.sample(tmp_path / "run", "one two", tokens=100, temperature=0)
    assert sampled == text[:107]
