"""The tensors of Hugging Face's transformers as those of `transformer`, and back.

Llama, Mistral, Qwen   linear maps are [outputs, inputs]
GPT-2                  they are [inputs, outputs]; q, k and v are one
here                   [inputs, outputs], where both may be several dims; q, k and v
are stacked along one, and so are the two halves of SwiGLU
"""

import json
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.hugging_face import (
    CONFIG,
    find_differences,
    parse_settings,
    read_settings,
    write_config,
)
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.files import parse_json
from diamond.runtime.models.adapters import ADAPTER_KEY
from diamond.runtime.weights.lazy import Stack, Tensor
from diamond.runtime.weights.safetensors import SINGLE, Tensors, write_tensors

# Tensors that some folders have and no model needs: masks, rotations, a tied head.
UNUSED = re.compile(r".*(\.attn\.(masked_)?bias|rotary_emb\.inv_freq|lm_head\.weight)")


class _Row(NamedTuple):
    """A parameter of `transformer`, and the tensors that it is made of.

    Attributes:
        ours: Its name.
        theirs: Their names; several are stacked along a dim.
        shape: The shape of each, as a part of ours.
        rows: The number of values that a linear map takes; None for other parameters.
        dim: The dim along which they are stacked.
        is_transposed: Whether theirs is [outputs, inputs].
    """

    ours: str
    theirs: tuple[str, ...]
    shape: tuple[int, ...]
    rows: int | None = None
    dim: int | None = None
    is_transposed: bool = False

    def read(self, tensors: Mapping[str, NDArray[Any]]) -> Tensor:
        """Returns ours, which reads theirs where it is used."""
        parts = []
        for name in self.theirs:
            array = tensors[name]
            if array.size != math.prod(self.shape):
                raise ValueError(f"`{name}` has shape {list(array.shape)}")
            # Views of the file: splitting a dim copies nothing.
            parts.append((array.T if self.is_transposed else array).reshape(self.shape))
        return parts[0] if self.dim is None else Stack(parts, self.dim)

    def write(self, ours: NDArray[Any]) -> Tensors:
        """Returns theirs by their names."""
        parts = [ours] if self.dim is None else list(np.moveaxis(ours, self.dim, 0))
        if self.rows is not None:
            parts = [part.reshape(self.rows, -1) for part in parts]
        elif self.ours not in ("embed", "places"):
            parts = [part.reshape(-1) for part in parts]
        parts = [part.T if self.is_transposed else part for part in parts]
        return dict(zip(self.theirs, parts, strict=True))


def to_diamond(term: Transformer, folder: Path, tensors: Tensors) -> dict[str, Tensor]:
    """Returns the tensors of a folder by the names of `transformer`.

    Raises:
        ValueError: If the model has other settings than the folder, or the folder other
            tensors than its `config.json` says.
    """
    settings = read_settings(folder)
    for name, *values in find_differences(term, replace(term, **settings), settings):
        raise ValueError(
            f"`{name}` of the model is {values[0]}, and of the weights {values[1]}: "
            "take `diamond.read_transformer` for the model"
        )
    if "wte.weight" in tensors:  # GPT-2 without its head
        tensors = {f"transformer.{name}": array for name, array in tensors.items()}
    rows = tuple(_list_rows(term))
    used = {name for row in rows for name in row.theirs}
    missing, unknown = used - tensors.keys(), tensors.keys() - used
    unknown = {name for name in unknown if not UNUSED.fullmatch(name)}
    if missing or unknown:
        lacks = "has no" if missing else "has an unknown"
        raise ValueError(f"the folder {lacks} tensor `{min(missing or unknown)}`")
    return {row.ours: row.read(tensors) for row in rows}


def write_folder(
    term: Transformer, tensors: Tensors, folder: Path, original: bytes | None = None
) -> None:
    """Writes a transformer as a folder that `transformers` loads.

    Args:
        term: The model.
        tensors: Its parameters by their names.
        folder: The folder, which is made if it does not exist.
        original: The `config.json` of the folder that its training began from.

    Raises:
        ValueError: If no architecture of `transformers` is like it, or the original is
            of another model.
    """
    term = replace(term, vocabulary=len(tensors["embed"]))
    config = write_config(term)
    if original is not None:
        config = _restore_config(term, original, config)
    else:  # left out, they would be those of the first Llama or GPT-2
        config |= dict.fromkeys(("bos_token_id", "eos_token_id"))
    theirs: Tensors = {}
    for row in _list_rows(term):
        theirs |= row.write(tensors[row.ours])
    # Older versions know the type by its older name alone.
    name = "torch_dtype" if "torch_dtype" in config else "dtype"
    config[name] = str(tensors["embed"].dtype)
    folder.mkdir(parents=True, exist_ok=True)
    write_tensors(folder / SINGLE, theirs, {"format": "pt"})
    (folder / CONFIG).write_text(json.dumps(config, indent=2) + "\n")


