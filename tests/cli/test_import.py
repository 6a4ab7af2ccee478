"""`diamondc import`, and the way back into `transformers` and timm."""

import json
import re
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import diamond
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors
from diamond.runtime.extensions.external_models.imported import importing
from tests.helpers.model_folders import make_tokenizer
from tests.helpers.stand_in_hub import serve_hub
from tests.runtime.extensions.external_models.graphs.architectures import BLOCKS, TOKENS

TEXTS = ["red rose", "blue sky blue", "rose", "sky sky red blue sky rose red blue"]
SIZES = BLOCKS | {"num_hidden_layers": 1, "initializer_range": 0.3}
CODE = {"auto_map": {"AutoConfig": "own.Config"}, "attn_implementation": "own/kernel"}


@pytest.fixture(autouse=True)
def enter_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")  # The command sets it for its process.


@pytest.fixture
def torch():
    torch = pytest.importorskip("torch", reason="needs torch")
    torch.manual_seed(1)
    return torch


@pytest.fixture
def hf(torch):
    return pytest.importorskip("transformers", reason="needs transformers")


def save_text_model(hf, name, **settings):
    model = getattr(hf, name)
    model(model.config_class(**SIZES | TOKENS | settings)).save_pretrained("theirs")
    tokenizer = {"tokenizer_object": make_tokenizer(), "eos_token": "<end>"}
    hf.PreTrainedTokenizerFast(**tokenizer).save_pretrained("theirs")


def save_images():
    paths = [Path(f"images/{x}/{i}.png") for x in ("cat", "dog") for i in range(10)]
    for seed, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        pixels = np.random.default_rng(seed).integers(256, size=(5, 7, 3), dtype="u1")
        Image.fromarray(pixels).resize((71, 50)).save(path)
    return paths[:3]


def update_json(name, settings):
    Path(name).write_text(json.dumps(json.loads(Path(name).read_text()) | settings))


def read_folder(name):
    paths = filter(Path.is_file, Path(name).iterdir())
    return {path.name: path.read_bytes() for path in paths}


@pytest.fixture
def refuse(call):
    def refuse(*options, folder="theirs", to="base"):
        before = set(Path().rglob("*"))
        code, _, err = call("import", folder, "--to", to, *options)
        assert (code, set(Path().rglob("*"))) == (2, before)
        return " ".join(err.split())

    return refuse


@pytest.fixture
def tune(call, monkeypatch):
    """Imports, and then trains the printed scheme and exports it without PyTorch."""

    def tune(*options, train=""):
        code, out, err = call("import", "theirs", "--to", "base", *options)
        assert code == 0, err
        lines = out.partition("write:")[2].replace("batch = 8", "batch = 4")
        train = f"train {{ optimizer = sgd(lr = 0.02); steps = 3; {train} }}"
        Path("a.diamond").write_text(lines + train)
        with monkeypatch.context() as patch:
            for name in ("torch", "transformers", "timm"):
                patch.setitem(sys.modules, name, None)
            diamond.run(diamond.load("a.diamond"), "run", progress=False)
            assert call("export", "run", "--to", "base")[0] == 2
            assert call("export", "run", "--to", "theirs")[0] == 2
            Path("base").rename("moved")
            assert call("export", "run", "--to", "tuned")[0] == 0
            shutil.copytree("moved", "base")
            for name in ("tuned", "tuned", "tuned.safetensors"):
                diamond.export("run", name)
            shutil.rmtree("base")
        return out

    return tune


def load_strictly(model, torch):
    """Holds that the exported file has just what the exported directory gave."""
    state = {
        k: torch.tensor(x) for k, x in read_tensors(Path("tuned.safetensors")).items()
    }
    torch.testing.assert_close(state, dict(model.state_dict()), rtol=0, atol=0)
    return model.eval()


def assert_predicts(inputs, logits):
    found = np.log(diamond.predict("run", inputs)["probabilities"])
    assert np.ptp(found[:, 0]) > 1e-3
    np.testing.assert_allclose(found, logits.log_softmax(-1).detach(), 0, 1e-4)


