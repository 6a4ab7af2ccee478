"""Quantized Hugging Face directories, written and decoded without their libraries."""

import json
import math

import ml_dtypes
import numpy as np

from diamond.compiler.kernels.quantized_matmul.packing import FORMATS
from tests.helpers.model_folders import make_tensors, write_chat_model, write_folder

STATE = ".quant_state.bitsandbytes__nf4"
NF4 = {
    "quant_method": "bitsandbytes",
    "load_in_4bit": True,
    "bnb_4bit_quant_type": "nf4",
}
FP8 = {"quant_method": "fp8", "weight_block_size": [5, 16]}
MXFP4 = {"quant_method": "mxfp4"}


def encode_state(**state):
    """Returns the tensor in which bitsandbytes keeps a matrix's settings."""
    return np.frombuffer(json.dumps(state).encode(), np.uint8)


def draw_nf4(rng, shape, block=64, is_nested=False, storage=np.uint8):
    """Returns stored tensors by the ends of their names, and the values they mean."""
    size, levels = math.prod(shape), FORMATS["nf4"].levels
    # Without the levels -1 and 1, quantizing these values again would change them.
    codes = rng.integers(1, 15, size + size % 2, np.uint8)
    scales = rng.random(-(-size // block), np.float32)
    parts = {"": (codes[::2] * 16 + codes[1::2]).view(storage)[:, None]}
    parts |= {".absmax": scales, ".quant_map": levels}
    state = {"quant_type": "nf4", "blocksize": block, "shape": shape}
    if is_nested:
        table = np.linspace(-0.2, 0.2, 256, dtype=np.float32)
        inner = rng.integers(0, 256, len(scales), np.uint8)
        outer = rng.random(-(-len(scales) // 4), np.float32)
        scales = table[inner] * outer.repeat(4)[: len(scales)] + np.float32(0.3)
        parts |= {".absmax": inner, ".nested_absmax": outer, ".nested_quant_map": table}
        state |= {"nested_blocksize": 4, "nested_offset": 0.3}
    values = levels[codes[:size]] * scales.repeat(block)[:size]
    return parts | {STATE: encode_state(**state)}, values.reshape(shape)


def draw_fp8(rng, shape, block=(5, 16)):
    """Works like `draw_nf4`."""
    codes = rng.normal(size=shape).astype(ml_dtypes.float8_e4m3fn)
    *experts, outputs, inputs = shape
    grid = *experts, -(-outputs // block[0]), -(-inputs // block[1])
    scales = rng.random(grid, np.float32) / 2
    spread = scales.repeat(block[0], -2).repeat(block[1], -1)[..., :outputs, :inputs]
    return {"": codes, "_scale_inv": scales}, codes.astype(np.float32) * spread


def draw_mxfp4(rng, shape):
    """Works like `draw_nf4`, for the shape `[experts, outputs, inputs]`."""
    codes = rng.integers(0, 16, (*shape[:-1], shape[-1] // 32, 32), np.uint8)
    scales = rng.integers(120, 124, codes.shape[:-1], np.uint8)
    sizes = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6])[codes % 8]
    values = np.where(codes < 8, sizes, -sizes) * 2 ** (scales[..., None] - 127.0)
    parts = {"_blocks": codes[..., ::2] + 16 * codes[..., 1::2], "_scales": scales}
    return parts, values.reshape(shape).astype(np.float32)


def write_download(folder, draw=draw_nf4, settings=NF4, kind="llama", skips=("head",)):
    """Writes a quantized model for chats, and returns the values of its tensors."""
    rng = np.random.default_rng(0)
    values = make_tensors(kind)
    stored = dict(values)
    for name, array in values.items():
        if array.ndim == 2 and not any(
            x in name for x in ("embed", "wte", "wpe", *skips)
        ):
            # bitsandbytes turns the transposed layers of GPT-2 into ordinary ones.
            parts, drawn = draw(rng, array.T.shape if kind == "gpt2" else array.shape)
            values[name] = drawn.T if kind == "gpt2" else drawn
            stored |= {name + end: part for end, part in parts.items()}
    write_chat_model(folder)
    keys = {"model_type": kind, "tie_word_embeddings": False}
    write_folder(folder, stored, quantization_config=settings, **keys)
    return values
