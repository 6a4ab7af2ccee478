"""Commands replace only their own output, in the format that its ending names."""

import csv
import json
import shutil
from dataclasses import replace

import numpy as np
import pyarrow.parquet as pq
import pytest
from matplotlib.figure import Figure
from PIL import Image

import diamond
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.failures import SetupError

CLASSES = ("=1+1", "class", "-é")
NEW = "key,x,ward\n@a,0,a\nb,1,z\n-3,2,z\n"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    root = tmp_path_factory.mktemp("table")
    rows = [f"{i % 3},{'ab'[i % 2]},{CLASSES[i % 3]}\n" for i in range(12)]
    (root / "a.csv").write_text("x,ward,y\n" + "".join(rows), encoding="utf-8")
    data = diamond.Table("a.csv", "y", batch=4, categories=("ward",), held_out=0.0)
    scheme = diamond.Scheme("a", diamond.Mlp(layers=0), data, diamond.Train(steps=1))
    diamond.run(scheme, root / "run", root, progress=False)
    return root / "run"


@pytest.fixture
def predict(run, call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "new.csv").write_text(NEW)
    return lambda to, *more: call("predict", run, "new.csv", "--to", to, *more)


def test_the_input_survives(predict, tmp_path):
    (tmp_path / "link.csv").symlink_to("new.csv")
    for name in ("new.csv", "link.csv"):
        code, _, err = predict(name)
        assert code == 2 and "is the input" in err
    assert (tmp_path / "new.csv").read_text() == NEW


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", NEW),
        ("a.csv", "class,x,y\r\ncat,0.5,0.5\r\n"),
        ("a.csv", "class,x\r\ncat,0.1\r\ndog,0.2\r\n"),
        ("a.csv", "file,class\r\na.png,cat\r\n"),
        ("a.csv", "prediction,checked\r\n0.5,1\r\n"),
        ("a.parquet", NEW),
        ("a.npz", NEW),
        ("Makefile", NEW),
    ],
)
def test_other_files_survive_predictions(predict, tmp_path, name, text):
    (tmp_path / name).write_bytes(text.encode())
    code, _, err = predict(name)
    assert code == 2 and "delete it first" in err
    assert (tmp_path / name).read_bytes() == text.encode()


@pytest.mark.parametrize(
    "text",
    [
        "",
        "prediction\r\n1.5\r\n",
        "class,probability.0,probability.1\r\n0,0.6,0.4\r\n",
        "file,class,=a,b\r\nx.png,=a,0.6,0.4\r\n",
        "class,yes\r\nno,0.2\r\nyes,0.9\r\n",
    ],
)
def test_predictions_of_a_release_are_replaced(predict, tmp_path, text):
    (tmp_path / "a.csv").write_bytes(text.encode())
    assert predict("a.csv")[0] == 0
    assert (tmp_path / "a.csv").read_bytes().count(b"\n") == 4


def test_an_ending_is_honoured_or_refused(predict, run, tmp_path):
    for name in 2 * ("a.CSV", "a.tsv", "a.parquet", "a.npz"):
        code, _, err = predict(name, "--id", "key")
        assert code == 0
        assert "`ward` has a category unseen in training in 2 of 3 rows" in err
    expected = diamond.predict(run, "new.csv", ids="key")
    assert expected["key"].tolist() == ["@a", "b", "-3"]
    np.testing.assert_equal(dict(np.load("a.npz")), expected)
    table = pq.read_table("a.parquet").to_pydict()
    assert list(table) == ["key", "class", "-é", "=1+1", "probability.class"]
    assert table["=1+1"] == expected["probabilities"][:, 1].tolist()
    for name, delimiter in (("a.CSV", ","), ("a.tsv", "\t")):
        lines = (tmp_path / name).read_text(encoding="utf-8").splitlines()
        header, *rows = csv.reader(lines, delimiter=delimiter)
        assert header == ["key", "class", "'-é", "'=1+1", "probability.class"]
        assert [row[0] for row in rows] == ["'@a", "b", "-3"]
        assert {row[1] for row in rows} <= {"'-é", "'=1+1", "class"}
    code, _, err = predict("a.xlsx")
    assert code == 2 and ".parquet or .npz" in err
    assert not (tmp_path / "a.xlsx").exists()


