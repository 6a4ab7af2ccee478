"""Converts between Hugging Face checkpoints and the built-in `transformer`.

One list of parameter mappings drives loading pretrained weights, exporting a model, and
exporting LoRA adapters. Besides the names, the layouts of linear layers differ:

* Llama, Mistral and Qwen store `[outputs, inputs]`, with separate q, k and v.
* GPT-2 stores `[inputs, outputs]`, with q, k and v concatenated.
* Diamond stores `[*inputs, *outputs]`, e.g. with a separate dim for the heads. It
  stacks q, k and v along an extra dim, and likewise the two SwiGLU projections.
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
    build_config,
    find_differences,
    parse_settings,
    read_settings,
)
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.models.adapters import ADAPTER_KEY
from diamond.runtime.untrusted_json import parse_json
from diamond.runtime.weights.lazy import LazyStack, LazyTensor
from diamond.runtime.weights.safetensors import SINGLE_FILE, Tensors, write_tensors

# Redundant tensors in some checkpoints: causal masks, rotary frequencies, a tied head.
IGNORED_TENSORS = re.compile(
    r".*(\.attn\.(masked_)?bias|rotary_emb\.inv_freq|lm_head\.weight)"
)


class _ParamMap(NamedTuple):
    """The mapping of one Diamond parameter to one or more Hugging Face tensors.

    Attributes:
        name: Dotted path of the Diamond parameter.
        hf_names: Names of the corresponding Hugging Face tensors.
        shape: Shape of each such tensor in Diamond's layout, before stacking.
        fan_in: Number of input features of a kernel. None for other parameters.
        dim: Dim along which the tensors are stacked. None for a single tensor.
        is_transposed: Whether Hugging Face stores `[outputs, inputs]`.
    """

    name: str
    hf_names: tuple[str, ...]
    shape: tuple[int, ...]
    fan_in: int | None = None
    dim: int | None = None
    is_transposed: bool = False

    def read(self, tensors: Mapping[str, NDArray[Any]]) -> LazyTensor:
        """Returns the Diamond parameter as a lazy view of the Hugging Face tensors."""
        parts = []
        for name in self.hf_names:
            array = tensors[name]
            if array.size != math.prod(self.shape):
                raise ValueError(f"`{name}` has shape {list(array.shape)}")
            # Transposing and splitting dims give views, so the file is not read yet.
            parts.append((array.T if self.is_transposed else array).reshape(self.shape))
        return parts[0] if self.dim is None else LazyStack(parts, self.dim)

    def write(self, array: NDArray[Any]) -> Tensors:
        """Converts the Diamond parameter to named Hugging Face tensors."""
        parts = [array] if self.dim is None else list(np.moveaxis(array, self.dim, 0))
        if self.fan_in is not None:
            parts = [part.reshape(self.fan_in, -1) for part in parts]
        elif self.name not in ("embed", "places"):  # embedding tables stay 2-D
            parts = [part.reshape(-1) for part in parts]
        parts = [part.T if self.is_transposed else part for part in parts]
        return dict(zip(self.hf_names, parts, strict=True))


def from_hugging_face(
    term: Transformer, directory: Path, tensors: Tensors
) -> dict[str, LazyTensor]:
    """Converts Hugging Face tensors to Diamond's names and layouts, without copying.

    Args:
        term: Architecture of the model to initialize.
        directory: Checkpoint directory, whose `config.json` must agree with `term`.
        tensors: Tensors of the checkpoint, by Hugging Face name.

    Raises:
        ValueError: If the architectures differ, or a tensor is missing, unexpected or
            of the wrong size.
    """
    hint = ": build the model with `diamond.read_transformer`"
    _check_settings(term, read_settings(directory), "the weights", hint)
    if "wte.weight" in tensors:  # a headless GPT-2 omits the prefix
        tensors = {f"transformer.{name}": array for name, array in tensors.items()}
    params = tuple(_map_params(term))
    expected = {name for param in params for name in param.hf_names}
    for name in sorted(expected):
        if name not in tensors:
            raise ValueError(f"the checkpoint has no tensor `{name}`")
    for name in sorted(tensors):
        if name not in expected and not IGNORED_TENSORS.fullmatch(name):
            raise ValueError(f"the checkpoint has an unknown tensor `{name}`")
    return {param.name: param.read(tensors) for param in params}


def _check_settings(
    term: Transformer, settings: dict[str, Any], source: str, hint: str = ""
) -> None:
    """Raises `ValueError` for the first setting on which `term` and `source` differ."""
    stored = replace(term, **settings)
    for name, actual, expected in find_differences(term, stored, settings):
        raise ValueError(
            f"`{name}` of the model is {actual}, but {expected} in {source}{hint}"
        )


def write_hugging_face(
    term: Transformer, tensors: Tensors, directory: Path, original: bytes | None = None
) -> None:
    """Writes `model.safetensors` and `config.json` for `transformers` to load.

    Args:
        term: Architecture of the model.
        tensors: Parameters by Diamond name.
        directory: Output directory, created if necessary.
        original: For a fine-tuned model, the base model's `config.json`, whose other
            settings are preserved.

    Raises:
        ValueError: If `transformers` has no matching architecture, or `original`
            describes a different model.
    """
    term = replace(term, vocabulary=len(tensors["embed"]))
    config = build_config(term)
    if original is not None:
        config = _restore_config(term, original, config)
    else:
        # Without explicit nulls, these would default to the IDs of Llama or GPT-2.
        config |= {"bos_token_id": None, "eos_token_id": None}
    hf_tensors: Tensors = {}
    for param in _map_params(term):
        hf_tensors |= param.write(tensors[param.name])
    # Older versions of `transformers` recognize only the key `torch_dtype`.
    name = "torch_dtype" if "torch_dtype" in config else "dtype"
    config[name] = str(tensors["embed"].dtype)
    directory.mkdir(parents=True, exist_ok=True)
    write_tensors(directory / SINGLE_FILE, hf_tensors, {"format": "pt"})
    (directory / CONFIG).write_text(json.dumps(config, indent=2) + "\n")


def parse_without_code(data: bytes) -> dict[str, Any]:
    """Parses a JSON config, dropping settings that could load remote code.

    Example:
        >>> parse_without_code(b'{"eos_token": "<eos>", "auto_map": {"x": "a/b--c.D"}}')
        {'eos_token': '<eos>'}
    """
    settings = parse_json(data)
    if not isinstance(settings, dict):
        raise ValueError("expected a JSON object")
    # Keys such as `attn_implementation` can name a remote repository of kernels.
    return {
        name: value
        for name, value in settings.items()
        if name != "auto_map" and "implementation" not in name
    }


def _restore_config(
    term: Transformer, original: bytes, generated: dict[str, Any]
) -> dict[str, Any]:
    """Returns the base model's config, updated for the fine-tuned model."""
    config = parse_without_code(original)
    source = "the original `config.json`"
    _check_settings(term, parse_settings(config, source), source)
    config["architectures"] = generated["architectures"]  # the original may lack a head
    length = config.get("max_position_embeddings")
    if isinstance(length, int) and length < term.context:
        config["max_position_embeddings"] = term.context
    return config


