"""The loss of a named held-out text can decide wherever another metric can."""

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.syntax.printer import format_term
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.monitoring.curves import read_curve
from tests.helpers.launching import launch

SCHEME = """
model transformer { layers = 1; width = 8; heads = 1; context = 8 }
data text {
  files = "train.txt"
  held_out = [source(name = like, files = "a.txt"), source(name = odd, files = "z.txt")]
  batch = 4
}
train { optimizer = adam(lr = 0.02); steps = 6; evaluate = 2 }
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"train": "a" * 500, "a": "a" * 200, "z": "z" * 20}.items():
        (tmp_path / f"{name}.txt").write_text(text)
    (tmp_path / "s.diamond").write_text(SCHEME)


def load(metric):
    return load_text(SCHEME, overrides=[f"train.keep=best(metric = {metric})"])[0]


@pytest.mark.parametrize("metric", ['"odd/loss"', "accuracy", '"true"'])
def test_a_metric_has_quotes_only_if_it_needs_them(metric):
    assert f"metric = {metric}" in format_term(load(metric).train.keep)


def test_an_unknown_name_is_refused_with_the_known_ones():
    with pytest.raises(InvalidSchemeError, match="`like/loss` and `odd/loss`"):
        diamond.run(load('"web/loss"'), "run")


@pytest.mark.slow
def test_the_best_checkpoint_is_that_of_the_named_loss(tmp_path):
    result = diamond.run(load('"odd/loss"'), "run")
    mean, odd = (read_curve(tmp_path / "run", x) for x in ("loss", "odd/loss"))
    best_mean, best_odd = (
        min(curve.held_out, key=lambda point: point.value).step for curve in (mean, odd)
    )
    assert result.best_step == odd.best_step == best_odd != best_mean


@pytest.mark.slow
def test_actors_show_the_named_losses_and_keep_by_one(call, tmp_path):
    replicas = "mesh { a = 2 }\nreplicas over a { consistency = local(every = 2) }"
    (tmp_path / "s.diamond").write_text(SCHEME + replicas)
    keep = '--set=train.keep=best(metric = "odd/loss")'
    job = launch("s.diamond", "run", "--engine=actors", "--tensorboard", keep)
    _, err = job.communicate(timeout=600)
    assert job.returncode == 0, err
    assert "like/loss" in err and "like/loss" in call("status", "run")[1]
    [events] = (tmp_path / "run/tensorboard").iterdir()
    assert b"evaluation/like/loss" in events.read_bytes()
    curve = read_curve(tmp_path / "run")
    _, odd = curve.parts
    assert curve.best_step == min(odd.held_out, key=lambda point: point.value).step < 6


@pytest.mark.slow
def test_a_comparison_takes_a_named_loss(call):
    arguments = "s.diamond", "--plain", "--seeds=2", "--to=like/loss=9"
    code, out, err = call("compare", *arguments)
    assert code == 0, err
    assert "held-out like/loss of at most 9" in out
