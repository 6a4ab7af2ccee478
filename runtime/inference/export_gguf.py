"""Writes the adapters of the built-in transformer as a GGUF file, for llama.cpp.

llama.cpp adds such a file to any GGUF of the pretrained model, however that is
quantized. So the export needs no PyTorch, and the base's weights only for trained rows
of tokens. The file has no place for a chat template or an end token, which the printed
command therefore supplies. `export_ollama.py` does the same for Ollama.

A layer's factors are `a`, of shape `[rank, inputs]`, and `b`, of `[outputs, rank]`.
"""

import json
import re
import shlex
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from numpy.typing import NDArray

from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary.data import Chats, get_variables
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, build_config
from diamond.dsl.vocabulary.models import Lora, Transformer
from diamond.dsl.vocabulary.queries.base_model import name_base
from diamond.dsl.vocabulary.queries.groups import TOKEN_ROWS
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.base.storage.files import open_atomic
from diamond.runtime.base.storage.outputs import check_replaceable
from diamond.runtime.base.weights.safetensors import Tensors
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.models.adapters import is_adapter_param
from diamond.runtime.extensions.external_models.chats.template import read_settings
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    PEFT_PREFIX,
    convert_adapters,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    name_mixture,
)
from diamond.runtime.inference import export_files, export_ollama, export_target
from diamond.runtime.inference.original_base import open_originals
from diamond.runtime.inference.trained_run import TrainedRun

# These are llama.cpp's names for the families of `transformers`.
ARCHITECTURES = {
    "llama": gguf.MODEL_ARCH.LLAMA,
    "mistral": gguf.MODEL_ARCH.LLAMA,
    "mixtral": gguf.MODEL_ARCH.LLAMA,
    "qwen2": gguf.MODEL_ARCH.QWEN2,
    "qwen3": gguf.MODEL_ARCH.QWEN3,
    "qwen3_moe": gguf.MODEL_ARCH.QWEN3MOE,
    "gpt2": gguf.MODEL_ARCH.GPT2,
}
# Diamond's own metadata has this prefix, by which an earlier export is recognized too.
KEY_PREFIX = "diamond."
_WAY_OUT = (
    "export the merged model to a directory, and convert that with llama.cpp's "
    "`convert_hf_to_gguf.py`"
)


def write_gguf_adapter(
    run: TrainedRun,
    tensors: Tensors,
    to: Path,
    *,
    metadata: Mapping[str, str],
    note: LogFn,
    warn: LogFn = warn_user,
) -> None:
    """Writes the adapters, any chat template and a Modelfile, and says how to use them.

    Args:
        run: A run of the built-in transformer, with adapters.
        tensors: What it has trained, by dotted path.
        to: The file. The others add `.jinja` and `.Modelfile` to its name.
        metadata: Further entries for the file.
        note: Receives the commands for llama.cpp and for Ollama.
        warn: Is told what Ollama cannot do as the run did.

    Raises:
        ValueError: If llama.cpp's adapters cannot express what was trained.
        SetupError: If a file of one of these names is not from an export.
    """
    model = run.scheme.model
    lora = run.scheme.train.adapt
    assert isinstance(model, Transformer) and lora is not None
    if whole := sorted(name for name in tensors if not is_adapter_param(name)):
        raise ValueError(
            f"an adapter for llama.cpp has no place for {format_names(whole, 3)}, "
            f"which the run has trained whole: {_WAY_OUT}"
        )
    factors = _rename_factors(model, convert_adapters(model, lora, tensors))
    if lora.tokens:
        _check_token_rows(run, model, lora)
        factors |= _factor_token_rows(run, lora, note)
    files = export_files.collect_chat_files(run)
    template = _choose_template(run, files)
    template_path = to.with_name(f"{to.name}.jinja")
    check_replaceable(to, "export", _is_export)
    if template:
        check_replaceable(
            template_path,
            "export",
            lambda path: path.read_bytes() == template or _is_export(to),
        )
    end_token = export_files.find_end_token(run, files)
    modelfile = export_ollama.format_modelfile(
        run,
        files,
        to,
        end_token=end_token,
        architecture=gguf.MODEL_ARCH_NAMES[_find_architecture(model)],
        warn=warn,
    )
    modelfile_path = export_ollama.name_modelfile(to)
    check_replaceable(
        modelfile_path,
        "export",
        lambda path: path.read_bytes().startswith(export_ollama.HEADER),
    )
    export_target.check_space(to, factors)
    _write_file(to, model, factors, alpha=lora.alpha, metadata=metadata)
    lora_option = _quote_entry(str(to))
    command = ["llama-server", "-m", "BASE.gguf", "--lora", lora_option]
    if template:
        with open_atomic(template_path) as file:
            file.write(template)
        command += ["--jinja", "--chat-template-file", str(template_path)]
    command += _list_options(run, end_token)
    base = name_base(run.scheme) or "the frozen weights"
    note(
        f"to use the adapters, with any GGUF of {base} as BASE.gguf:\n"
        f"  {shlex.join(command)}"
    )
    if modelfile is None:
        modelfile_path.unlink(missing_ok=True)  # It would have another run's template.
        return
    with open_atomic(modelfile_path) as file:
        file.write(modelfile)
    commands = export_ollama.format_commands(
        run, to, lora_option=lora_option, end_token=end_token
    )
    note(
        "or merge them for Ollama, with F16 in place of Q8_0 if BASE.gguf is in Q8_0, "
        f"since rounding to its own type can erase the tuning:\n{commands}"
    )