def parse_without_code(data: bytes) -> dict[str, Any]:
    """Returns the settings of a JSON file, without those that name code to load.

    Example:
        >>> parse_without_code(b'{"eos_token": "<eos>", "auto_map": {"x": "a/b--c.D"}}')
        {'eos_token': '<eos>'}
    """
    settings = parse_json(data)
    if not isinstance(settings, dict):
        raise ValueError("it is no JSON object")
    # `attn_implementation` and its like may name a repository of kernels.
    return {
        name: value
        for name, value in settings.items()
        if name != "auto_map" and "implementation" not in name
    }


def _restore_config(
    term: Transformer, original: bytes, written: dict[str, Any]
) -> dict[str, Any]:
    """Returns the original `config.json`, with what the training has changed."""
    config = parse_without_code(original)
    settings = parse_settings(config, "the original `config.json`")
    for name, *values in find_differences(term, replace(term, **settings), settings):
        raise ValueError(
            f"`{name}` of the model is {values[0]}, and of the original `config.json` "
            f"{values[1]}"
        )
    config["architectures"] = written["architectures"]  # it may have had no head
    length = config.get("max_position_embeddings")
    if isinstance(length, int) and length < term.context:
        config["max_position_embeddings"] = term.context
    return config


def write_adapter(scheme: Scheme, tensors: Tensors, folder: Path) -> None:
    """Writes the adapters of a transformer as a folder that the library `peft` loads.

    Args:
        scheme: The scheme, with `adapt`.
        tensors: The parameters by their names, adapters included.
        folder: The folder, which is made if it does not exist.
    """
    term, adapter = scheme.model, scheme.train.adapt
    assert isinstance(term, Transformer) and adapter is not None
    term = replace(term, vocabulary=len(tensors["embed"]))
    write_config(term)  # refuses what `transformers` does not have
    theirs: Tensors = {}
    modules = set()
    for row in _list_rows(term):
        path = row.ours.removesuffix(".kernel")
        if f"{path}.{ADAPTER_KEY}.a" not in tensors or row.rows is None:
            continue
        a = tensors[f"{path}.{ADAPTER_KEY}.a"].reshape(row.rows, -1)
        b = tensors[f"{path}.{ADAPTER_KEY}.b"]
        # Stacked maps, such as q, k and v, have one A and a part of B each.
        parts = [b] if row.dim is None else list(np.moveaxis(b, row.dim, 0))
        for name, part in zip(row.theirs, parts, strict=True):
            module = name.removesuffix(".weight")
            modules.add(module.rpartition(".")[2])
            prefix = f"base_model.model.{module}"
            theirs[f"{prefix}.lora_A.weight"] = a.T
            theirs[f"{prefix}.lora_B.weight"] = part.reshape(len(b), -1).T
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": scheme.train.pretrained,
        "r": adapter.rank,
        "lora_alpha": adapter.alpha,
        "target_modules": sorted(modules),
        "fan_in_fan_out": term.positions == "learned",
        "inference_mode": True,
    }
    folder.mkdir(parents=True, exist_ok=True)
    write_tensors(folder / "adapter_model.safetensors", theirs, {"format": "pt"})
    text = json.dumps(config, indent=2) + "\n"
    (folder / "adapter_config.json").write_text(text)


