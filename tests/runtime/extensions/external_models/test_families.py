"""Recent families are tuned in hosted stages, and come back out as they came."""

import json
import shutil

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.extensions.external_models.imported.importing import import_folder
from tests.helpers.chats import make_byte_tokenizer, make_turns, write_chats
from tests.helpers.launching import launch, scheme_in
from tests.helpers.studies import Consortium
from tests.runtime.extensions.external_models.families import (
    FAMILIES,
    SPECIAL,
    save_family,
)

torch = pytest.importorskip("torch", reason="needs torch")
hf = pytest.importorskip("transformers", reason="needs transformers")
peft = pytest.importorskip("peft", reason="needs peft")
pytestmark = pytest.mark.slow

SCHEME = """
model imported { folder = "base" }
data chats { files = "train.jsonl"; held_out = "test.jsonl"; batch = 4 }
train { adapt = lora(rank = 3%s); optimizer = adamw(lr = 0.01); steps = 4; %s }
mesh { site = 2 }
parallelism { pipeline(microbatches = 2) over site }
"""
# A row holds two or three conversations, and one chunk of linear attention and a part.
LENGTH = 90
CHATS = [(f"{n}?", "ab" * (1 + n % 4) + str(n)) for n in range(47)]
TRAINED, HELD_OUT = CHATS[:40], CHATS[40:]


@pytest.fixture(autouse=True)
def restore_environment(monkeypatch):
    """Undoes the variables that an import sets for its process."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_DISABLE_PROGRESS_BARS", "1")


def write_project(name, root):
    lines = []
    download = save_family(name, root / "download")
    import_folder(download, root / "base", lines.append, length=LENGTH)
    assert "warning" not in "\n".join(lines)
    write_chats(root / "train.jsonl", [make_turns(*chat) for chat in TRAINED])
    write_chats(root / "test.jsonl", [make_turns(*chat) for chat in HELD_OUT])


def load(name, folder):
    """Loads a folder as its published class, which must find all of its tensors."""
    options = {"dtype": torch.float32, "output_loading_info": True}
    if json.loads((folder / "config.json").read_text()).get("quantization_config"):
        options["quantization_config"] = hf.Mxfp4Config(dequantize=True)
    build = getattr(hf, FAMILIES[name].architecture)
    model, info = build.from_pretrained(folder, **options)
    assert not any(info.values())
    return model.float()


def compute_loss(model):
    """Returns the mean over the held-out answers, each read without any other."""
    encode, losses = make_byte_tokenizer(SPECIAL).encode, []
    for question, answer in HELD_OUT:
        prompt = encode(f"<go>user\n{question}<end>\n<go>assistant\n").ids
        tokens = torch.tensor(prompt + encode(f"{answer}<end>").ids)
        with torch.no_grad():
            logits = model(input_ids=tokens[None, :-1]).logits[0]
        each = torch.nn.functional.cross_entropy(logits, tokens[1:], reduction="none")
        losses += each[len(prompt) - 1 :].tolist()
    return np.mean(losses)


def read_held_out_loss(run):
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [x["evaluation"]["loss"] for x in records if "evaluation" in x][-1]


def check_export(name, root, run, **options):
    """Compares the whole export with the run's loss and with the download."""
    download, tuned = root / "download", root / "tuned"
    diamond.export(run, tuned, **options)
    loss = read_held_out_loss(run)
    assert compute_loss(load(name, tuned)) == pytest.approx(loss, abs=1e-4)
    assert compute_loss(load(name, download)) > loss + 0.1
    assert {x.name for x in download.iterdir()} <= {x.name for x in tuned.iterdir()}
    before, after = read_tensors(download), read_tensors(tuned)
    assert before.keys() == after.keys()
    for key in (key for key in before if "vision" in key or "visual" in key):
        assert before[key].tobytes() == after[key].tobytes()


def compute_adapted_loss(name, root, run):
    diamond.export(run, root / "adapters", adapter=True)
    base = load(name, root / "download")
    return compute_loss(peft.PeftModel.from_pretrained(base, root / "adapters"))


@pytest.mark.parametrize("name", FAMILIES)
def test_a_family_is_tuned_in_two_stages_and_exported(name, tmp_path):
    write_project(name, tmp_path)
    text, run = SCHEME % ("", ""), tmp_path / "run"
    rows = diamond.open_data(load_text(text)[0], tmp_path).batch_at(0)["x"]
    assert (rows == 256).sum(1).max() >= 4  # Each conversation has two turns.
    process = launch(scheme_in(tmp_path, text), run, "--engine", "actors")
    _, errors = process.communicate()
    assert process.returncode == 0, errors
    check_export(name, tmp_path, run, merge_into="rounded")
    expected = pytest.approx(read_held_out_loss(run), abs=1e-4)
    assert compute_adapted_loss(name, tmp_path, run) == expected


@pytest.mark.parametrize("name", [k for k, x in FAMILIES.items() if x.is_served_in_nf4])
def test_a_family_is_served_in_nf4_and_exported(name, tmp_path, monkeypatch):
    write_project(name, tmp_path)
    text = SCHEME % (", base = nf4", "remat = block")
    study = Consortium(tmp_path, text, monkeypatch)
    for path in tmp_path.glob("*.jsonl"):
        shutil.copy(path, tmp_path / "site0")
    study.train()
    check_export(name, tmp_path, study.run_dir, merge_into="rounded")
    # `peft` adds the adapters to the download, which is not rounded to four bits.
    adapted = compute_adapted_loss(name, tmp_path, study.run_dir)
    assert 1e-4 < abs(adapted - read_held_out_loss(study.run_dir)) < 0.2
    diamond.export(study.run_dir, tmp_path / "default")
    merged = compute_loss(load(name, tmp_path / "default"))
    assert merged == pytest.approx(adapted, abs=1e-4)
