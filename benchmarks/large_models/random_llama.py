"""Writes a Hugging Face checkpoint with a Llama's shape and random weights in bf16."""

import json
import math
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
from tokenizers import Tokenizer, models, pre_tokenizers

_KEYS = (
    "num_hidden_layers",
    "hidden_size",
    "intermediate_size",
    "num_attention_heads",
    "num_key_value_heads",
    "vocab_size",
    "tie_word_embeddings",
)
# "block" is one block of 8B. The last two are Llama 3.2 1B and Llama 3 8B.
SIZES = {
    "tiny": (4, 128, 320, 2, 1, 301, False),
    "block": (1, 4096, 14336, 32, 8, 301, False),
    "1B": (16, 2048, 8192, 32, 8, 128256, True),
    "8B": (32, 4096, 14336, 32, 8, 128256, False),
}
INDEX = "model.safetensors.index.json"
NUM_FILES = 4
# Drawing billions of numbers takes minutes, so the weights are stretches of one pool,
# each from a random place. A stretch is too long for a checkpoint's compression to find
# it again.
STRETCH = 2**23
Shapes = dict[str, tuple[int, ...]]


def list_shapes(size: str) -> Shapes:
    """Returns the shape of each tensor, in the order in which the model uses them."""
    layers, width, hidden, heads, kv_heads, vocabulary, is_tied = SIZES[size]
    kv_width = width // heads * kv_heads
    block: Shapes = {
        "input_layernorm": (width,),
        "self_attn.q_proj": (width, width),
        "self_attn.k_proj": (kv_width, width),
        "self_attn.v_proj": (kv_width, width),
        "self_attn.o_proj": (width, width),
        "post_attention_layernorm": (width,),
        "mlp.gate_proj": (hidden, width),
        "mlp.up_proj": (hidden, width),
        "mlp.down_proj": (width, hidden),
    }
    shapes: Shapes = {"model.embed_tokens.weight": (vocabulary, width)}
    for index in range(layers):
        shapes |= {f"model.layers.{index}.{x}.weight": block[x] for x in block}
    shapes["model.norm.weight"] = (width,)
    return shapes if is_tied else shapes | {"lm_head.weight": (vocabulary, width)}


def write_settings(folder: Path, size: str) -> None:
    """Writes the config and a tokenizer of the words `w0`, `w1` and so on."""
    folder.mkdir(parents=True, exist_ok=True)
    config = dict(zip(_KEYS, SIZES[size], strict=True))
    family = {"model_type": "llama", "rope_theta": 500000.0, "rms_norm_eps": 1e-5}
    (folder / "config.json").write_text(json.dumps(config | family))
    words = {f"w{index}": index for index in range(config["vocab_size"])}
    tokenizer = Tokenizer(models.WordLevel(words, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))


def write_llama(folder: Path, size: str) -> None:
    """Writes the whole model, with its config and its tokenizer."""
    write_settings(folder, size)
    shapes = list_shapes(size)
    total = sum(map(math.prod, shapes.values()))
    files: dict[str, Shapes] = {}
    done = 0
    for name, shape in shapes.items():
        file = f"model-{1 + done * NUM_FILES // total:05}-of-{NUM_FILES:05}.safetensors"
        files.setdefault(file, {})[name] = shape
        done += math.prod(shape)
    rng = np.random.default_rng(0)
    pool = rng.standard_normal(2 * STRETCH, np.float32)
    pool *= 0.02
    for file, own in files.items():
        write_file(folder / file, own, pool.astype(ml_dtypes.bfloat16), rng)
    # The index comes last, and so tells that the model is complete.
    places = {name: file for file, own in files.items() for name in own}
    (folder / INDEX).write_text(json.dumps({"weight_map": places}))


def write_file(path: Path, shapes: Shapes, pool: Any, rng: np.random.Generator) -> None:
    """Writes one file of weights, whose matrices are stretches of `pool`."""
    header = {}
    end = 0
    for name, shape in shapes.items():
        offsets = [end, end + pool.itemsize * math.prod(shape)]
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": offsets}
        end = offsets[1]
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for shape in shapes.values():
            if len(shape) == 1:  # The scales of a norm are 1.
                file.write(np.ones(shape, pool.dtype).tobytes())
                continue
            for left in range(math.prod(shape), 0, -STRETCH):
                stretch = pool[rng.integers(STRETCH) :][: min(left, STRETCH)]
                file.write(stretch.view(np.uint8))
