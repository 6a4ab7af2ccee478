"""The picture that `plot` draws, and what it says where it cannot."""

import json
import re
import sys

import pytest

import diamond
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.core.training.saving.run_directory import open_run
from diamond.runtime.tools.monitoring.curves import Point, read_curve


@pytest.fixture
def folder(tmp_path):
    path = tmp_path / "digits"
    with open_run(path, "digits", steps=100) as run:
        records = [
            {
                "step": step,
                "loss": 10 / step,
                "sent_bytes": {"pod": 0, "site": step * 1000, "chip": step * 9000},
                "seconds": step / 2,
            }
            for step in (10, 20, 30)
        ]
        records.append({"step": 30, "evaluation": {"loss": 0.5}, "seconds": 16.0})
        run.metrics.write_text("".join(json.dumps(each) + "\n" for each in records))
    return path


def test_runs_in_one_picture(call, folder, tmp_path):
    picture = tmp_path / "runs.svg"
    code, out, err = call("plot", folder, folder, "--to", picture)
    assert (code, out, err) == (0, f"plotted 2 runs in {picture}\n", "")
    text = picture.read_text()
    for label in (str(folder), "steps", "training time", "over `site`"):
        assert label in text
    assert 2 <= text.count("B</text>") <= 6  # more labels of bytes run together
    call("plot", folder, "--axis", "chip", "--to", picture)
    assert "over `chip`" in picture.read_text()


def test_each_point_has_its_cost(folder):
    curve = read_curve(folder)
    sent = {"pod": 0, "site": 30_000, "chip": 270_000}
    assert curve.training[-1] == Point(10 / 30, 30, 15.0, sent)
    assert curve.held_out == [Point(0.5, 30, 16.0, sent)]
    assert curve.find_sending_axis() == "site"


SCORE = r"cost in $ or $\\"  # not valid as mathtext


@pytest.fixture
def kept(tmp_path):
    """A run of a plugin's model, whose best evaluation is not saved yet."""
    path = tmp_path / "_a$b$"
    scheme = "model plugged { }\ntrain { keep = best(metric = score) }"
    with open_run(path, "kept", steps=100) as run, run.metrics.open("w") as log:
        for step, score in ((10, 0.5), (20, 0.8), (30, 0.7), (40, 0.9)):
            evaluation = {"loss": 1 / step, "score": score, SCORE: -step}
            for fields in ({"loss": 2 / step, "aux": 1}, {"evaluation": evaluation}):
                print(json.dumps({"step": step, "seconds": step, **fields}), file=log)
        for step in (20, 30):
            directory = run.checkpoints / f"step-{step:08}"
            directory.mkdir(parents=True)
            manifest = json.dumps({"meta": {"scheme": scheme}})
            (directory / "MANIFEST.json").write_text(manifest)
    return path


def test_any_metric_has_a_curve(kept, folder):
    score, aux = read_curve(kept, "score"), read_curve(kept, "aux")
    assert [point.value for point in score.held_out] == [0.5, 0.8, 0.7, 0.9]
    assert (score.training, aux.held_out, len(aux.training)) == ([], [], 4)
    assert (score.best_step, read_curve(folder).best_step) == (20, None)


def test_a_metric_of_evaluations_is_drawn_with_its_best_step(
    call, kept, folder, monkeypatch
):
    from matplotlib.figure import Figure

    figures, save = [], Figure.savefig
    monkeypatch.setattr(Figure, "savefig", lambda f, p: (figures.append(f), save(f, p)))
    monkeypatch.chdir(kept.parent)
    code, out, err = call("plot", folder, kept.name, "--metric", SCORE, "--to", "a.svg")
    assert (code, out) == (0, "plotted 1 run in a.svg\n")
    assert err == f"note: {folder} has no value of `{SCORE}`\n"
    text = (kept.parent / "a.svg").read_text()
    assert f">{SCORE} (dot: held out)<" in text
    assert ">_a$b$ (best: step 20)<" in text
    [star] = [line for line in figures[0].axes[0].lines if line.get_marker() == "*"]
    assert star.get_xydata().tolist() == [[20, -20]]


def test_an_unknown_metric_lists_the_known_ones(call, kept, tmp_path):
    code, _, err = call("plot", kept, "--metric", "step", "--to", tmp_path / "a.png")
    assert code == 2
    assert f"their metrics are `loss`, `aux`, `score` and `{SCORE}`" in err


def test_the_marked_step_is_the_one_that_is_exported(tmp_path):
    keep = diamond.Best(metric="loss", better="higher")
    train = diamond.Train(steps=3, evaluate=1, keep=keep)
    scheme = diamond.Scheme("a", diamond.Mlp(width=8), diamond.Digits(batch=32), train)
    diamond.run(scheme, tmp_path / "run")
    exported = diamond.export(tmp_path / "run", tmp_path / "a.safetensors")
    assert read_curve(tmp_path / "run", "accuracy").best_step == exported == 1


def test_what_cannot_be_drawn(call, folder, tmp_path):
    picture = tmp_path / "runs.png"
    code, _, err = call("plot", folder, "--axis", "lane", "--to", picture)
    assert code == 2
    assert "over `lane`: their axes are `pod`, `site` and `chip`" in err
    assert call("plot", folder, "--to", tmp_path / "runs.doc")[0] == 2
    (folder / "metrics.jsonl").unlink()
    assert "has no loss yet" in call("plot", folder, "--to", picture)[2]


def test_it_names_the_extra_that_is_missing(call, folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.delitem(
        sys.modules, "diamond.runtime.tools.monitoring.plot", raising=False
    )
    code, _, err = call("plot", folder, "--to", "runs.png")
    assert code == 2
    assert format_extra_command("plot") in err


def test_each_named_held_out_loss_of_one_run_has_a_curve(call, folder, tmp_path):
    evaluation = {"loss": 0.4, "web/loss": 0.3, "code/loss": 0.6, "perplexity": 1.5}
    with (folder / "metrics.jsonl").open("a") as log:
        print(
            json.dumps({"step": 40, "evaluation": evaluation, "seconds": 20}), file=log
        )
    picture = tmp_path / "a.svg"

    def list_labels(*arguments):
        assert call("plot", *arguments, "--to", picture)[0] == 0
        return re.findall(r">(\w+/loss)<", picture.read_text())

    assert list_labels(folder) == ["web/loss", "code/loss"]
    assert list_labels(folder, folder) == []
    assert list_labels(folder, "--metric", "perplexity") == []
    values = [[x.value for x in part.points] for part in read_curve(folder).parts]
    assert values == [[0.3], [0.6]]


def test_a_logarithmic_axis_has_plain_numbers(call, folder, tmp_path):
    with (folder / "metrics.jsonl").open("a") as log:
        print(json.dumps({"step": 40, "loss": 6, "seconds": 20}), file=log)
    assert call("plot", folder, "--to", tmp_path / "a.svg")[0] == 0
    assert ">0.4<" in (tmp_path / "a.svg").read_text()
