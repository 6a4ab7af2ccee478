"""Converts between Diamond's `Transformer` settings and Hugging Face's `config.json`.

Reading is used to start from pretrained weights, and writing to export a run. The
supported architectures are Llama, Mistral, Qwen2, Qwen3 and GPT-2. Options that
`Transformer` cannot reproduce are rejected rather than ignored, because the weights
would still load but compute a different function.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.arguments import list_fields
from diamond.dsl.vocabulary.models import LinearScaling, Llama3Scaling, Transformer

CONFIG = "config.json"
MAX_CONFIG_BYTES = 2**20
Config = Mapping[str, Any]
# Settings that belong to a training run, and need not survive an export.
TRAINING_SETTINGS = frozenset({"context", "dropout"})
# For each supported `model_type`, the allowed values of options that `Transformer`
# cannot vary. An absent option is assumed to have the first value.
FIXED_OPTIONS: dict[str, dict[str, tuple[Any, ...]]] = {
    "llama": {"hidden_act": ("silu",)},
    "mistral": {"hidden_act": ("silu",)},
    "qwen2": {"hidden_act": ("silu",), "use_sliding_window": (False,)},
    "qwen3": {
        "hidden_act": ("silu",),
        "use_sliding_window": (False,),
        "attention_bias": (False,),
    },
    "gpt2": {
        "activation_function": ("gelu_new", "gelu_pytorch_tanh"),
        "scale_attn_weights": (True,),
        "scale_attn_by_inverse_layer_idx": (False,),
        "add_cross_attention": (False,),
    },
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
        >>> import tempfile
        >>> directory = Path(tempfile.mkdtemp())
        >>> config = build_config(Transformer(layers=2, vocabulary=256))
        >>> _ = (directory / "config.json").write_text(json.dumps(config))
        >>> read_transformer(directory, context=64).context
        64
    """
    return Transformer(**(read_settings(Path(folder)) | settings))


def read_settings(directory: Path) -> dict[str, Any]:
    """Reads a directory's `config.json` as keyword arguments for `Transformer`.

    Raises:
        ValueError: Under the same conditions as `read_transformer`.
    """
    path = directory / CONFIG
    try:
        with path.open("rb") as file:
            # An oversized file is truncated, and then rejected as invalid JSON.
            config = json.loads(file.read(MAX_CONFIG_BYTES))
        if not isinstance(config, dict):
            raise ValueError("expected a JSON object")
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} is corrupt: {error}") from error
    return parse_settings(config, str(path))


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
    model_type = config.get("model_type")
    if not isinstance(model_type, str) or model_type not in FIXED_OPTIONS:
        raise _unsupported_error(f"`model_type = {model_type}`", FIXED_OPTIONS)
    for option, allowed in FIXED_OPTIONS[model_type].items():
        if option in config and config[option] not in allowed:
            raise _unsupported_error(
                f"`{option} = {config[option]}` of {model_type}", allowed
            )
    try:
        return _parse_gpt2(config) if model_type == "gpt2" else _parse_llama(config)
    except KeyError as error:
        raise ValueError(f"{file_name} is missing the key {error}") from error
    except (TypeError, AttributeError, ArithmeticError) as error:
        raise ValueError(
            f"{file_name} has a setting of the wrong type: {error}"
        ) from error


def _unsupported_error(subject: str, allowed: Iterable[object]) -> ValueError:
    expected = join_words(str(choice) for choice in allowed)
    return ValueError(f"{subject} is not supported: expected {expected}")