def test_deep_images_are_predicted_as_in_training(tmp_path, capsys):
    for name, value in (("a", 1000), ("b", 40_000)):
        (tmp_path / "p" / name).mkdir(parents=True)
        image = Image.fromarray(np.full((2, 2), value, np.uint16))
        image.save(tmp_path / "p" / name / "1.png")
    data = diamond.Images("p", batch=2, size=(2, 2), held_out=0.0)
    scheme = diamond.Scheme("a", diamond.Mlp(layers=0), data, diamond.Train(steps=1))
    diamond.run(scheme, tmp_path / "run", tmp_path, progress=False)
    (tmp_path / "p/a/2.heic").write_text("unknown to Pillow")
    found = diamond.predict(tmp_path / "run", tmp_path / "p")["probabilities"]
    assert "skipping 1 file" in capsys.readouterr().err
    x = np.stack([np.full((2, 2, 3), value / 65535) for value in (1000, 40_000)])
    expected = diamond.predict(tmp_path / "run", x)["probabilities"]
    np.testing.assert_allclose(found, expected, rtol=1e-6)


def test_an_export_replaces_only_an_export(run, tmp_path):
    path = tmp_path / "w.safetensors"
    assert diamond.export(run, path) == diamond.export(run, path) == 1
    write_tensors(path, {"theirs": np.ones(1)}, {"format": "pt"})
    with pytest.raises(SetupError, match="delete it first"):
        diamond.export(run, path)
    assert list(read_tensors(path)) == ["theirs"]


def test_an_export_spares_other_models_and_its_base(tmp_path):
    model = diamond.Transformer(layers=1, width=8, heads=2, context=8, vocabulary=16)
    tokens = np.arange(16).reshape(2, 8)
    data = diamond.dataset({"x": tokens, "y": tokens}, batch=2, classes=16)
    scheme = diamond.Scheme("a", model, None, diamond.Train(steps=1))
    diamond.run(scheme, tmp_path / "run", data=data, progress=False)
    base = tmp_path / "base"

    def unmark():
        weights = base / "model.safetensors"
        write_tensors(weights, read_tensors(weights), {"format": "pt"})

    diamond.export(tmp_path / "run", base)
    diamond.export(tmp_path / "run", base)
    unmark()  # as a release wrote it
    diamond.export(tmp_path / "run", base)

    tuned = replace(scheme, train=diamond.Train(steps=1, pretrained="base"))
    diamond.run(tuned, tmp_path / "tuned", tmp_path, data=data, progress=False)
    with pytest.raises(SetupError, match="the weights that `a` started from"):
        diamond.export(tmp_path / "tuned", base)
    unmark()
    diamond.export(tmp_path / "tuned", shutil.copytree(base, tmp_path / "of_a_release"))

    config = json.loads((base / "config.json").read_text())
    theirs = json.dumps(config | {"transformers_version": "5.0.0"})
    (base / "config.json").write_text(theirs)
    for name in ("model.safetensors", "config.json"):  # then like a model in shards
        with pytest.raises(SetupError, match=f"{name} exists"):
            diamond.export(tmp_path / "run", base)
        assert (base / "config.json").read_text() == theirs
        (base / name).unlink()


@pytest.mark.fast_cases("svg")
@pytest.mark.parametrize("ending", ["png", "pdf", "svg"])
def test_a_chart_replaces_only_a_chart(call, run, scheme, tmp_path, ending):
    path = tmp_path / f"a.{ending}"
    figure = Figure(figsize=(8, 5), dpi=200)
    figure.subplots().plot([0, 1])
    figure.savefig(path)
    theirs = path.read_bytes()
    for command in (("plot", run, "--to", path), ("compare", scheme, "--plot", path)):
        code, _, err = call(*command)
        assert code == 2 and "delete it first" in err
    assert path.read_bytes() == theirs
    path.unlink()
    assert call("compare", scheme, "--plot", path)[0] == 0
    assert call("plot", run, "--to", path)[0] == 0
    assert call("compare", scheme, "--plot", path)[0] == 0


def test_a_chart_without_an_ending_is_named_in_full(call, run, tmp_path):
    (tmp_path / "a.png").write_text("theirs")
    assert "a.png exists" in call("plot", run, "--to", tmp_path / "a")[2]
