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

from diamond.dsl.vocabulary.arguments import fields_of
from diamond.dsl.vocabulary.models import LinearScaling, Llama3Scaling, Transformer

CONFIG = "config.json"
MAX_BYTES = 2**20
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
        >>> folder = Path(tempfile.mkdtemp())
        >>> config = build_config(Transformer(layers=2, vocabulary=256))
        >>> _ = (folder / "config.json").write_text(json.dumps(config))
        >>> read_transformer(folder, context=64).context
        64
    """
    return Transformer(**{**read_settings(Path(folder)), **settings})


def read_settings(folder: Path) -> dict[str, Any]:
    """Reads a directory's `config.json` as keyword arguments for `Transformer`.

    Raises:
        ValueError: Under the same conditions as `read_transformer`.
    """
    path = folder / CONFIG
    try:
        with path.open("rb") as file:
            # An oversized file is truncated, and then rejected as invalid JSON.
            config = json.loads(file.read(MAX_BYTES))
        if not isinstance(config, dict):
            raise ValueError("it is no JSON object")
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} is damaged: {error}") from error
    return parse_settings(config, str(path))


def parse_settings(config: Config, name: str = CONFIG) -> dict[str, Any]:
    """Converts a Hugging Face config to keyword arguments for `Transformer`.

    Args:
        config: The parsed contents of `config.json`.
        name: The file name to use in error messages.

    Raises:
        ValueError: If the config is incomplete, malformed or unsupported.

    Example:
        >>> config = build_config(Transformer(layers=2, vocabulary=256))
        >>> parse_settings(config)["layers"]
        2
    """
    arch = config.get("model_type")
    if not isinstance(arch, str) or arch not in FIXED_OPTIONS:
        raise ValueError(
            f"`model_type = {arch}` is not supported, only {', '.join(FIXED_OPTIONS)}"
        )
    for setting, values in FIXED_OPTIONS[arch].items():
        if config.get(setting, values[0]) not in values:
            raise ValueError(
                f"`{setting} = {config[setting]}` of {arch} is not supported, only "
                f"`{values[0]}`"
            )
    try:
        return _read_gpt2(config) if arch == "gpt2" else _read_llama(arch, config)
    except KeyError as error:
        raise ValueError(f"{name} has no {error}") from error
    except (TypeError, AttributeError, ArithmeticError) as error:
        raise ValueError(f"{name} has a setting of a wrong kind: {error}") from error


def _read_llama(arch: str, config: Config) -> dict[str, Any]:
    """Converts a Llama, Mistral or Qwen config. `arch` is its `model_type`."""
    width, heads = config["hidden_size"], config["num_attention_heads"]
    bias = "qkv" if arch == "qwen2" else "none"
    if arch == "llama":
        biases = {bool(config.get(name)) for name in ("attention_bias", "mlp_bias")}
        if len(biases) > 1:
            raise ValueError("`attention_bias` and `mlp_bias` of llama must be equal")
        bias = "all" if biases == {True} else "none"
    head_dim = config.get("head_dim", 128 if arch == "qwen3" else None)
    kv_heads = config.get("num_key_value_heads")
    # Newer versions of `transformers` merge both RoPE options into `rope_parameters`.
    rope = config.get("rope_parameters") or {
        "rope_theta": config.get("rope_theta", 1e4),
        **(config.get("rope_scaling") or {}),
    }
    return {
        "layers": config["num_hidden_layers"],
        "width": width,
        "heads": heads,
        # Sizes that equal `Transformer`'s derived defaults are normalized to None.
        "kv_heads": None if kv_heads == heads else kv_heads,
        "head_dim": None if head_dim is None or head_dim * heads == width else head_dim,
        "expansion": config["intermediate_size"] / width,
        "vocabulary": config["vocab_size"],
        "tied": config.get("tie_word_embeddings", False),
        "bias": bias,
        "qk_norm": arch == "qwen3",
        "norm_eps": config.get("rms_norm_eps", 1e-6),
        "window": config.get("sliding_window") if arch == "mistral" else None,
        "rope_theta": float(rope.get("rope_theta", 1e4)),
        "rope_scaling": _read_scaling(rope),
    }


def _read_scaling(rope: Config) -> LinearScaling | Llama3Scaling | None:
    """Converts RoPE parameters to a scaling method, or None for unscaled RoPE."""
    method = rope.get("rope_type", rope.get("type", "default"))
    if rope.get("partial_rotary_factor", 1.0) != 1.0:
        raise ValueError("`partial_rotary_factor` is not supported, only 1")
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
    raise ValueError(f"`rope_type = {method}` is not supported, only linear and llama3")


def _read_gpt2(config: Config) -> dict[str, Any]:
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
    config = _write_gpt2(model) if model.positions == "learned" else _write_llama(model)
    # Read the config back to detect settings that the architecture cannot express.
    settings = parse_settings(config)
    names = [
        field.name
        for field in fields_of(Transformer)
        if field.name not in TRAINING_SETTINGS
    ]
    for name, expected, actual in find_differences(
        model, Transformer(**settings), names
    ):
        raise ValueError(
            f"no architecture of transformers has `{name} = {expected}` with the other "
            f"settings: {config['model_type']} has {actual}"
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
    for name in names:
        values = _effective_value(first, name), _effective_value(second, name)
        if values[0] != values[1]:
            yield name, *values


def _effective_value(model: Transformer, name: str) -> Any:
    """Returns a setting's value, with unset and relative sizes made absolute."""
    return {
        "kv_heads": model.kv_heads or model.heads,
        "head_dim": model.head_dim or model.width // model.heads,
        "expansion": round(model.width * model.expansion),
    }.get(name, getattr(model, name))


def _write_llama(model: Transformer) -> dict[str, Any]:
    # Each variant adds one feature to Llama. Pick the first that the model needs.
    variants = {
        "Qwen3": model.qk_norm,
        "Qwen2": model.bias == "qkv",
        "Mistral": model.window,
    }
    name = next((name for name, is_needed in variants.items() if is_needed), "Llama")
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
    config = {
        "architectures": [f"{name}ForCausalLM"],
        "model_type": name.lower(),
        "vocab_size": model.vocabulary,
        "hidden_size": model.width,
        "intermediate_size": max(1, round(model.width * model.expansion)),
        "num_hidden_layers": model.layers,
        "num_attention_heads": model.heads,
        "num_key_value_heads": model.kv_heads or model.heads,
        "head_dim": model.head_dim or model.width // model.heads,
        "hidden_act": "silu",
        "max_position_embeddings": model.context,
        "rms_norm_eps": model.norm_eps,
        "tie_word_embeddings": model.tied,
        "rope_parameters": rope,
    }
    if name == "Llama":
        config |= dict.fromkeys(("attention_bias", "mlp_bias"), model.bias == "all")
    if name == "Mistral":
        config["sliding_window"] = model.window
    return config


def _write_gpt2(model: Transformer) -> dict[str, Any]:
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
