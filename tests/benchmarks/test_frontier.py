"""The frontier's contenders train the same model on the same batches."""

import re

import numpy as np
import pytest

from benchmarks.thin_links.frontier.contest import SCHEMES, open_contest

NAMES = sorted(path.stem for path in SCHEMES.glob("*.diamond"))


def _without_choices(name):
    text = (SCHEMES / f"{name}.diamond").read_text()
    found = re.search(r"^model .*(?=^replicas)", text, re.DOTALL | re.MULTILINE)
    return re.sub(r"steps     = \d_\d+", "", found.group())


@pytest.mark.parametrize("name", NAMES)
def test_the_schemes_differ_in_their_choices_alone(name):
    assert _without_choices(name) == _without_choices("ddp")


@pytest.mark.slow
def test_the_model_has_about_five_million_parameters():
    counts = [value.size for value in _leaves(open_contest().initial())]
    assert 4.5e6 < sum(counts) < 5.5e6


def _leaves(tree):
    if isinstance(tree, dict):
        for value in tree.values():
            yield from _leaves(value)
    else:
        yield tree


def test_the_rates_are_those_of_the_scheme():
    adamw = "adamw(lr = warmup_cosine(peak = 1e-3, warmup = 100), weight_decay = 0.1)"
    contest = open_contest("ddp", ["train.steps=200", f"train.optimizer={adamw}"])
    settings = contest.optimizer()
    assert len(settings.rates) == 200
    assert settings.rates[0] == 0 and max(settings.rates) == pytest.approx(1e-3)
    assert int(np.argmax(settings.rates)) == 100
    assert settings.weight_decay == 0.1


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        ("sgd(lr = 0.1)", "not `sgd`"),
        ("adamw(lr = 0.1, nesterov = true)", "`nesterov`"),
        ("adamw(lr = 0.1, weight_decay = cosine(peak = 0.1))", "`weight_decay`"),
    ],
)
def test_an_optimizer_that_pytorch_would_not_follow_is_refused(optimizer, message):
    with pytest.raises(ValueError, match=message):
        open_contest("ddp", [f"train.optimizer={optimizer}"]).optimizer()


@pytest.mark.slow
def test_another_model_than_the_scheme_s_is_refused():
    pytest.importorskip("torch", reason="needs torch")
    from benchmarks.thin_links.frontier.torch_model import Model

    for other in ("mlp=swiglu", "norm=layernorm", "positions=learned", "kv_heads=2"):
        term = open_contest("ddp", [f"model.{other}"]).model
        with pytest.raises(ValueError, match="not the one of the scheme"):
            Model(term, 256)