def _rename_factors(model: Transformer, factors: Tensors) -> Tensors:
    """Turns tensors with the names and the layouts of `peft` into llama.cpp's."""
    architecture = _find_architecture(model)
    names = gguf.get_tensor_name_map(architecture, model.layers)
    _, gate, up, down = name_mixture(model)
    roles = {gate: "gate", up: "up", down: "down"}
    num_heads = {"q_proj": model.heads, "k_proj": model.kv_heads or model.heads}
    renamed = {}
    experts: dict[str, dict[int, NDArray[Any]]] = defaultdict(dict)
    for key, factor in factors.items():
        layer, side, _ = key.removeprefix(PEFT_PREFIX).rsplit(".", 2)
        suffix = f"weight.{side.lower()}"
        if match := re.search(r"(\d+)\.\w+\.experts\.(\d+)\.(\w+)$", layer):
            block, expert, role = match.groups()
            name = f"blk.{block}.ffn_{roles[role]}_exps.{suffix}"
            experts[name][int(expert)] = factor
            continue
        count = num_heads.get(layer.rpartition(".")[2])
        if count and side == "lora_B" and architecture == gguf.MODEL_ARCH.LLAMA:
            factor = _interleave_halves(factor, count)
        renamed[f"{names[layer]}.{suffix}"] = factor
    for name, by_index in experts.items():
        renamed[name] = np.stack([by_index[index] for index in sorted(by_index)])
    return renamed


def _find_architecture(model: Transformer) -> gguf.MODEL_ARCH:
    # The embedding is not exported, and the family does not depend on its size.
    config = build_config(replace(model, vocabulary=model.vocabulary or 2))
    return ARCHITECTURES[config["model_type"]]


def _interleave_halves(rows: NDArray[Any], num_heads: int) -> NDArray[Any]:
    """Orders the outputs of queries or keys for the rotary embedding of a Llama.

    llama.cpp rotates neighboring values of a head together, whereas `transformers`
    pairs its two halves. A file in the wrong order loads too, but is another model.
    """
    halves = rows.reshape(num_heads, 2, -1, rows.shape[-1])
    return halves.swapaxes(1, 2).reshape(rows.shape)


def _check_token_rows(run: TrainedRun, model: Transformer, lora: Lora) -> None:
    """Raises `ValueError` unless factors can change the rows that a run has trained."""
    # llama.cpp would use the embedding's factors for the head too, in a wrong layout.
    if model.tied:
        raise ValueError(
            "an adapter for llama.cpp cannot change the `tokens` of a model whose head "
            f"is tied to its embedding: {_WAY_OUT}"
        )
    config = export_files.collect_config_files(run).get(CONFIG, b"{}")
    if max(lora.tokens) >= json.loads(config).get("vocab_size", 0):
        raise ValueError(f"an adapter for llama.cpp cannot add `tokens`: {_WAY_OUT}")


