"""Converts between Diamond's `Transformer` settings and Hugging Face's `config.json`.

Reading is used to start from pretrained weights, and writing to export a run. The
supported architectures are Llama, Mistral, Mixtral, Qwen2, Qwen3, Qwen3 MoE and GPT-2.
Options that `Transformer` cannot reproduce are rejected rather than ignored, because
the weights would still load but compute a different function.
"""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from diamond.dsl.vocabulary.base.arguments import list_fields
from diamond.dsl.vocabulary.external_models.hugging_face_keys import (
    Config,
    parse_gpt2,
    parse_llama,
    unsupported_error,
)
from diamond.dsl.vocabulary.external_models.quantization import (
    find_format,
)
from diamond.dsl.vocabulary.models import LinearScaling, Llama3Scaling, Transformer
from diamond.dsl.vocabulary.queries.experts import normalizes_top_k

CONFIG = "config.json"
SINGLE_FILE, INDEX_FILE = "model.safetensors", "model.safetensors.index.json"
MAX_CONFIG_BYTES = 2**20
# Settings that belong to a training run, and need not survive an export.
TRAINING_SETTINGS = frozenset({"context", "dropout", "balance"})
# For each supported `model_type`, the allowed values of options that `Transformer`
# cannot vary. An absent option is assumed to have the first value.
FIXED_OPTIONS: dict[str, dict[str, tuple[Any, ...]]] = {
    "llama": {"hidden_act": ("silu", "swish")},
    "mistral": {"hidden_act": ("silu", "swish")},
    "qwen2": {"hidden_act": ("silu", "swish")},
    "qwen3": {"hidden_act": ("silu", "swish"), "attention_bias": (False,)},
    "mixtral": {"hidden_act": ("silu", "swish"), "router_jitter_noise": (0.0,)},
    "qwen3_moe": {
        "hidden_act": ("silu", "swish"),
        "attention_bias": (False,),
        "decoder_sparse_step": (1,),
        "mlp_only_layers": (None, []),
    },
    "gpt2": {
        "activation_function": ("gelu_new", "gelu_pytorch_tanh", "gelu_fast"),
        "scale_attn_weights": (True,),
        "scale_attn_by_inverse_layer_idx": (False,),
        "add_cross_attention": (False,),
    },
}
# Keys that change any architecture, or its files, with their harmless values.
COMMON_OPTIONS: dict[str, tuple[Any, ...]] = {
    "is_causal": (True,),
    "per_layer_config": (None, {}),
    "configuration_files": (None, []),
    "transformers_weights": (None, SINGLE_FILE),
}


def read_transformer(folder: str | Path, **settings: Any) -> Transformer:
    """Returns the model settings of a Hugging Face checkpoint, without its weights.

    Args:
        folder: A directory with a `config.json`, as written by `save_pretrained`.
        **settings: Overrides for `Transformer`, typically `context` and `dropout`.

    Raises:
        ValueError: If `config.json` is missing or malformed, or uses an unsupported
            architecture or option.

    Example:
        >>> import diamond
        >>> diamond.read_transformer("examples/planning", context=64).context
        64
    """
    stored = read_settings(Path(folder))
    if "context" in settings:
        stored = shorten_context(stored, settings["context"])
    return Transformer(**(stored | settings))


def shorten_context(settings: dict[str, Any], context: int) -> dict[str, Any]:
    """Adapts a config's settings to sequences that use only its first positions.

    Example:
        >>> shorten_context({"context": 1024}, 64)
        {'context': 64, 'max_positions': 1024}
    """
    # Only learned positions give a config a `context`.
    if "context" not in settings or context >= settings["context"]:
        return settings
    return settings | {"context": context, "max_positions": settings["context"]}


def read_settings(directory: Path) -> dict[str, Any]:
    """Reads a directory's `config.json` as keyword arguments for `Transformer`.

    Raises:
        ValueError: Under the same conditions as `read_transformer`.
    """
    return parse_settings(read_config(directory), str(directory / CONFIG))