def test_what_needs_no_library_is_refused_first(refuse, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    assert "`hf download OWNER/MODEL --local-dir" in refuse(folder="model")
    assert "needs torch" in refuse(folder=f"some/model@{40 * '0'}")
    Path("theirs").mkdir()
    Path("theirs/pytorch_model.bin").write_text("a pickle")
    assert "`pytorch_model.bin` is not read" in refuse()
    write_tensors(Path("theirs/model.safetensors"), {"w": np.ones(1)})
    assert "has no `config.json`" in refuse()
    Path("theirs/config.json").write_text("[")
    assert "config.json is corrupt" in refuse()
    Path("theirs/config.json").write_text("{}")
    assert "no import wrote" in refuse(to="theirs")
    assert format_extra_command("import") in refuse()
    for name in ("graph.json", "layout.json"):
        Path("theirs", name).touch()
    assert "import theirs/download instead" in refuse()
    Path("theirs/adapter_config.json").write_text("{}")
    assert "has an adapter" in refuse()


@pytest.mark.slow
def test_options_and_files_that_do_not_fit_are_refused(hf, refuse):
    for name, task in (
        ("BertForQuestionAnswering", "question answering"),
        ("LlamaForTokenClassification", "token classification"),
    ):
        save_text_model(hf, name)
        assert re.search(f"its task is {task};.* `diamond.run`", refuse())
    save_text_model(hf, "BertForMaskedLM")
    assert "no head that classifies: give it one with `--classes N`" in refuse()
    assert "omit `--size`" in refuse("--classes", 2, "--size", 8)
    assert "at most 512 tokens" in refuse("--classes", 2, "--length", 513)
    for path in Path("theirs").glob("tokenizer*"):
        path.unlink()
    assert "has no `tokenizer.json`" in refuse("--classes", 2)
    Path("theirs/own.py").write_text("open('ran', 'w')")
    update_json("theirs/config.json", CODE | {"model_type": "own"})
    assert "model type `own`" in refuse()
    Path("theirs/config.json").write_text('{"model_type": "wav2vec2"}')
    assert "not built yet" in refuse("--classes", 2)


@pytest.mark.slow
def test_an_import_replaces_only_an_import_and_only_if_it_agrees(
    hf, call, refuse, monkeypatch
):
    save_text_model(hf, "XLMRobertaForSequenceClassification", num_hidden_layers=0)
    assert call("import", "theirs", "--to", "base")[0] == 0
    old = read_folder("base")
    assert json.loads(old["preprocessing.json"])["new"] == []
    for name in ("base", "again"):
        _, out, _ = call("import", "theirs", "--to", name, "--classes", 2)
        assert "anew: `classifier.out_proj.bias` and `classifier.out_proj.w" in out
    assert read_folder("base") == read_folder("again")
    assert read_folder("base")["model.safetensors"] != old["model.safetensors"]

    def spoil(model, format_model=importing.format_model):
        return format_model(model).replace(b"tanh.default", b"sin.default")

    monkeypatch.setattr(importing, "format_model", spoil)
    assert "logits differ from PyTorch's" in refuse()
    assert read_folder("base") == read_folder("again")
    Path("base/notes.txt").write_text("mine")
    assert "`notes.txt`" in refuse()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["BertForMaskedLM", "GPT2LMHeadModel"])
def test_a_classifier_of_texts_goes_there_and_back(hf, torch, tune, name):
    save_text_model(hf, name)
    update_json("theirs/config.json", CODE)
    update_json("theirs/tokenizer_config.json", {"padding_side": "left"})
    rows = [f"{text},{'ab'[i % 2]}" for i, text in enumerate(TEXTS * 10)]
    Path("a.csv").write_text("\n".join(["text,label", *rows]))
    out = tune("--classes", 2, "--length", 6)
    assert ("no weights that fit `bert.pooler" in out) == ("Bert" in name)
    assert "own" not in Path("tuned/config.json").read_text()
    model = hf.AutoModelForSequenceClassification.from_pretrained("tuned")
    assert model.config.id2label == {0: "a", 1: "b"}
    tokenizer = hf.AutoTokenizer.from_pretrained("tuned")
    inputs = tokenizer(TEXTS * 10, padding=True, truncation=True, return_tensors="pt")
    assert_predicts("a.csv", load_strictly(model, torch)(**inputs).logits)


@pytest.mark.slow
def test_a_body_with_missing_weights_is_refused_unless_allowed(hf, call, refuse):
    save_text_model(hf, "BertForMaskedLM")
    path = Path("theirs/model.safetensors")
    tensors = {k: np.array(x) for k, x in read_tensors(path).items()}
    del tensors[name := "bert.encoder.layer.0.output.dense.weight"]
    path.unlink()
    write_tensors(path, tensors)
    options = "--classes", 2, "--length", 6
    assert re.search(f"`{name}`.*`--allow-missing`", refuse(*options))
    code, out, _ = call("import", "theirs", "--to", "base", *options, "--allow-missing")
    assert code == 0 and name in out and "warning" not in out


@pytest.mark.slow
def test_a_kept_head_keeps_its_labels_and_a_new_one_does_not(hf, call, tune):
    labels = {0: "POSITIVE", 1: "NEGATIVE"}
    save_text_model(hf, "BertForSequenceClassification", id2label=labels)
    rows = ["red rose,negative", "blue sky,positive"] * 10
    Path("a.csv").write_text("\n".join(["text,label", *rows]))
    tune("--length", 6)
    config = hf.AutoConfig.from_pretrained("tuned")
    assert config.id2label == {0: "positive", 1: "negative"}
    assert config.problem_type == "single_label_classification"
    update_json("theirs/config.json", {"architectures": ["BertForMultipleChoice"]})
    code, *said = call("import", "theirs", "--to", "new", "--classes", 2, "--length", 6)
    assert code == 0 and "drops the head for multiple choice" in " ".join(said)
    assert not any(b"POSITIVE" in data for data in read_folder("new").values())


