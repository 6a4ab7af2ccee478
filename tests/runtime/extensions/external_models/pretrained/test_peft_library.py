"""A run starts at the loss of the real `peft`, which then has that of its export."""

from dataclasses import replace
from pathlib import Path

import pytest

import diamond
from diamond.dsl.vocabulary import Call
from diamond.runtime.assembly.session import open_session
from diamond.runtime.extensions.external_models.graphs import module
from diamond.runtime.extensions.external_models.imported.importing import import_folder
from tests.helpers.model_folders import (
    CHAT_DATA,
    GPT2,
    LLAMA,
    make_tokenizer,
    write_chat_project,
)

torch = pytest.importorskip("torch", reason="needs torch")
hf = pytest.importorskip("transformers", reason="needs transformers")
peft = pytest.importorskip("peft", reason="needs peft")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:::peft")]

TIED = LLAMA | {"tie_word_embeddings": True, "num_key_value_heads": 1}
PATTERNS = {
    "use_rslora": True,
    "rank_pattern": {"k_proj": 1},
    "alpha_pattern": {r"layers\.1\..*up_proj": 3},
    "trainable_token_indices": {"embed_tokens": [1], "lm_head": [6, 2]},
}
ROWS = {"trainable_token_indices": [6, 1]}
WHOLE = {"modules_to_save": ["embed_tokens", "lm_head", "input_layernorm"]}
GROUPS = 'group(paths = ["embed", "head/kernel", "*/attention_norm/scale"])'


def measure_peft(folder, batch):
    base = hf.AutoModelForCausalLM.from_pretrained("base")
    model = peft.PeftModel.from_pretrained(base, folder).eval()
    logits = model(input_ids=torch.tensor(batch["x"])).logits.flatten(0, 1)
    targets = torch.tensor(batch["y"]).long().flatten()
    return torch.nn.functional.cross_entropy(logits, targets).item()


@pytest.mark.parametrize(
    ("is_imported", "config", "options", "groups"),
    [
        (False, LLAMA, PATTERNS, ""),
        (False, TIED, ROWS, ""),
        (False, TIED, {}, 'group(paths = ["embed", "*/1/mlp/up/kernel"])'),
        (False, LLAMA, WHOLE, GROUPS),
        (False, GPT2, ROWS, ""),
        (True, LLAMA, PATTERNS, ""),
        (True, GPT2, ROWS, ""),
    ],
)
def test_adapters_go_both_ways(
    is_imported, config, options, groups, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    write_chat_project(tmp_path)
    torch.manual_seed(0)
    config = hf.AutoConfig.for_model(**config, initializer_range=0.2)
    base = hf.AutoModelForCausalLM.from_config(config)
    base.save_pretrained("base")
    tokenizer = {"tokenizer_object": make_tokenizer(), "eos_token": "<end>"}
    hf.PreTrainedTokenizerFast(**tokenizer).save_pretrained("base")
    settings = peft.LoraConfig(
        r=2, lora_alpha=5, target_modules="all-linear", **options
    )
    adapted = peft.get_peft_model(base, settings)
    for param in adapted.parameters():
        if param.requires_grad:
            param.data += 0.2 * torch.randn_like(param)
    adapted.save_pretrained("theirs", save_embedding_layers=options is ROWS)
    model = 'model transformer { context = 8 }\ntrain { pretrained = "base"'
    if is_imported:
        # One model forms its logits, and the other leaves them to the loss.
        monkeypatch.setattr(module, "is_long", lambda _: options is PATTERNS)
        import_folder(Path("base"), Path("imported"), print, length=8)
        model = 'model imported { folder = "imported" }\ntrain { remat = block'
    Path("a.diamond").write_text(f"""
        data {CHAT_DATA}
        {model}
          adapt = lora(
            rank = 7, start = "theirs", tokens = [1, 2, 6],
            targets = ["all-linear"], dropout = 0.1
          )
          optimizer = adam(lr = 0.02); steps = 2; groups = [{groups}]
        }}
    """)
    scheme = diamond.load("a.diamond")
    idle = replace(scheme.train, optimizer=Call("sgd", (("learning_rate", 1e-30),)))
    results = [
        diamond.run(replace(scheme, train=idle), "idle", progress=False),
        diamond.run(scheme, "run", progress=False),
    ]
    diamond.export("run", "ours", adapter=True)
    batch = open_session(scheme, Path()).data.held_out()
    expected = [measure_peft(folder, batch) for folder in ("theirs", "ours")]
    assert [x.metrics["loss"] for x in results] == pytest.approx(expected, abs=1e-5)
