"""Tiny Hugging Face directories with random weights, written without `transformers`."""

import itertools
import json
import os
import re

import numpy as np
from tokenizers import Tokenizer, models, pre_tokenizers

import diamond
from diamond.dsl.emit import emit_scheme
from diamond.runtime.base.weights.safetensors import read_tensors, write_tensors

WORDS = ["user", "bot", "<end>", "red", "blue", "rose", "sky", "?"]
# A split by position is exact, so tests can count their rows and steps.
CHAT_DATA = """chats {
    files = "c.jsonl"; batch = 2; held_out = 0.4; split = position; pack = false
}"""
LLAMA = {
    "model_type": "llama",
    "vocab_size": 10,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}
GPT2 = {
    "model_type": "gpt2",
    "vocab_size": 10,
    "n_embd": 16,
    "n_layer": 2,
    "n_head": 2,
    "n_positions": 32,
}


def make_tensors(model_type="llama", head_dim=8):
    """Returns weights of the sizes in `LLAMA` or `GPT2`, with a head of their own."""
    shapes = {"lm_head.weight": (10, 16)}
    if model_type == "gpt2":
        shapes |= {"transformer.wte.weight": (10, 16)}
        shapes |= {"transformer.wpe.weight": (32, 16)}
        layers = {"ln_1": (16,), "ln_2": (16,), "attn.c_attn": (16, 48)}
        layers |= {"attn.c_proj": (16, 16), "mlp.c_fc": (16, 64)}
        layers |= {"mlp.c_proj": (64, 16)}
        layers = {f"h.{i}.{name}": layers[name] for i in (0, 1) for name in layers}
        for name, shape in (layers | {"ln_f": (16,)}).items():
            shapes[f"transformer.{name}.weight"] = shape
            shapes[f"transformer.{name}.bias"] = shape[-1:]
    else:
        shapes |= {"model.embed_tokens.weight": (10, 16), "model.norm.weight": (16,)}
        block = {f"self_attn.{x}_proj.weight": (2 * head_dim, 16) for x in "qkv"}
        block |= {"self_attn.o_proj.weight": (16, 2 * head_dim)}
        block |= {f"mlp.{x}_proj.weight": (24, 16) for x in ("gate", "up")}
        block |= {"mlp.down_proj.weight": (16, 24)}
        block |= {f"{x}_layernorm.weight": (16,) for x in ("input", "post_attention")}
        if model_type == "qwen2":
            block |= {f"self_attn.{x}_proj.bias": (2 * head_dim,) for x in "qkv"}
        if model_type == "qwen3":
            block |= {f"self_attn.{x}_norm.weight": (head_dim,) for x in "qk"}
        shapes |= {f"model.layers.{i}.{x}": block[x] for i in (0, 1) for x in block}
    rng = np.random.default_rng(0)
    return {
        name: rng.normal(len(shape) == 1, 0.3, shape).astype(np.float32)
        for name, shape in shapes.items()
    }


def make_tokenizer(words=WORDS):
    """Returns a tokenizer of whole words, of which `<end>` is special."""
    tokenizer = Tokenizer(models.WordLevel({w: i for i, w in enumerate(words)}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(["<end>"])
    return tokenizer


def write_folder(folder, tensors=None, **keys):
    """Writes a model, whose config has `keys` beside the sizes."""
    model_type = keys.get("model_type", "llama")
    config = (GPT2 if model_type == "gpt2" else LLAMA) | keys
    if tensors is None:
        head_dim = config.get("head_dim", 128 if model_type == "qwen3" else 8)
        tensors = make_tensors(model_type, head_dim)
        if config.get("tie_word_embeddings", model_type == "gpt2"):
            del tensors["lm_head.weight"]
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    write_tensors(folder / "model.safetensors", tensors, {"format": "pt"})
    return folder


def write_chat_model(folder, **keys):
    """Writes a model whose template ends a turn with `<end>`, unknown to its config."""
    write_folder(folder, **keys)
    make_tokenizer().save(str(folder / "tokenizer.json"))
    (folder / "chat_template.jinja").write_text(
        "{% for m in messages %}{{ 'bot' if m.role == 'assistant' else 'user' }} "
        "{{ m.content }} <end> {% endfor %}{{ 'bot ' if add_generation_prompt }}"
    )


def write_chat_project(root, layout="", data=CHAT_DATA):
    """Writes a model, chats and `chat.diamond`, and returns that with all settings."""
    write_chat_model(root / "base")
    chats = (
        [{"role": "user", "content": word}, {"role": "assistant", "content": "sky"}]
        for word in map(" ".join, itertools.product(WORDS[3:], repeat=2))
    )
    (root / "c.jsonl").write_text(
        "".join(json.dumps({"messages": x}) + "\n" for x in chats)
    )
    (root / "chat.diamond").write_text(f"""
        model transformer {{ context = 8 }}
        data {data}
        train {{ pretrained = "base"; adapt = lora(rank = 1); steps = 2 }}
        {layout}
    """)
    return emit_scheme(diamond.load(root / "chat.diamond"))


def split_weights(folder, kept="01"):
    """Gives each of two stages a file, `0.safetensors` or the next, and keeps some."""
    tensors = read_tensors(folder)
    numbers = {
        name: int(not re.search(r"embed|w.e\.|(layers|h)\.0", name)) for name in tensors
    }
    index = {"weight_map": {name: f"{x}.safetensors" for name, x in numbers.items()}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    for number in map(int, kept):
        own = {name: x for name, x in tensors.items() if numbers[name] == number}
        write_tensors(folder / f"{number}.safetensors", own)
    (folder / "model.safetensors").unlink()


def damage_tensor(folder, name, file="model.safetensors"):
    """Flips the lowest bit of a tensor's last value, and keeps the file's time."""
    status = (folder / file).stat()
    data = np.memmap(folder / file, np.uint8)
    start = 8 + int.from_bytes(data[:8].tobytes(), "little")
    _, end = json.loads(data[8:start].tobytes())[name]["data_offsets"]
    with (folder / file).open("r+b") as stream:
        stream.seek(start + end - 4)
        stream.write(bytes([data[start + end - 4] ^ 1]))
    os.utime(folder / file, ns=(status.st_atime_ns, status.st_mtime_ns))