def read_config(directory: Path) -> dict[str, Any]:
    """Returns the contents of a directory's `config.json`, or raises `ValueError`."""
    path = directory / CONFIG
    try:
        with path.open("rb") as file:
            # An oversized file is truncated, and then rejected as invalid JSON.
            config = json.loads(file.read(MAX_CONFIG_BYTES))
        if not isinstance(config, dict):
            raise ValueError("expected a JSON object")
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from error
    except RecursionError as error:
        raise ValueError(f"{path} is corrupt: it is nested too deeply") from error
    except ValueError as error:
        raise ValueError(f"{path} is corrupt: {error}") from error
    return config


def parse_settings(config: Config, file_name: str = CONFIG) -> dict[str, Any]:
    """Converts a Hugging Face config to keyword arguments for `Transformer`.

    Args:
        config: The parsed contents of `config.json`.
        file_name: The name to use in error messages.

    Raises:
        ValueError: If the config is incomplete, malformed or unsupported.

    Example:
        >>> config = build_config(Transformer(layers=2, vocabulary=256))
        >>> parse_settings(config)["layers"]
        2
    """
    find_format(config)  # It refuses the formats that not even an import reads.
    model_type = config.get("model_type")
    if not isinstance(model_type, str) or model_type not in FIXED_OPTIONS:
        raise unsupported_error(f"`model_type = {model_type}`", FIXED_OPTIONS)
    for option, allowed in FIXED_OPTIONS[model_type].items():
        if option in config and config[option] not in allowed:
            raise unsupported_error(
                f"`{option} = {config[option]}` of {model_type}", allowed
            )
    for option, allowed in COMMON_OPTIONS.items():
        if option in config and config[option] not in allowed:
            raise ValueError(
                f"`{option}` in {file_name} is not supported: use a model without it"
            )
    try:
        return parse_gpt2(config) if model_type == "gpt2" else parse_llama(config)
    except KeyError as error:
        raise ValueError(f"{file_name} is missing the key {error}") from error
    except (TypeError, AttributeError, ArithmeticError) as error:
        raise ValueError(
            f"{file_name} has a setting of the wrong type: {error}"
        ) from error


def build_config(model: Transformer) -> dict[str, Any]:
    """Returns the contents of a `config.json` that describes `model`.

    Args:
        model: The model settings. `vocabulary` must be set.

    Raises:
        ValueError: If no supported architecture has this combination of settings.

    Example:
        >>> build_config(Transformer(vocabulary=256, window=16))["architectures"]
        ['MistralForCausalLM']
    """
    is_gpt2 = model.positions == "learned"
    config = _build_gpt2_config(model) if is_gpt2 else _build_llama_config(model)
    # Read the config back to detect settings that the architecture cannot express.
    reloaded = Transformer(**parse_settings(config))
    names = [field.name for field in list_fields(Transformer)]
    for name, expected, actual in find_differences(model, reloaded, names):
        if name not in TRAINING_SETTINGS:
            raise ValueError(
                f"no Hugging Face architecture combines `{name} = {expected}` with the "
                f"model's other settings: {config['model_type']} uses {actual}"
            )
    return config


def find_differences(
    first: Transformer, second: Transformer, names: Iterable[str]
) -> Iterator[tuple[str, Any, Any]]:
    """Yields `(name, first_value, second_value)` for each listed setting that differs.

    Unset sizes are resolved first, and `expansion` is compared as a hidden width.

    Example:
        >>> first = Transformer(heads=4)
        >>> second = Transformer(heads=4, kv_heads=4, layers=2)
        >>> list(find_differences(first, second, ["kv_heads", "layers"]))
        [('layers', 4, 2)]
    """
    first_values, second_values = _resolve_sizes(first), _resolve_sizes(second)
    for name in names:
        if first_values[name] != second_values[name]:
            yield name, first_values[name], second_values[name]


def count_positions(model: Transformer) -> int | None:
    """Returns the number of learned positions, or None for a model without any."""
    is_learned = model.positions == "learned"
    return (model.max_positions or model.context) if is_learned else None


