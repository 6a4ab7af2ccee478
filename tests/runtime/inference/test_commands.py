"""`diamondc predict` and `diamondc sample` on the run of a scheme."""

import json
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import tokenizers
from click.testing import CliRunner
from flax import nnx
from PIL import Image

import diamond
from diamond.runtime.cli.command import diamondc
from diamond.runtime.failures import DataError, InvalidSchemeError
from diamond.runtime.inference.new_examples import read_new_examples
from diamond.runtime.inference.sample import _SubwordTokenizer
from diamond.runtime.inference.trained_run import read_run


class Normalized(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(3, rngs=rngs)
        self.layers = nnx.List([nnx.Linear(3, 2, rngs=rngs)])

    def __call__(self, x):
        return self.layers[0](self.norm(x))


def call(*arguments):
    result = CliRunner().invoke(diamondc, [str(each) for each in arguments])
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result.output


def test_predictions_are_those_of_the_evaluation(tmp_path) -> None:
    data = diamond.Digits(batch=32)
    model = diamond.ConvNet(channels=2, width=8, norm="batchnorm", dropout=0.1)
    train = diamond.Train(steps=20, average=diamond.Ema(decay=0.5))
    scheme = diamond.Scheme("digits", model, data, train)
    accuracy = diamond.run(scheme, tmp_path / "run").metrics["accuracy"]
    held_out = diamond.open_data(scheme).held_out()
    np.save(tmp_path / "x.npy", held_out["x"])
    text = call("predict", tmp_path / "run", tmp_path / "x.npy", "--to", tmp_path / "y")
    assert text.startswith("wrote classes and probabilities of 359 examples")
    predicted = np.load(tmp_path / "y")
    assert np.mean(predicted["classes"] == held_out["y"]) == pytest.approx(accuracy)
    np.testing.assert_allclose(predicted["probabilities"].sum(1), 1, rtol=1e-5)

    np.save(tmp_path / "x.npy", held_out["x"][:, :5, :5, 0])
    with pytest.raises(InvalidSchemeError, match=r"examples of shape \[5, 5\]"):
        call("predict", tmp_path / "run", tmp_path / "x.npy", "--to", tmp_path / "y")


def test_numbers_of_an_archive(tmp_path) -> None:
    x = np.random.default_rng(0).normal(size=(40, 3))
    np.savez(tmp_path / "a.npz", rows=x, y=x.sum(1))
    scheme = diamond.Scheme(
        "line",
        diamond.Mlp(layers=0),
        diamond.Arrays(file="a.npz", inputs="rows", batch=8),
        diamond.Train(steps=2, loss=diamond.MeanSquaredError()),
    )
    diamond.run(scheme, tmp_path / "run", tmp_path)
    call("predict", tmp_path / "run", tmp_path / "a.npz", "--to", tmp_path / "y")
    assert np.load(tmp_path / "y")["predictions"].shape == (40, 1)
    np.savez(tmp_path / "b.npz", x=x)
    with pytest.raises(DataError, match="no array `rows`"):
        call("predict", tmp_path / "run", tmp_path / "b.npz", "--to", tmp_path / "y")


def test_a_transformer_is_sampled_and_exported(tmp_path) -> None:
    term = diamond.Transformer(layers=1, width=8, heads=2, context=8)
    train = diamond.Train(steps=2, checkpoint=1)
    diamond.run(
        diamond.Scheme("a", term, diamond.Text(batch=4), train), tmp_path / "run"
    )
    early = call("sample", tmp_path / "run/checkpoints/step-00000001", "--tokens", 20)
    assert early.startswith("these are the weights of step 1 of 2\n")
    sample = ("sample", tmp_path / "run", "--prompt", "x = ", "--tokens", 20)
    text = call(*sample)
    assert text.startswith("x = ")
    assert diamond.sample(tmp_path / "run", "x", tokens=0) == "x"
    assert text == call(*sample) != call(*sample, "--seed", 1)
    for options, name, header in [
        ((), "float32", b'"F32"'),
        (("--dtype", "bf16"), "bfloat16", b'"BF16"'),
    ]:
        to = tmp_path / name
        call("export", tmp_path / "run", "--to", to, *options)
        assert json.loads((to / "config.json").read_text())["dtype"] == name
        assert header in (to / "model.safetensors").read_bytes()
    with pytest.raises(ValueError, match="one of fp32, bf16, fp16, not 'half'"):
        diamond.export(tmp_path / "run", to, dtype="half")


def test_digits_are_no_text(tmp_path) -> None:
    scheme = diamond.Scheme(
        "a", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=1)
    )
    diamond.run(scheme, tmp_path / "run")
    with pytest.raises(
        InvalidSchemeError, match="not a `transformer` trained on `text`"
    ):
        call("sample", tmp_path / "run")