def _list_rows(term: Transformer) -> Iterator[_Row]:
    assert term.vocabulary is not None
    vocab, width = term.vocabulary, term.width
    if term.positions == "learned":
        yield _Row("embed", ("transformer.wte.weight",), (vocab, width))
        yield _Row("places", ("transformer.wpe.weight",), (term.context, width))
        for index in range(term.layers):
            yield from _list_gpt2_block(
                term, f"blocks.{index}", f"transformer.h.{index}"
            )
        yield from _norm("norm", "transformer.ln_f", width, has_bias=True)
    else:
        yield _Row("embed", ("model.embed_tokens.weight",), (vocab, width))
        for index in range(term.layers):
            yield from _list_llama_block(
                term, f"blocks.{index}", f"model.layers.{index}"
            )
        yield from _norm("norm", "model.norm", width)
    if not term.tied:
        yield _Row(
            "head.kernel", ("lm_head.weight",), (width, vocab), width, None, True
        )


def _norm(ours: str, theirs: str, width: int, has_bias: bool = False) -> Iterator[_Row]:
    yield _Row(f"{ours}.scale", (f"{theirs}.weight",), (width,))
    if has_bias:
        yield _Row(f"{ours}.bias", (f"{theirs}.bias",), (width,))


def _list_llama_block(term: Transformer, ours: str, theirs: str) -> Iterator[_Row]:
    width, heads, kv_heads = term.width, term.heads, term.kv_heads or term.heads
    size, hidden = term.head_dim or width // heads, round(width * term.expansion)
    attention, mlp = f"{theirs}.self_attn", f"{theirs}.mlp"

    def linear(
        name: str,
        parts: str,
        rows: int,
        shape: tuple[int, ...],
        has_bias: bool,
        dim: int | None = None,
    ) -> Iterator[_Row]:
        """Yields a linear map and its bias; `shape` is that of the outputs."""
        inputs = (heads, size) if name == "attention.out" else (rows,)
        weights = tuple(f"{part}.weight" for part in parts.split())
        yield _Row(f"{ours}.{name}.kernel", weights, (*inputs, *shape), rows, dim, True)
        if has_bias:
            biases = tuple(f"{part}.bias" for part in parts.split())
            dim = None if dim is None else 0
            yield _Row(f"{ours}.{name}.bias", biases, shape, None, dim)

    q, k, v = (f"{attention}.{name}_proj" for name in "qkv")
    has_bias, has_all = term.bias != "none", term.bias == "all"
    if kv_heads == heads:
        shape = (heads, size)
        yield from linear("attention.qkv", f"{q} {k} {v}", width, shape, has_bias, 1)
    else:
        yield from linear("attention.q", q, width, (heads, size), has_bias)
        shape = (kv_heads, size)
        yield from linear("attention.kv", f"{k} {v}", width, shape, has_bias, 1)
    out = f"{attention}.o_proj"
    yield from linear("attention.out", out, heads * size, (width,), has_all)
    if term.qk_norm:
        yield from _norm(f"{ours}.attention.q_norm", f"{attention}.q_norm", size)
        yield from _norm(f"{ours}.attention.k_norm", f"{attention}.k_norm", size)
    yield from _norm(f"{ours}.attention_norm", f"{theirs}.input_layernorm", width)
    yield from _norm(f"{ours}.mlp_norm", f"{theirs}.post_attention_layernorm", width)
    up = f"{mlp}.gate_proj {mlp}.up_proj"
    yield from linear("mlp.up", up, width, (hidden,), has_all, 1)
    yield from linear("mlp.down", f"{mlp}.down_proj", hidden, (width,), has_all)


def _list_gpt2_block(term: Transformer, ours: str, theirs: str) -> Iterator[_Row]:
    width, heads, hidden = term.width, term.heads, round(term.width * term.expansion)
    size = width // heads
    maps = (
        ("attention.qkv", "attn.c_attn", (width,), (3, heads, size)),
        ("attention.out", "attn.c_proj", (heads, size), (width,)),
        ("mlp.up", "mlp.c_fc", (width,), (hidden,)),
        ("mlp.down", "mlp.c_proj", (hidden,), (width,)),
    )
    for name, part, inputs, outputs in maps:
        weight, bias = (f"{theirs}.{part}.{kind}" for kind in ("weight", "bias"))
        rows = math.prod(inputs)
        yield _Row(f"{ours}.{name}.kernel", (weight,), (*inputs, *outputs), rows)
        yield _Row(f"{ours}.{name}.bias", (bias,), outputs)
    yield from _norm(f"{ours}.attention_norm", f"{theirs}.ln_1", width, has_bias=True)
    yield from _norm(f"{ours}.mlp_norm", f"{theirs}.ln_2", width, has_bias=True)