def write_adapter(scheme: Scheme, tensors: Tensors, directory: Path) -> None:
    """Writes a transformer's LoRA adapters in the format of the `peft` library.

    Args:
        scheme: Training configuration, with `train.adapt` set.
        tensors: All parameters by Diamond name, including the adapters.
        directory: Output directory, created if necessary.
    """
    term, adapter = scheme.model, scheme.train.adapt
    assert isinstance(term, Transformer) and adapter is not None
    term = replace(term, vocabulary=len(tensors["embed"]))
    build_config(term)  # raises if `transformers` has no such architecture
    hf_tensors: Tensors = {}
    modules = set()
    for param in _map_params(term):
        path = param.name.removesuffix(".kernel")
        if f"{path}.{ADAPTER_KEY}.a" not in tensors or param.fan_in is None:
            continue
        a = tensors[f"{path}.{ADAPTER_KEY}.a"].reshape(param.fan_in, -1)
        b = tensors[f"{path}.{ADAPTER_KEY}.b"]
        # Fused projections, such as q, k and v, share A and each take a slice of B.
        parts = [b] if param.dim is None else list(np.moveaxis(b, param.dim, 0))
        for name, part in zip(param.hf_names, parts, strict=True):
            module = name.removesuffix(".weight")
            modules.add(module.rpartition(".")[2])
            prefix = f"base_model.model.{module}"
            hf_tensors[f"{prefix}.lora_A.weight"] = a.T
            hf_tensors[f"{prefix}.lora_B.weight"] = part.reshape(len(b), -1).T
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
    directory.mkdir(parents=True, exist_ok=True)
    write_tensors(directory / "adapter_model.safetensors", hf_tensors, {"format": "pt"})
    text = json.dumps(config, indent=2) + "\n"
    (directory / "adapter_config.json").write_text(text)


