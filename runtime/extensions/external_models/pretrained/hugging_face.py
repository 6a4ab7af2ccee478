"""Converts between Hugging Face checkpoints and the built-in `transformer`.

This module reads and writes the files: pretrained weights, an exported model, and LoRA
adapters. `hugging_face_params` says which tensors correspond to each parameter.
"""

import contextlib
import json
import re
import zlib
from collections.abc import Collection, Mapping
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    INDEX_FILE,
    SINGLE_FILE,
    build_config,
    find_differences,
    name_architecture,
    parse_settings,
    read_config,
    shorten_context,
)
from diamond.dsl.vocabulary.external_models.quantization import QUANTIZATION
from diamond.dsl.vocabulary.models import Lora, Transformer
from diamond.dsl.vocabulary.queries.base_model import find_hub_model
from diamond.dsl.vocabulary.queries.groups import ADAPTER_KEY
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.storage.files import open_atomic
from diamond.runtime.base.storage.untrusted_json import parse_json
from diamond.runtime.base.weights.lazy import AbsentTensor, LazyTensor
from diamond.runtime.base.weights.quantized import take_view
from diamond.runtime.base.weights.safetensors import Tensors, stream_tensors
from diamond.runtime.core.data.rules import CURRENT, Rules
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    ParamMapping,
    map_params,
    name_mixture,
)
from diamond.runtime.upgrade.configs import restate_config

# Some checkpoints have redundant tensors: causal masks and rotary frequencies.
IGNORED_TENSORS = re.compile(r".*(\.attn\.(masked_)?bias|rotary_emb\.inv_freq)")
PEFT_PREFIX = "base_model.model."
# Despite its name, such a tensor of `peft` has the rows themselves.
ROWS_SUFFIX = ".token_adapter.trainable_tokens_delta"
HEAD = "lm_head.weight"
# Matrices are compared this many rows at a time, which bounds the memory.
COMPARED_ROWS = 1024
ADAPTER_FILE, ADAPTER_CONFIG = "adapter_model.safetensors", "adapter_config.json"
# `transformers` requires the key `format`. The key `writer` distinguishes Diamond's own
# exports from other weights.
METADATA = {"format": "pt", "writer": "diamondc export"}
CODE_KEYS = ("auto_map", "custom_pipelines", "transformers_weights")
# Under this key, the metadata has the checksums of the export's other files.
FILES_KEY = "files"


def from_hugging_face(
    model: Transformer,
    directory: Path,
    tensors: Tensors,
    rules: Rules = CURRENT,
    absent: Collection[str] = (),
) -> dict[str, LazyTensor]:
    """Converts Hugging Face tensors to Diamond's names and layouts, without copying.

    Args:
        model: Architecture of the model to initialize.
        directory: Checkpoint directory, whose `config.json` must agree with `model`.
        tensors: Tensors of the checkpoint, by Hugging Face name.
        rules: Those of the run.
        absent: The parameters whose files are missing. Each becomes an `AbsentTensor`.

    Raises:
        ValueError: If the architectures differ, a tensor is missing, unexpected or of
            the wrong shape or type, or `transformers` would read another model.
    """
    config = read_config(directory)
    if rules.misreads_configs:
        config = restate_config(config)
    hint = ": build the model with `diamond.read_transformer`"
    _check_settings(model, config, str(directory / CONFIG), hint)
    model = replace(model, vocabulary=parse_settings(config)["vocabulary"])
    mappings = tuple(map_params(model))
    [embed] = mappings[0].hf_names
    head = tensors.get(HEAD) if model.tied else None
    tensors = _rename_tensors(model, mappings, tensors, absent)
    expected = {name for mapping in mappings for name in mapping.hf_names}
    for name in sorted(tensors):
        if name not in expected and not IGNORED_TENSORS.fullmatch(name):
            raise ValueError(f"the checkpoint has an unknown tensor `{name}`")
    # Such a run resumes from its own checkpoint, so these checks must not stop it.
    if not rules.misreads_configs:
        for mapping in mappings:
            _check_tensors(mapping, tensors)
        if head is not None and not _are_equal(head, tensors[embed]):
            raise ValueError(
                f"`{HEAD}` differs from `{embed}`, although `tie_word_embeddings` is "
                f"true: set it to false in `{CONFIG}`, as `transformers` then does"
            )
        if (directory / ADAPTER_CONFIG).exists():
            raise ValueError(
                f"`transformers` would add the adapter of `{ADAPTER_CONFIG}` to these "
                "weights: move it to a folder of its own, and name that as `start` of "
                "`lora`"
            )
    params = {mapping.name: mapping.from_hf(tensors) for mapping in mappings}
    return params | {name: AbsentTensor(name, params[name].shape) for name in absent}


