"""Whole jobs, from files on disk to the last step that their person wants."""

import ast
import importlib.util
from pathlib import Path

import jax
import numpy as np
import pytest
import tokenizers
from PIL import Image
from sklearn.datasets import load_digits
from tensorboard.backend.event_processing import event_accumulator

import diamond
from diamond.runtime.base.weights.safetensors import read_tensors

MOST_LINES = 40
# Each example, and its functions that show another way to do the same.
JOBS = {
    "own_resnet": [()],
    "own_transformer": [("train_in_own_loop", "main"), ("train_by_scheme", "main")],
    "fine_tune": [()],
}


def load_example(name):
    spec = importlib.util.spec_from_file_location(name, f"examples/{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def count_lines(name, left_out):
    """Counts what stands beside imports, modules, docstrings and the command line."""
    text = Path(f"examples/{name}.py").read_text()
    tree = ast.parse(text)
    others = (ast.Import, ast.ImportFrom, ast.ClassDef, ast.Expr, ast.If)
    nodes = [node for node in tree.body if not isinstance(node, others)]
    nodes = [node for node in nodes if getattr(node, "name", None) not in left_out]
    docstrings = sum(
        node.body[0].end_lineno - node.body[0].lineno + 1
        for node in nodes
        if isinstance(node, ast.FunctionDef)
    )
    lines = [
        line
        for node in nodes
        for line in ast.get_source_segment(text, node).splitlines()
        if line.strip()
    ]
    return len(lines) - docstrings


def test_jobs_are_short() -> None:
    counts = {
        (name, *left_out): count_lines(name, left_out)
        for name, ways in JOBS.items()
        for left_out in ways
    }
    assert min(counts.values()) > 20
    assert max(counts.values()) <= MOST_LINES, counts


@pytest.mark.slow
def test_photos_become_a_model_and_predictions(tmp_path) -> None:
    images, labels = load_digits(return_X_y=True)
    for number, (pixels, label) in enumerate(zip(images, labels, strict=True)):
        # Every seventh photo is new, and low digits are rare.
        if number % 7 == 0:
            folder = tmp_path / "new"
        elif label < 5 and number % 3:
            continue
        else:
            folder = tmp_path / f"photos/{label}"
        folder.mkdir(parents=True, exist_ok=True)
        photo = Image.fromarray((pixels.reshape(8, 8) * 15.9).astype(np.uint8))
        photo.save(folder / f"{number}.png")
    out = tmp_path / "run"
    found = load_example("own_resnet").main(
        tmp_path / "photos", tmp_path / "new", out, steps=150
    )
    right = [labels[int(Path(name).stem)] == int(found[name]) for name in found]
    assert len(right) == 257
    assert np.mean(right) > 0.8
    assert read_tensors(out / "weights.safetensors")["head.kernel"].shape == (16, 10)
    curves = event_accumulator.EventAccumulator(str(out / "tensorboard")).Reload()
    assert len(curves.Scalars("evaluation/f1")) == 10


@pytest.mark.slow
def test_a_transformer_trains_by_a_scheme_as_in_a_loop_of_ones_own(tmp_path) -> None:
    text = Path("dsl/diagnostics/codes.md")
    metrics = load_example("own_transformer").main(text, tmp_path / "run")
    by_scheme, in_own_loop = metrics["by_scheme"], metrics["in_own_loop"]
    assert by_scheme["loss"] == pytest.approx(in_own_loop["loss"], rel=1e-3)
    assert by_scheme["loss"] < 2.5
    # Of 1,024 tokens, some have two guesses that are nearly as likely.
    assert by_scheme["guessed"] == pytest.approx(in_own_loop["guessed"], abs=5e-3)


@pytest.mark.slow
def test_a_llama_goes_there_and_back(tmp_path) -> None:
    transformers = pytest.importorskip("transformers", reason="needs transformers")
    torch = pytest.importorskip("torch", reason="needs torch")
    (tmp_path / "texts").mkdir()
    text = Path("runtime/inference/sample.py").read_text()
    (tmp_path / "texts/sample.py").write_text(text)
    coder = tokenizers.ByteLevelBPETokenizer()
    coder.train_from_iterator([text], vocab_size=300, special_tokens=["<end>"])
    theirs = transformers.PreTrainedTokenizerFast(
        tokenizer_object=coder._tokenizer, eos_token="<end>"
    )
    theirs.save_pretrained(tmp_path / "model")
    config = transformers.LlamaConfig(
        vocab_size=len(theirs),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "model")
    written = load_example("fine_tune").main(tmp_path, steps=20)
    assert written.startswith("def ")

    tuned = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
    coder = transformers.AutoTokenizer.from_pretrained(tmp_path / "tuned")
    assert coder.eos_token == "<end>"
    tokens = np.array([coder(text).input_ids[:64]])
    assert (
        coder.decode(tokens[0])
        == theirs.decode(tokens[0])
        == text[: len(coder.decode(tokens[0]))]
    )
    with torch.no_grad():
        expected = tuned(torch.tensor(tokens)).logits.numpy()
    scheme = diamond.Scheme(
        "tuned",
        diamond.read_transformer(tmp_path / "tuned", context=64),
        diamond.Text(files="texts/*", tokenizer="tuned/tokenizer.json", batch=2),
        diamond.Train(pretrained="tuned"),
    )
    program = diamond.compile(scheme, root=tmp_path)
    ours = program.model(program.init(jax.random.key(0)))(tokens)
    np.testing.assert_allclose(ours, expected, atol=1e-5)

    name = "model.layers.0.mlp.up_proj.weight"
    before, after = (
        read_tensors(tmp_path / folder)[name] for folder in ("model", "tuned")
    )
    change = np.linalg.svd(after - before, compute_uv=False)
    assert change[7] > 100 * change[8] > 0
