"""What the keys of each architecture's `config.json` mean to `transformers` 5.

That includes the value of an absent key, and which of two keys for one setting wins.
The results are keyword arguments for `Transformer`.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.vocabulary.models import LinearScaling, Llama3Scaling

Config = Mapping[str, Any]
# `transformers` lets these keys override GPT-2's own.
GPT2_ALIASES = {
    "hidden_size": "n_embd",
    "max_position_embeddings": "n_positions",
    "num_attention_heads": "n_head",
    "num_hidden_layers": "n_layer",
}
# What `transformers` assumes if the key is absent. A null means something else.
DEFAULT_KV_HEADS = {"mistral": 8, "qwen2": 32, "qwen3": 32}
DEFAULT_KV_HEADS |= {"mixtral": 8, "qwen3_moe": 4}
DEFAULT_WINDOW, DEFAULT_FULL_LAYERS = 4096, 28


class UnsupportedModelError(ValueError):
    """A config describes a model that the built-in transformer cannot be."""


def unsupported_error(subject: str, allowed: Iterable[object]) -> ValueError:
    """Returns the error for a setting that has none of the `allowed` values."""
    expected = join_words(str(choice) for choice in allowed)
    return UnsupportedModelError(f"{subject} is not supported: expected {expected}")


def parse_llama(config: Config) -> dict[str, Any]:
    """Converts the config of Llama, Mistral or Qwen, or of one of their mixtures."""
    model_type = config["model_type"]
    is_mixtral, is_qwen_moe = model_type == "mixtral", model_type == "qwen3_moe"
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
    default_kv_heads = DEFAULT_KV_HEADS.get(model_type, num_heads)
    if num_heads % default_kv_heads:  # No weights can have that shape.
        default_kv_heads = num_heads
    num_kv_heads = config.get("num_key_value_heads", default_kv_heads)
    # As in `transformers`, the older key replaces all of the newer, even its theta.
    rope = config.get("rope_scaling") or config.get("rope_parameters") or {}
    default_theta = 1e6 if is_mixtral else 1e4
    rope_theta: Any = rope.get("rope_theta", config.get("rope_theta", default_theta))
    hidden_size = config[
        "moe_intermediate_size" if is_qwen_moe else "intermediate_size"
    ]
    return {
        "layers": config["num_hidden_layers"],
        "width": width,
        "heads": num_heads,
        "kv_heads": None if num_kv_heads == num_heads else num_kv_heads,
        "head_dim": head_dim,
        "expansion": hidden_size / width,
        "vocabulary": config["vocab_size"],
        "tied": config.get("tie_word_embeddings", False),
        "bias": bias,
        "qk_norm": model_type == "qwen3" or is_qwen_moe,
        "norm_eps": config.get("rms_norm_eps", 1e-5 if is_mixtral else 1e-6),
        "window": _parse_window(config),
        "rope_theta": float(rope_theta),
        "rope_scaling": _parse_rope_scaling(rope, config),
        **(_parse_experts(config) if is_mixtral or is_qwen_moe else {}),
    }


def _parse_experts(config: Config) -> dict[str, Any]:
    """Converts the settings of the router of Mixtral or of Qwen3 MoE."""
    is_mixtral = config["model_type"] == "mixtral"
    # Both models take the number under either name.
    names = "num_local_experts", "num_experts"
    counts = {config[name] for name in names if name in config}
    if len(counts) > 1:
        raise ValueError("`num_experts` and `num_local_experts` must be equal")
    top_k = config.get("num_experts_per_tok", 2 if is_mixtral else 8)
    is_normalized = is_mixtral or bool(config.get("norm_topk_prob"))
    # Their balance loss is `top_k` for an even router, and ours is 1.
    balance = top_k * config.get("router_aux_loss_coef", 1e-3)
    return {
        "experts": int(counts.pop()) if counts else 8 if is_mixtral else 128,
        "top_k": top_k,
        "top_k_norm": None if is_normalized == (top_k > 1) else is_normalized,
        "balance": float(balance) if config.get("output_router_logits") else 0.0,
    }


def _parse_window(config: Config) -> int | None:
    """Returns the sliding window, which all layers must share."""
    model_type = config["model_type"]
    if model_type == "llama":
        return None
    default = None if model_type == "mixtral" else DEFAULT_WINDOW
    window: int | None = config.get("sliding_window", default)
    is_qwen = model_type.startswith("qwen")
    if is_qwen and not config.get("use_sliding_window"):
        window = None
    if model_type in ("mixtral", "qwen3_moe"):  # These treat all layers alike.
        return window
    if layer_types := config.get("layer_types"):
        kinds = set(layer_types)
        if kinds == {"full_attention"}:
            return None
        if kinds == {"sliding_attention"} and window is not None:
            return window
        raise ValueError(
            f"`layer_types` with {join_words(sorted(map(str, kinds)), 'and')} is not "
            "supported: all layers must have full attention, or all a sliding window"
        )
    # The first layers of a Qwen have full attention.
    num_full = config.get("max_window_layers", DEFAULT_FULL_LAYERS) if is_qwen else 0
    if window is None or num_full >= config["num_hidden_layers"]:
        return None
    if num_full > 0:
        raise ValueError(
            f"`use_sliding_window` with `max_window_layers = {num_full}` is not "
            "supported: all layers must have the window, or none"
        )
    return window


def _parse_rope_scaling(
    rope: Config, config: Config
) -> LinearScaling | Llama3Scaling | None:
    """Converts RoPE parameters to a scaling method, or None for unscaled RoPE."""
    if any(isinstance(value, dict) for value in rope.values()):
        raise ValueError("`rope_parameters` for each type of layer are not supported")
    method = rope.get("rope_type", rope.get("type", "default"))
    # Without scaling, `transformers` does not look at the config's own factor.
    outer_fraction = config.get("partial_rotary_factor") if method != "default" else 1
    rotary_fraction = rope.get("partial_rotary_factor", outer_fraction)
    if rotary_fraction not in (1, None):
        raise unsupported_error(f"`partial_rotary_factor = {rotary_fraction}`", [1])
    if method == "default":
        return None
    if method == "linear":
        return LinearScaling(factor=float(rope["factor"]))
    if method == "llama3":
        key = "original_max_position_embeddings"
        return Llama3Scaling(
            factor=float(rope["factor"]),
            low=float(rope["low_freq_factor"]),
            high=float(rope["high_freq_factor"]),
            context=config.get(key)
            or rope.get(key)
            or config["max_position_embeddings"],
        )
    raise unsupported_error(f"`rope_type = {method}`", ["linear", "llama3"])


def parse_gpt2(config: Config) -> dict[str, Any]:
    """Converts a GPT-2 config."""
    aliased = {
        key: config[name] for name, key in GPT2_ALIASES.items() if name in config
    }
    config = {**config, **aliased}
    width = config["n_embd"]
    return {
        "layers": config["n_layer"],
        "width": width,
        "heads": config["n_head"],
        # Unlike RoPE, a learned position embedding limits the context length.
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