def _resolve_sizes(model: Transformer) -> dict[str, Any]:
    """Returns all settings by name, with unset and relative sizes made absolute."""
    return vars(model) | {
        "kv_heads": model.kv_heads or model.heads,
        "head_dim": model.head_dim or model.width // model.heads,
        "expansion": round(model.width * model.expansion),
        "max_positions": count_positions(model),
        "top_k_norm": normalizes_top_k(model, model.top_k),
    }


def _build_llama_config(model: Transformer) -> dict[str, Any]:
    """Builds the config of Llama, or of the variant with the feature `model` needs."""
    if model.experts is not None:
        variant = "qwen3_moe" if model.qk_norm else "mixtral"
    elif model.qk_norm:
        variant = "qwen3"
    elif model.bias == "qkv":
        variant = "qwen2"
    else:  # Llama's heads must divide its width, whatever `head_dim` is.
        is_uneven = model.width % model.heads and model.bias == "none"
        variant = "mistral" if model.window or is_uneven else "llama"
    rope: dict[str, Any] = {"rope_theta": model.rope_theta, "rope_type": "default"}
    match model.rope_scaling:
        case LinearScaling(factor=factor):
            rope |= {"rope_type": "linear", "factor": factor}
        case Llama3Scaling(factor=factor, low=low, high=high, context=context):
            rope |= {
                "rope_type": "llama3",
                "factor": factor,
                "low_freq_factor": low,
                "high_freq_factor": high,
                "original_max_position_embeddings": context,
            }
    sizes = _resolve_sizes(model)
    config = {
        "architectures": [name_architecture(variant)],
        "model_type": variant,
        "vocab_size": model.vocabulary,
        "hidden_size": model.width,
        "intermediate_size": max(1, round(model.width * model.expansion)),
        "num_hidden_layers": model.layers,
        "num_attention_heads": model.heads,
        "num_key_value_heads": sizes["kv_heads"],
        "head_dim": sizes["head_dim"],
        "hidden_act": "silu",
        "max_position_embeddings": model.context,
        "rms_norm_eps": model.norm_eps,
        "tie_word_embeddings": model.tied,
        "rope_parameters": rope,
        # `transformers` 4 and other readers know only these.
        "rope_theta": model.rope_theta,
        "rope_scaling": rope if model.rope_scaling else None,
    }
    if variant == "llama":
        has_bias = model.bias == "all"
        config |= {"attention_bias": has_bias, "mlp_bias": has_bias}
    if variant in ("mistral", "mixtral"):
        config["sliding_window"] = model.window
    elif model.window and variant != "llama":
        config["sliding_window"] = model.window
        config |= {"use_sliding_window": True, "max_window_layers": 0}
    if model.experts is not None:
        config["num_experts_per_tok"] = model.top_k
    if variant == "mixtral":
        config["num_local_experts"] = model.experts
    elif variant == "qwen3_moe":
        config["num_experts"] = model.experts
        config["moe_intermediate_size"] = config["intermediate_size"]
        config["norm_topk_prob"] = sizes["top_k_norm"]
    return config


def name_architecture(model_type: str) -> str:
    """Returns the name of the class of `transformers` that has a model and its head.

    Example:
        >>> name_architecture("qwen3_moe")
        'Qwen3MoeForCausalLM'
    """
    name = model_type.title().replace("_", "")
    return "GPT2LMHeadModel" if model_type == "gpt2" else f"{name}ForCausalLM"


def _build_gpt2_config(model: Transformer) -> dict[str, Any]:
    return {
        "architectures": [name_architecture("gpt2")],
        "model_type": "gpt2",
        "vocab_size": model.vocabulary,
        "n_embd": model.width,
        "n_inner": max(1, round(model.width * model.expansion)),
        "n_layer": model.layers,
        "n_head": model.heads,
        "n_positions": count_positions(model),
        "activation_function": "gelu_new",
        "layer_norm_epsilon": model.norm_eps,
        "tie_word_embeddings": model.tied,
        **dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), model.dropout),
    }