def _map_params(term: Transformer) -> Iterator[_ParamMap]:
    """Yields the mapping of every parameter of the model."""
    assert term.vocabulary is not None
    vocab, width = term.vocabulary, term.width
    # GPT-2 is the only supported architecture with learned position embeddings.
    if term.positions == "learned":
        yield _ParamMap("embed", ("transformer.wte.weight",), (vocab, width))
        # `places` is the position embedding. Checkpoints fix that name.
        yield _ParamMap("places", ("transformer.wpe.weight",), (term.context, width))
        for i in range(term.layers):
            yield from _map_gpt2_block(term, f"blocks.{i}", f"transformer.h.{i}")
        yield from _map_norm("norm", "transformer.ln_f", width, has_bias=True)
    else:
        yield _ParamMap("embed", ("model.embed_tokens.weight",), (vocab, width))
        for i in range(term.layers):
            yield from _map_llama_block(term, f"blocks.{i}", f"model.layers.{i}")
        yield from _map_norm("norm", "model.norm", width)
    if not term.tied:
        yield from _map_linear("head", ["lm_head"], (width,), (vocab,), has_bias=False)


def _map_norm(
    name: str, hf: str, width: int, has_bias: bool = False
) -> Iterator[_ParamMap]:
    yield _ParamMap(f"{name}.scale", (f"{hf}.weight",), (width,))
    if has_bias:
        yield _ParamMap(f"{name}.bias", (f"{hf}.bias",), (width,))


def _map_linear(
    name: str,
    hf_layers: list[str],
    inputs: tuple[int, ...],
    outputs: tuple[int, ...],
    has_bias: bool = True,
    is_transposed: bool = True,
) -> Iterator[_ParamMap]:
    """Maps a linear layer to one Hugging Face layer, or to several that it fuses."""
    # Fused layers are stacked just before the output dims.
    kernel_dim, bias_dim = (len(inputs), 0) if len(hf_layers) > 1 else (None, None)
    weights = tuple(f"{layer}.weight" for layer in hf_layers)
    shape, fan_in = (*inputs, *outputs), math.prod(inputs)
    yield _ParamMap(f"{name}.kernel", weights, shape, fan_in, kernel_dim, is_transposed)
    if has_bias:
        biases = tuple(f"{layer}.bias" for layer in hf_layers)
        yield _ParamMap(f"{name}.bias", biases, outputs, dim=bias_dim)


def _map_llama_block(term: Transformer, block: str, hf: str) -> Iterator[_ParamMap]:
    head_dim = term.head_dim or term.width // term.heads
    embed, hidden = (term.width,), (round(term.width * term.expansion),)
    heads = (term.heads, head_dim)
    kv_heads = (term.kv_heads or term.heads, head_dim)
    has_qkv_bias = term.bias != "none"
    has_bias = term.bias == "all"
    attn = f"{block}.attention"
    q, k, v, out = (f"{hf}.self_attn.{name}_proj" for name in "qkvo")
    gate, up, down = (f"{hf}.mlp.{name}_proj" for name in ("gate", "up", "down"))
    if kv_heads == heads:
        yield from _map_linear(f"{attn}.qkv", [q, k, v], embed, heads, has_qkv_bias)
    else:  # in grouped-query attention, q has more heads and cannot be stacked
        yield from _map_linear(f"{attn}.q", [q], embed, heads, has_qkv_bias)
        yield from _map_linear(f"{attn}.kv", [k, v], embed, kv_heads, has_qkv_bias)
    yield from _map_linear(f"{attn}.out", [out], heads, embed, has_bias)
    if term.qk_norm:
        yield from _map_norm(f"{attn}.q_norm", f"{hf}.self_attn.q_norm", head_dim)
        yield from _map_norm(f"{attn}.k_norm", f"{hf}.self_attn.k_norm", head_dim)
    yield from _map_norm(f"{block}.attention_norm", f"{hf}.input_layernorm", *embed)
    yield from _map_norm(f"{block}.mlp_norm", f"{hf}.post_attention_layernorm", *embed)
    yield from _map_linear(f"{block}.mlp.up", [gate, up], embed, hidden, has_bias)
    yield from _map_linear(f"{block}.mlp.down", [down], hidden, embed, has_bias)


def _map_gpt2_block(term: Transformer, block: str, hf: str) -> Iterator[_ParamMap]:
    width, hidden = term.width, round(term.width * term.expansion)
    heads = (term.heads, width // term.heads)
    for name, hf_name, inputs, outputs in (
        (f"{block}.attention.qkv", f"{hf}.attn.c_attn", (width,), (3, *heads)),
        (f"{block}.attention.out", f"{hf}.attn.c_proj", heads, (width,)),
        (f"{block}.mlp.up", f"{hf}.mlp.c_fc", (width,), (hidden,)),
        (f"{block}.mlp.down", f"{hf}.mlp.c_proj", (hidden,), (width,)),
    ):
        yield from _map_linear(name, [hf_name], inputs, outputs, is_transposed=False)
    yield from _map_norm(f"{block}.attention_norm", f"{hf}.ln_1", width, has_bias=True)
    yield from _map_norm(f"{block}.mlp_norm", f"{hf}.ln_2", width, has_bias=True)
