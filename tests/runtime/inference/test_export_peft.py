"""`transformers` and `peft` compute a run's logits from its exports."""

from pathlib import Path

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base.weights.safetensors import read_index
from diamond.runtime.extensions.external_models.imported.importing import import_folder
from diamond.runtime.inference.export import export_weights
from diamond.runtime.inference.trained_run import build_model, read_run
from tests.helpers.model_folders import WORDS, make_tokenizer
from tests.runtime.extensions.external_models.families import save_family

torch = pytest.importorskip("torch", reason="needs torch")
hf = pytest.importorskip("transformers", reason="needs transformers")
peft = pytest.importorskip("peft", reason="needs peft")
pytestmark = pytest.mark.slow

IDS = np.array([[4, 6, 5, 4, 5, 6, 4]])


@pytest.fixture(autouse=True)
def work_offline(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_DISABLE_PROGRESS_BARS", "1")


def tune(train="", **sizes):
    """Tunes and exports `hub`. Returns the logits, and the printed lines' model."""
    data = import_folder(Path("hub"), Path("base"), print, length=7, **sizes)
    Path("texts").mkdir()
    Path("texts/a.txt").write_text(" ".join(WORDS[3:] * 300))
    rows = (f"{WORDS[4 + i % 3]},{'abc'[i % 3]}\n" for i in range(90))
    Path("a.csv").write_text("text,label\n" + "".join(rows))
    train = f"adapt = lora(rank = 3, alpha = 5); optimizer = adamw(lr = 0.02); {train}"
    text = (
        f'model imported {{ folder = "base" }}\n{data}\ntrain {{ steps = 2; {train} }}'
    )
    diamond.run(load_text(text)[0], "run", progress=False)
    notes = []
    diamond.export("run", "tuned")
    export_weights(Path("run"), Path("adapter"), adapter=True, note=notes.append)
    names = {"transformers": hf, "peft": peft}
    for line in notes[-1].splitlines()[1:]:
        exec(line.strip(), names)
    module, params = build_model(read_run(Path("run")))
    return module.merge(jax.tree.map(np.asarray, params))(IDS), names["model"]


def assert_logits(model, expected):
    found = model.eval()(input_ids=torch.tensor(IDS)).logits.detach()
    np.testing.assert_allclose(found, expected, atol=1e-4)


def test_transposed_layers_and_a_new_head():
    config = hf.GPT2Config(vocab_size=len(WORDS), n_embd=12, n_layer=1, n_head=2)
    # As in the published GPT-2, the names lack the prefix of a model with a head.
    hf.GPT2Model(config).save_pretrained("hub")
    tokenizer = {"tokenizer_object": make_tokenizer(), "eos_token": "<end>"}
    hf.PreTrainedTokenizerFast(**tokenizer).save_pretrained("hub")
    groups = 'groups = [group(paths = ["score/*", "*/ln_f/bias"])]'
    logits, adapted = tune(groups, classes=3)
    assert_logits(adapted, logits)
    auto = hf.AutoModelForSequenceClassification
    assert_logits(auto.from_pretrained("tuned"), logits)


@pytest.mark.filterwarnings("ignore:Found unexpected adapter keys")
def test_a_wrapper_loads_whole_and_as_its_decoder():
    save_family("qwen3_5", Path("hub"))
    # With a template, the import would propose chats, which do not fit in seven tokens.
    Path("hub/chat_template.jinja").unlink()
    logits, _ = tune()
    assert read_index(Path("tuned")) == read_index(Path("hub"))
    for auto in (hf.AutoModelForCausalLM, hf.AutoModelForImageTextToText):
        assert_logits(auto.from_pretrained("tuned"), logits)
        base = auto.from_pretrained("hub", dtype="float32")
        adapted = peft.PeftModel.from_pretrained(base, "adapter")
        assert_logits(adapted, logits)
        assert not any("visual" in k and "lora" in k for k in adapted.state_dict())