def _factor_token_rows(run: TrainedRun, lora: Lora, note: LogFn) -> Tensors:
    """Returns the change of some tokens' rows as factors, with a rank for each token.

    One factor selects the tokens, and the other has the difference of their rows.
    """
    tables = open_originals(run, ["embed", "head.kernel"], note)
    rank = len(lora.tokens)
    selection = np.zeros((tables["embed"].shape[0], rank), np.float32)
    # This undoes llama.cpp's scale, which is `alpha` over each pair's own rank.
    selection[lora.tokens, range(rank)] = rank / lora.alpha
    embed = np.concatenate([tables["embed"][x : x + 1, :] for x in lora.tokens])
    head = np.concatenate([tables["head.kernel"][:, x : x + 1].T for x in lora.tokens])
    return {
        # The embedding's first factor is looked up, and so has a row for each token.
        "token_embd.weight.lora_a": selection,
        "token_embd.weight.lora_b": (run.tensors[TOKEN_ROWS] - embed).T,
        "output.weight.lora_a": run.tensors[f"head.{TOKEN_ROWS}"] - head,
        "output.weight.lora_b": selection,
    }


def _write_file(
    to: Path,
    model: Transformer,
    factors: Tensors,
    *,
    alpha: float,
    metadata: Mapping[str, str],
) -> None:
    writer = gguf.GGUFWriter(None, gguf.MODEL_ARCH_NAMES[_find_architecture(model)])
    writer.add_type(gguf.GGUFType.ADAPTER)
    writer.add_string(gguf.Keys.Adapter.TYPE, "lora")
    writer.add_float32(gguf.Keys.Adapter.LORA_ALPHA, alpha)
    for key, text in metadata.items():
        writer.add_string(KEY_PREFIX + key, text)
    for name, factor in factors.items():
        # llama.cpp has no products in fp64, and `gguf` knows bf16 only by its own name.
        dtype = np.float32 if factor.dtype == np.float64 else None
        is_bf16 = factor.dtype.name == "bfloat16"
        writer.add_tensor(
            name,
            np.ascontiguousarray(factor, dtype),
            raw_dtype=gguf.GGMLQuantizationType.BF16 if is_bf16 else None,
        )
    with open_atomic(to) as file:
        try:
            writer.write_header_to_file(Path(file.name))
            writer.write_kv_data_to_file()
            writer.write_tensors_to_file()
        finally:
            writer.close()


def _is_export(path: Path) -> bool:
    return f"{KEY_PREFIX}step" in gguf.GGUFReader(path).fields


def _choose_template(run: TrainedRun, files: Mapping[str, bytes]) -> bytes | None:
    """Returns the run's chat template, since a published GGUF often has another."""
    if not isinstance(run.scheme.data, Chats):
        return None
    (default, for_tools), _ = read_settings(files)
    # Only a base can have a second one for tools, which a file would displace.
    return str(default).encode() if default == for_tools else None


def _list_options(run: TrainedRun, end_token: int | None) -> list[str]:
    """Returns the options with which llama.cpp prompts and stops as in training."""
    data = run.scheme.data
    options = []
    overrides = []
    if end_token is not None:
        # The base's own end token stays, since the template may refer to it.
        overrides.append(f"tokenizer.ggml.eot_token_id=int:{end_token}")
    if isinstance(data, Chats):
        if data.template:
            # Training has put no token before the template's text.
            overrides.append("tokenizer.ggml.add_bos_token=bool:false")
        if variables := get_variables(data):
            options += ["--chat-template-kwargs", json.dumps(variables)]
    if overrides:
        options += ["--override-kv", ",".join(overrides)]
    return options


def _quote_entry(path: str) -> str:
    """Protects a path from llama.cpp, which reads `--lora` as a row of CSV."""
    if "," not in path and '"' not in path:
        return path
    return '"' + path.replace('"', '""') + '"'