def test_a_run_reports_without_a_terminal(tmp_path, capsys) -> None:
    scheme = diamond.Scheme(
        "a", diamond.Mlp(width=8), diamond.Digits(), diamond.Train(steps=1)
    )
    diamond.run(scheme, tmp_path / "run", progress=False)
    assert not capsys.readouterr().err
    diamond.run(scheme, tmp_path / "run")
    assert "nothing is left to train" in capsys.readouterr().err


def test_the_best_model_is_used_where_it_is_kept(tmp_path) -> None:
    # The highest loss is that of the first evaluation.
    keep = diamond.Best(metric="loss", better="higher")
    train = diamond.Train(steps=3, evaluate=1, keep=keep)
    data = diamond.Digits(batch=32)
    scheme = diamond.Scheme("a", diamond.Mlp(width=8), data, train)
    result = diamond.run(scheme, tmp_path / "run")
    assert result.best_step == 1
    assert diamond.export(tmp_path / "run", tmp_path / "a.safetensors") == 1
    x = diamond.open_data(scheme).held_out()["x"]
    best = diamond.restore(result.program, tmp_path / "run", step=1)
    expected = np.asarray(result.program.model(best)(x))
    assert np.array_equal(result.load_model()(x), expected)
    classes = diamond.predict(tmp_path / "run", x)["classes"]
    assert np.array_equal(classes, expected.argmax(-1))


@pytest.mark.slow
def test_a_model_and_a_loss_of_ones_own(tmp_path) -> None:
    x = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
    scheme = diamond.Scheme("own", train=diamond.Train(steps=2))
    result = diamond.run(
        scheme,
        tmp_path / "run",
        model=Normalized,
        loss=lambda model, batch: (model(batch["x"]) ** 2).mean(),
        data=diamond.dataset({"x": x}, batch=8),
    )
    found = diamond.predict(tmp_path / "run", x, model=Normalized)
    np.testing.assert_allclose(found["predictions"], result.load_model()(x), rtol=1e-5)
    with pytest.raises(InvalidSchemeError, match="a user-defined model"):
        diamond.predict(tmp_path / "run", x)


def test_images_are_scaled_as_in_training(tmp_path) -> None:
    colours = {"blue": (0, 0, 255), "red": (255, 0, 0)}
    for name, colour in colours.items():
        (tmp_path / "photos" / name).mkdir(parents=True)
        for i in range(20):
            pixels = Image.new("RGB", (9 + i, 7), colour)
            pixels.save(tmp_path / "photos" / name / f"{i}.png")
    scheme = diamond.Scheme(
        "photos",
        diamond.Mlp(width=8),
        diamond.Images("photos", batch=16, size=(4, 4)),
        diamond.Train(steps=30),
    )
    diamond.run(scheme, tmp_path / "run", tmp_path)
    (tmp_path / "new/.hidden").mkdir(parents=True)
    (tmp_path / "new/.hidden/a.txt").write_text("no image")
    for name, colour in colours.items():
        Image.new("RGB", (30, 40), colour).save(tmp_path / f"new/{name}.jpg")
    call("predict", tmp_path / "run", tmp_path / "new", "--to", tmp_path / "new.csv")
    title, *rows = (tmp_path / "new.csv").read_text().splitlines()
    assert title == "file,class,blue,red"
    expected = [f"{tmp_path}/new/blue.jpg,blue", f"{tmp_path}/new/red.jpg,red"]
    assert [",".join(row.split(",")[:2]) for row in rows] == expected
    paths = [tmp_path / "photos/red/0.png", f"{tmp_path}/photos/blue/0.png"]
    of_files = diamond.predict(tmp_path / "run", paths)["probabilities"]
    pixels = np.stack([Image.new("RGB", (4, 4), name) for name in ("red", "blue")])
    for array in (pixels, pixels / 255):
        found = diamond.predict(tmp_path / "run", array)
        assert found["classes"].tolist() == ["red", "blue"]
        np.testing.assert_array_equal(found["probabilities"], of_files)
    for array, message in ((pixels * 1.0, "from 0 to 255"), (pixels[0], "has shape")):
        with pytest.raises(DataError, match=message):
            diamond.predict(tmp_path / "run", array)