def _parse_llama(config: Config) -> dict[str, Any]:
    """Converts a Llama, Mistral or Qwen config."""
    model_type = config["model_type"]
    width = config["hidden_size"]
    num_heads = config["num_attention_heads"]
    bias = "qkv" if model_type == "qwen2" else "none"
    if model_type == "llama":
        has_bias = bool(config.get("attention_bias"))
        if has_bias != bool(config.get("mlp_bias")):
            raise ValueError("`attention_bias` and `mlp_bias` of llama must be equal")
        bias = "all" if has_bias else "none"
    # Qwen3 defaults to a fixed head size instead of `width / heads`.
    head_dim = config.get("head_dim", 128 if model_type == "qwen3" else None)
    # Sizes that equal `Transformer`'s derived defaults are normalized to None.
    if head_dim is not None and head_dim * num_heads == width:
        head_dim = None
    num_kv_heads = config.get("num_key_value_heads")
    # Newer versions of `transformers` merge both RoPE options into `rope_parameters`.
    rope = config.get("rope_parameters") or {
        "rope_theta": config.get("rope_theta", 1e4),
        **(config.get("rope_scaling") or {}),
    }
    return {
        "layers": config["num_hidden_layers"],
        "width": width,
        "heads": num_heads,
        "kv_heads": None if num_kv_heads == num_heads else num_kv_heads,
        "head_dim": head_dim,
        "expansion": config["intermediate_size"] / width,
        "vocabulary": config["vocab_size"],
        "tied": config.get("tie_word_embeddings", False),
        "bias": bias,
        "qk_norm": model_type == "qwen3",
        "norm_eps": config.get("rms_norm_eps", 1e-6),
        "window": config.get("sliding_window") if model_type == "mistral" else None,
        "rope_theta": float(rope.get("rope_theta", 1e4)),
        "rope_scaling": _parse_rope_scaling(rope),
    }


def _parse_rope_scaling(rope: Config) -> LinearScaling | Llama3Scaling | None:
    """Converts RoPE parameters to a scaling method, or None for unscaled RoPE."""
    method = rope.get("rope_type", rope.get("type", "default"))
    rotary_fraction = rope.get("partial_rotary_factor", 1.0)
    if rotary_fraction != 1.0:
        raise _unsupported_error(f"`partial_rotary_factor = {rotary_fraction}`", [1])
    if method == "default":
        return None
    if method == "linear":
        return LinearScaling(factor=float(rope["factor"]))
    if method == "llama3":
        return Llama3Scaling(
            factor=float(rope["factor"]),
            low=float(rope["low_freq_factor"]),
            high=float(rope["high_freq_factor"]),
            context=rope["original_max_position_embeddings"],
        )
    raise _unsupported_error(f"`rope_type = {method}`", ["linear", "llama3"])


def _parse_gpt2(config: Config) -> dict[str, Any]:
    width = config["n_embd"]
    return {
        "layers": config["n_layer"],
        "width": width,
        "heads": config["n_head"],
        # Unlike RoPE, a learned position embedding fixes the context length.
        "context": config["n_positions"],
        "expansion": (config.get("n_inner") or 4 * width) / width,
        "vocabulary": config["vocab_size"],
        "positions": "learned",
        "norm": "layernorm",
        "mlp": "gelu",
        "tied": config.get("tie_word_embeddings", True),
        "bias": "all",
        "norm_eps": config.get("layer_norm_epsilon", 1e-5),
    }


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


def _resolve_sizes(model: Transformer) -> dict[str, Any]:
    """Returns all settings by name, with unset and relative sizes made absolute."""
    return vars(model) | {
        "kv_heads": model.kv_heads or model.heads,
        "head_dim": model.head_dim or model.width // model.heads,
        "expansion": round(model.width * model.expansion),
    }


def _build_llama_config(model: Transformer) -> dict[str, Any]:
    """Builds the config of Llama, or of the variant with the feature `model` needs."""
    if model.qk_norm:
        variant = "Qwen3"
    elif model.bias == "qkv":
        variant = "Qwen2"
    else:
        variant = "Mistral" if model.window else "Llama"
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
        "architectures": [f"{variant}ForCausalLM"],
        "model_type": variant.lower(),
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
    }
    if variant == "Llama":
        has_bias = model.bias == "all"
        config |= {"attention_bias": has_bias, "mlp_bias": has_bias}
    if variant == "Mistral":
        config["sliding_window"] = model.window
    return config


def _build_gpt2_config(model: Transformer) -> dict[str, Any]:
    return {
        "architectures": ["GPT2LMHeadModel"],
        "model_type": "gpt2",
        "vocab_size": model.vocabulary,
        "n_embd": model.width,
        "n_inner": max(1, round(model.width * model.expansion)),
        "n_layer": model.layers,
        "n_head": model.heads,
        "n_positions": model.context,
        "activation_function": "gelu_new",
        "layer_norm_epsilon": model.norm_eps,
        "tie_word_embeddings": model.tied,
        **dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), model.dropout),
    }