def group_tensors(
    model: Transformer, tensors: Tensors, absent: Collection[str] = ()
) -> dict[str, list[NDArray[Any]]]:
    """Returns the tensors from which each parameter is loaded, without reading them.

    Raises:
        ValueError: If a tensor is missing, unless its parameter is known as `absent`.
    """
    # The size of the vocabulary may be unknown yet, and the names do not depend on it.
    mappings = tuple(map_params(replace(model, vocabulary=model.vocabulary or 2)))
    tensors = _rename_tensors(model, mappings, tensors, absent)
    return {x.name: [tensors[name] for name in x.hf_names] for x in mappings}


def _rename_tensors(
    model: Transformer,
    mappings: tuple[ParamMapping, ...],
    tensors: Tensors,
    absent: Collection[str],
) -> Tensors:
    """Returns the tensors under the names of `mappings`, or raises `ValueError`."""
    [embed] = mappings[0].hf_names
    tensors = _add_prefix(tensors, embed.partition(".")[0])
    if model.experts is not None:
        tensors = _split_experts(model, tensors)
    head = tensors.pop(HEAD, None) if model.tied else None
    if head is not None:  # A tied matrix may be stored under either name, or both.
        tensors.setdefault(embed, head)
    for mapping in (x for x in mappings if x.name in absent):
        # These zeros take no memory, and only supply the shape.
        zeros = np.broadcast_to(np.float32(0), mapping.hf_shape)
        for name in mapping.hf_names:
            tensors.setdefault(name, zeros)
    expected = {name for mapping in mappings for name in mapping.hf_names}
    if missing := expected.difference(tensors):
        raise ValueError(f"the checkpoint has no tensor `{min(missing)}`")
    return tensors


def _add_prefix(tensors: Tensors, prefix: str) -> Tensors:
    """Restores the prefix of tensor names, which a model saved without a head omits."""
    renamed: Tensors = {}
    for name, array in tensors.items():
        is_inner = re.match(r"(embed_tokens|layers|norm|wte|wpe|h|ln_f)\.", name)
        full_name = f"{prefix}.{name}" if is_inner else name
        if full_name in renamed:
            raise ValueError(f"the checkpoint has `{full_name}` under two names")
        renamed[full_name] = array
    return renamed