@pytest.mark.slow
def test_rows_get_the_scales_and_categories_of_the_training(tmp_path) -> None:
    draw = np.random.default_rng(0)
    rows = [
        f"{draw.normal(50, 9):.2f},{'abc'[i % 3]},{'no' if i % 2 else 'yes'}"
        for i in range(60)
    ]
    rows[5] = ",a,yes"
    (tmp_path / "old.csv").write_text("\n".join(["age,ward,well", *rows]))
    data = diamond.Table(
        "old.csv",
        "well",
        inputs=("age",),
        categories=("ward",),
        scale="standard",
        missing="mean",
        batch=16,
    )
    train = diamond.Train(steps=2)
    scheme = diamond.Scheme("visits", diamond.Mlp(width=8), data, train)
    diamond.run(scheme, tmp_path / "run", tmp_path)
    # The same rows without their targets, and one of a ward that is new.
    new = [row.rpartition(",")[0] for row in rows]
    (tmp_path / "new.csv").write_text("\n".join(["age,ward", *new, "50,d"]))
    examples = read_new_examples(read_run(tmp_path / "run"), tmp_path / "new.csv")
    expected = diamond.open_data(scheme, tmp_path).arrays["x"]
    found = examples.read(slice(None))
    np.testing.assert_array_equal(found[:-1], expected)
    assert not found[-1, 1:].any()
    predicted = diamond.predict(tmp_path / "run", tmp_path / "new.csv")
    assert set(predicted["classes"]) <= {"no", "yes"}
    binary = replace(train, loss=diamond.BinaryCrossEntropy())
    result = diamond.run(replace(scheme, train=binary), tmp_path / "binary", tmp_path)
    logits = np.asarray(result.load_model()(found))
    predicted = diamond.predict(tmp_path / "binary", tmp_path / "new.csv")
    np.testing.assert_allclose(
        predicted["probabilities"], 1 / (1 + np.exp(-logits)), rtol=1e-5
    )
    is_well = predicted["classes"] == "yes"
    np.testing.assert_array_equal(is_well, logits[:, 0] > 0)
    assert predicted["names"] == ["yes"]
    (tmp_path / "new.csv").write_text("agee,ward\n1,a\n")
    with pytest.raises(DataError, match=r"no column `age`.*did you mean `agee`"):
        diamond.predict(tmp_path / "run", tmp_path / "new.csv")


@pytest.mark.slow
def test_text_of_a_tokenizer(tmp_path) -> None:
    coder = tokenizers.Tokenizer(tokenizers.models.BPE())
    coder.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    coder.decoder = tokenizers.decoders.ByteLevel()
    alphabet = tokenizers.pre_tokenizers.ByteLevel.alphabet()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=270, special_tokens=["<end>"], initial_alphabet=alphabet
    )
    text = "eins zwei drei vier fünf"
    coder.train_from_iterator([text] * 9, trainer)
    coder.save(str(tmp_path / "tokenizer.json"))
    for name in "ab":
        (tmp_path / f"{name}.txt").write_text(text)
    scheme = diamond.Scheme(
        "count",
        diamond.Transformer(layers=1, width=32, heads=2, context=8),
        diamond.Text(
            files="?.txt",
            tokenizer="tokenizer.json",
            separator="<end>",
            batch=16,
            held_out=0.0,
        ),
        diamond.Train(steps=60, optimizer=diamond.Call("adam", (("lr", 0.01),))),
    )
    diamond.run(scheme, tmp_path / "run", tmp_path)
    # A character of two tokens comes whole, and the text ends where a document does.
    assert diamond.sample(tmp_path / "run", "eins", temperature=0) == text
    assert diamond.sample(tmp_path / "run", "", temperature=0) == text
    # In transformers, too.
    diamond.export(tmp_path / "run", tmp_path / "model")
    settings = json.loads((tmp_path / "model/generation_config.json").read_text())
    assert settings == {"eos_token_id": coder.token_to_id("<end>")}


@pytest.mark.parametrize(
    ("began_in", "saved_in", "is_old"), [(5, 7, False), (4, 7, True), (4, 8, False)]
)
def test_a_prompt_begins_as_the_documents_of_its_run(
    tmp_path, monkeypatch, began_in, saved_in, is_old
):
    coder = tokenizers.Tokenizer(tokenizers.models.WordLevel({"<s>": 0, "a": 1}, "a"))
    coder.add_special_tokens(["<s>"])
    coder.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", 0)]
    )
    tokenizer, prompts = _SubwordTokenizer(coder.to_str(), None), []
    (tmp_path / "inputs.json").write_text(f'{{"format": {began_in}}}')
    (step := tmp_path / "checkpoints/step-00000001").mkdir(parents=True)
    (step / "MANIFEST.json").write_text(f'{{"format": {saved_in}}}')
    run = SimpleNamespace(directory=tmp_path, scheme=diamond.Scheme("a"), step=1)
    for name, function in {
        "_open_model": lambda *_: (run, Mock(), (tokenizer, [], {})),
        "sample_tokens": lambda _, ids, *__: prompts.append(ids) or [],
    }.items():
        monkeypatch.setattr(f"diamond.runtime.inference.sample.{name}", function)
    for prompt in ("a", "<s>a"):
        assert diamond.sample(tmp_path, prompt) == prompt
    assert prompts == [[1] if is_old else [0, 1], [0, 1]]
    assert tokenizer.encode("a") == [1]  # A chat template writes its own.