@pytest.mark.slow
def test_a_tied_language_model_goes_there_and_back_with_lora(hf, torch, tune):
    save_text_model(hf, "Phi3ForCausalLM", tie_word_embeddings=True)
    Path("texts").mkdir()
    Path("texts/a.txt").write_text(" ".join(TEXTS * 100))
    tune("--length", 6, train="adapt = lora(rank = 2)")
    model = load_strictly(hf.AutoModelForCausalLM.from_pretrained("tuned"), torch)
    assert model.config.use_cache
    base = hf.AutoModelForCausalLM.from_pretrained("theirs")
    ids = hf.AutoTokenizer.from_pretrained("tuned")(
        " ".join(TEXTS), return_tensors="pt"
    )
    ids = ids["input_ids"][:, :12].view(2, 6)
    assert model(ids, labels=ids).loss < base(ids, labels=ids).loss


@pytest.mark.slow
@pytest.mark.parametrize("name", ["renamed weights", "crop and statistics"])
def test_a_classifier_of_images_goes_there_and_back(hf, torch, tune, name):
    if name == "renamed weights":
        model = hf.ViTModel(hf.ViTConfig(**SIZES, image_size=32, patch_size=8))
        processor = hf.ViTImageProcessorPil()
    else:
        sizes = {"embedding_size": 8, "hidden_sizes": [16], "depths": [1]}
        model = hf.ResNetForImageClassification(hf.ResNetConfig(**sizes, num_labels=5))
        processor = hf.ConvNextImageProcessorPil(image_std=[0.1, 0.2, 0.3])
    model.save_pretrained("theirs")
    processor.save_pretrained("theirs")
    paths = save_images()
    assert "warning" not in tune("--classes", 2, "--size", 32)
    model = hf.AutoModelForImageClassification.from_pretrained("tuned")
    assert model.config.label2id == {"cat": 0, "dog": 1}
    processor = hf.AutoImageProcessor.from_pretrained("tuned", backend="pil")
    inputs = processor([Image.open(path) for path in paths], return_tensors="pt")
    assert_predicts(paths, load_strictly(model, torch)(**inputs).logits)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "settings"), [("test_resnet", {}), ("test_vit", {"depth": 1})]
)
def test_a_model_of_timm_goes_there_and_back(torch, tune, name, settings):
    timm = pytest.importorskip("timm", reason="needs timm")
    model = timm.create_model(name, **settings)
    timm.models._hub.save_for_hf(model, "theirs", safe_serialization=True)
    paths = save_images()
    tune("--classes", 2, "--size", 32)
    model = timm.create_model("local-dir:tuned", pretrained=True)
    assert model.pretrained_cfg["label_names"] == ["cat", "dog"]
    process = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    inputs = torch.stack([process(Image.open(path)) for path in paths])
    assert_predicts(paths, load_strictly(model, torch)(inputs))


@pytest.mark.slow
def test_a_model_with_a_chat_template_is_offered_chats(hf, call):
    save_text_model(hf, "Phi3ForCausalLM", num_hidden_layers=1)
    Path("theirs/chat_template.jinja").write_text("{{ messages[0].content }}")
    code, out, err = call("import", "theirs", "--to", "base", "--length", 6)
    assert code == 0, err
    assert out.splitlines()[-1].startswith("  data chats {")


@pytest.mark.slow
def test_an_import_by_name_fetches_its_weights_again(hf, call, tmp_path, monkeypatch):
    save_text_model(hf, "LlamaForCausalLM")
    Path("theirs/LICENSE").write_text("terms")
    Path("theirs/tokenizer.py").write_text("code")
    Path("a.txt").write_text(" ".join(TEXTS * 40))
    with serve_hub(monkeypatch, tmp_path / "first") as hub:
        model = hub.publish("owner/model", Path("theirs"))
        code, out, err = call("import", "owner/model", "--to", "base", "--length", "8")
    line = f'model imported {{ folder = "base"; source = "{model}" }}'
    assert code == 0 and line in out, err
    assert "tokenizer.py" not in hub.downloads
    shutil.rmtree("base/download")
    rest = 'data text { files = "a.txt"; batch = 2 }; train { steps = 1 }'
    with serve_hub(monkeypatch, tmp_path / "second") as hub:
        hub.publish("owner/model", Path("theirs"))
        diamond.run(diamond.loads(f"{line}; {rest}"), "run")
        assert hub.downloads == ["model.safetensors"]
        diamond.export("run", "tuned")
    assert Path("tuned/LICENSE").read_text() == "terms"