def _split_experts(model: Transformer, tensors: Tensors) -> Tensors:
    """Renames and splits a mixture that was saved as `transformers` 5 holds it.

    In memory, both families call the mixture `mlp`, and have all experts in two
    tensors. The results are views, so nothing is read.
    """
    mixture, gate, up, down = name_mixture(model)
    layers = {"gate_up_proj": (gate, up), "down_proj": (down,)}
    split: Tensors = {}
    for stored_name, array in tensors.items():
        name = stored_name.replace(".mlp.", f".{mixture}.")
        prefix, _, last = name.rpartition(".")
        if last not in layers or array.ndim != 3:
            split[name] = array
            continue
        height = -(-array.shape[1] // len(layers[last]))
        for index in range(len(array)):
            for place, layer in enumerate(layers[last]):
                part = itemgetter(np.s_[index, place * height : (place + 1) * height])
                split[f"{prefix}.{index}.{layer}.weight"] = take_view(array, part)
    return split


def _check_tensors(mapping: ParamMapping, tensors: Tensors) -> None:
    for name in mapping.hf_names:
        array = tensors[name]
        if array.shape != mapping.hf_shape:
            raise ValueError(
                f"`{name}` has shape {list(array.shape)}, but `{CONFIG}` gives it "
                f"{list(mapping.hf_shape)}"
            )
        if not jnp.issubdtype(array.dtype, np.floating):
            raise ValueError(
                f"`{name}` has type {array.dtype} and no scales: use weights in floats"
            )


def _are_equal(first: NDArray[Any], second: NDArray[Any]) -> bool:
    if first is second:
        return True
    rows = (slice(i, i + COMPARED_ROWS) for i in range(0, len(second), COMPARED_ROWS))
    return first.shape == second.shape and all(
        np.array_equal(first[part].astype(float), second[part].astype(float))
        for part in rows
    )


def _check_settings(
    model: Transformer, config: dict[str, Any], source: str, hint: str = ""
) -> None:
    """Raises `ValueError` if `model` and the config in `source` differ."""
    settings = shorten_context(parse_settings(config, source), model.context)
    settings["vocabulary"] = max(settings["vocabulary"], model.vocabulary or 0)
    settings.pop("balance", None)  # It is no part of the architecture.
    settings = {"max_positions": None, "experts": None} | settings
    stored, names = replace(model, **settings), list(settings)
    if differences := list(find_differences(model, stored, names)):
        name, actual, expected = differences[0]
        raise ValueError(
            f"`{name}` of the model is {actual}, but {expected} in {source}{hint}"
        )


def write_hugging_face(
    model: Transformer,
    tensors: Tensors,
    directory: Path,
    base_json: bytes | None = None,
    files: Mapping[str, bytes] | None = None,
    notes: Mapping[str, str] | None = None,
) -> None:
    """Writes `model.safetensors` and `config.json` for `transformers` to load.

    Args:
        model: Architecture of the model.
        tensors: Parameters by Diamond name.
        directory: Output directory, created if necessary.
        base_json: For a fine-tuned model, the base model's `config.json`, whose other
            settings are preserved.
        files: Further files to write, such as the tokenizer's, by name.
        notes: Further entries for the metadata of the weights.

    Raises:
        ValueError: If `transformers` has no matching architecture, or `base_json`
            describes a different model.
    """
    model = replace(model, vocabulary=tensors["embed"].shape[0])
    config = build_config(model)
    if base_json is None:
        # Without explicit nulls, these would default to the IDs of Llama or GPT-2.
        config |= {"bos_token_id": None, "eos_token_id": None}
    else:
        config = _update_config(model, parse_json_without_code(base_json))
    hf_tensors: Tensors = {}
    for mapping in map_params(model):
        hf_tensors |= mapping.to_hf(tensors[mapping.name])
    # Older versions of `transformers` recognize only the key `torch_dtype`.
    dtype_keys = config.keys() & {"dtype", "torch_dtype"}
    for key in dtype_keys or ["dtype"]:
        config[key] = str(tensors["embed"].dtype)
    files = {CONFIG: format_json(config), **(files or {})}
    write_files(directory, SINGLE_FILE, hf_tensors, files, notes)


def _update_config(model: Transformer, config: dict[str, Any]) -> dict[str, Any]:
    """Returns the base model's config, updated to describe the trained `model`."""
    source = "the original `config.json`"
    try:
        _check_settings(model, config, source)
    except ValueError:
        config = restate_config(config)
        _check_settings(model, config, source)
    # The base model may lack a head.
    name = name_architecture(config["model_type"])
    config = config | {"architectures": [name], "vocab_size": model.vocabulary}
    config.pop(QUANTIZATION, None)  # An export has floats.
    max_positions = config.get("max_position_embeddings")
    if isinstance(max_positions, int) and max_positions < model.context:
        config["max_position_embeddings"] = model.context
        # The rotary scaling `llama3` may have read its original context length from the
        # key that has just changed. If so, state the old value explicitly.
        if parse_settings(config).get("rope_scaling") != model.rope_scaling:
            key = "rope_scaling" if config.get("rope_scaling") else "rope_parameters"
            original = {"original_max_position_embeddings": max_positions}
            config[key] = config[key] | original
    return config


def write_files(
    directory: Path,
    weights: str | dict[str, str],
    tensors: Tensors,
    files: Mapping[str, bytes],
    notes: Mapping[str, str] | None = None,
) -> None:
    """Writes the weights and other files, replacing links instead of following them.

    `weights` names the one file of `tensors`, or else the file of each, for an index.
    """
    if isinstance(weights, str):
        weights = dict.fromkeys(tensors, weights)
    else:
        size = {"total_size": sum(x.nbytes for x in tensors.values())}
        index = {"metadata": size, "weight_map": dict(sorted(weights.items()))}
        files = {INDEX_FILE: format_json(index), **files}
    checksums = {name: zlib.crc32(contents) for name, contents in files.items()}
    directory.mkdir(parents=True, exist_ok=True)
    # The weights come first, because they mark the directory as an export.
    metadata = METADATA | {FILES_KEY: json.dumps(checksums), **(notes or {})}
    # No shard replaces an earlier one until all are written, since a mixture of two
    # exports would load without an error.
    with contextlib.ExitStack() as stack:
        for name in sorted({*weights.values()}):
            file = stack.enter_context(open_atomic(directory / name))
            shard = {k: x for k, x in tensors.items() if weights[k] == name}
            stream_tensors(file, shard, metadata)
    for name, contents in files.items():
        path = directory / name
        if path.parent != directory and path.parent.is_symlink():
            path.parent.unlink()
        path.parent.mkdir(exist_ok=True)
        with open_atomic(path) as file:
            file.write(contents)


def format_json(settings: Mapping[str, Any]) -> bytes:
    """Returns the contents of a JSON config file."""
    return (json.dumps(settings, indent=2) + "\n").encode()


def parse_json_without_code(data: bytes) -> dict[str, Any]:
    """Parses a JSON config, dropping settings that could load remote code.

    Example:
        >>> parse_json_without_code(
        ...     b'{"eos_token": "<eos>", "auto_map": {"x": "a/b--c.D"}}'
        ... )
        {'eos_token': '<eos>'}
    """
    settings = parse_json(data)
    if not isinstance(settings, dict):
        raise ValueError("expected a JSON object")
    # Keys such as `attn_implementation` can name a remote repository of kernels.
    return {
        name: parse_json_without_code(format_json(value))
        if name.endswith(("config", "coder")) and isinstance(value, dict)
        else value
        for name, value in settings.items()
        if name not in CODE_KEYS and "implementation" not in name
    }


def write_adapter(
    scheme: Scheme,
    tensors: Tensors,
    directory: Path,
    base: Any,
    notes: Mapping[str, str] | None = None,
    *,
    extras: Mapping[str, Any] = {},
    files: Mapping[str, bytes] = {},
) -> None:
    """Writes a transformer's LoRA adapters in the format of the `peft` library.

    Args:
        scheme: Training configuration, with `train.adapt` set.
        tensors: The adapters, and any other parameters, by Diamond name.
        directory: Output directory, created if necessary.
        base: The absolute path of the base model, if this machine has its weights.
        notes: Further entries for the metadata of the weights.
        extras: Whole layers and rows of tokens, by their names in `peft`.
        files: Further files to write, such as the tokenizer's, by name.
    """
    model, adapter = scheme.model, scheme.train.adapt
    assert isinstance(model, Transformer) and adapter is not None
    hf_tensors = convert_adapters(model, adapter, tensors)
    modules = set()
    for name in hf_tensors:
        module = name.removeprefix(PEFT_PREFIX).partition(".lora_")[0]
        # `transformers` 5 fuses the experts and may rename the mixture. `peft` follows
        # that only for last names, and would skip these layers under their paths. All
        # blocks have the same adapters, so a last name selects no layer too many.
        is_mixture = model.experts and f".{name_mixture(model)[0]}." in module
        keeps_path = adapter.targets and not is_mixture
        modules.add(module if keeps_path else module.split(".")[-1])
    config = {
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base,
        "target_modules": sorted(modules),
        "fan_in_fan_out": model.positions == "learned",
    }
    config |= name_hub_base(scheme)
    write_peft(directory, adapter, {**hf_tensors, **extras}, config, notes, files)


def convert_adapters(model: Transformer, adapter: Lora, tensors: Tensors) -> Tensors:
    """Returns the factors among `tensors` with the names and the layouts of `peft`."""
    # The embedding may be left out, and nothing that is written depends on its size.
    model = replace(model, vocabulary=model.vocabulary or 2)
    build_config(model)  # raises if `transformers` has no such architecture
    hf_tensors: Tensors = {}
    for mapping in map_params(model):
        path = mapping.name.removesuffix(".kernel")
        if f"{path}.{ADAPTER_KEY}.a" not in tensors or mapping.fan_in is None:
            continue
        a = tensors[f"{path}.{ADAPTER_KEY}.a"].reshape(-1, mapping.fan_in, adapter.rank)
        b_slices = mapping.unstack(tensors[f"{path}.{ADAPTER_KEY}.b"])
        # Fused projections, such as q, k and v, share A and each take a slice of B.
        # Each expert has an A of its own.
        a_copies = [each for each in a for _ in range(len(b_slices) // len(a))]
        for name, a_copy, b in zip(mapping.hf_names, a_copies, b_slices, strict=True):
            module = name.removesuffix(".weight")
            prefix = f"{PEFT_PREFIX}{module}"
            hf_tensors[f"{prefix}.lora_A.weight"] = a_copy.T
            hf_tensors[f"{prefix}.lora_B.weight"] = b.reshape(len(b), -1).T
    return hf_tensors


def name_hub_base(scheme: Scheme) -> dict[str, str]:
    """Returns the settings by which `peft` finds a base on the Hub, if it is there."""
    if model := find_hub_model(scheme):
        return {"base_model_name_or_path": model.repo, "revision": model.commit}
    return {}


def write_peft(
    to: Path,
    lora: Lora,
    tensors: Tensors,
    config: Any,
    notes: Any,
    files: Mapping[str, bytes],
) -> None:
    """Writes tensors that have `peft`'s names, and completes their `config`."""
    config = {"peft_type": "LORA", "r": lora.rank, "lora_alpha": lora.alpha} | config
    others = [x.removeprefix(PEFT_PREFIX) for x in tensors if ".lora_" not in x]
    if whole := {x.rpartition(".")[0] for x in others if not x.endswith(ROWS_SUFFIX)}:
        config["modules_to_save"] = sorted(whole)
    # `peft` refuses a path that the model lacks, and a last name suits any wrapper.
    if tables := [x.split(".")[-3] for x in others if x.endswith(ROWS_SUFFIX)]:
        config["trainable_token_indices"] = dict.fromkeys(tables, lora.tokens)
    if lora.dropout:
        config["lora_dropout"] = lora.dropout
    files = {ADAPTER_CONFIG: format_json(config | {"inference_mode": True}), **files}
    write_files(to, ADAPTER_FILE, tensors, files, notes)
