"""A `transformer` as the `config.json` of Hugging Face's transformers, and back.

Each setting of an architecture that `transformer` does not have is refused by its name:
a model that computes something else would start from weights that mean nothing to it.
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
# Settings of a training, which a model keeps whatever they are.
FREE = frozenset({"context", "dropout"})
# Architecture -> the values that its settings must have, where they have one.
REQUIRED: dict[str, dict[str, tuple[Any, ...]]] = {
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
    """Returns the model of a folder that `transformers` has written.

    Args:
        folder: The folder, with `config.json`.
        settings: `context` and `dropout`, which are those of the training.

    Raises:
        ValueError: If the folder has no `config.json`, or its architecture or a setting
            of it is not supported.

    Example:
        >>> import tempfile
        >>> folder = Path(tempfile.mkdtemp())
        >>> config = write_config(Transformer(layers=2, vocabulary=256))
        >>> _ = (folder / "config.json").write_text(json.dumps(config))
        >>> read_transformer(folder, context=64).context
        64
    """
    return Transformer(**{**read_settings(Path(folder)), **settings})


def read_settings(folder: Path) -> dict[str, Any]:
    """Returns the settings of `transformer` that a folder's `config.json` gives.

    Raises:
        ValueError: As `read_transformer`.
    """
    try:
        with (folder / CONFIG).open("rb") as file:
            config = json.loads(file.read(MAX_BYTES))
        if not isinstance(config, dict):
            raise ValueError("it is no JSON object")
    except OSError as error:
        raise ValueError(
            f"{folder / CONFIG} cannot be read: {error.strerror}"
        ) from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{folder / CONFIG} is damaged: {error}") from error
    return parse_settings(config, str(folder / CONFIG))


def parse_settings(config: Config, name: str = CONFIG) -> dict[str, Any]:
    """Returns the settings of `transformer` that a `config.json` gives.

    Args:
        config: Its content.
        name: What messages call it.

    Raises:
        ValueError: If its architecture or a setting of it is not supported.

    Example:
        >>> parse_settings(write_config(Transformer(layers=2, vocabulary=256)))[
        ...     "layers"
        ... ]
        2
    """
    kind = config.get("model_type")
    if not isinstance(kind, str) or kind not in REQUIRED:
        raise ValueError(
            f"`model_type = {kind}` is not supported, only {', '.join(REQUIRED)}"
        )
    for setting, values in REQUIRED[kind].items():
        if config.get(setting, values[0]) not in values:
            raise ValueError(
                f"`{setting} = {config[setting]}` of {kind} is not supported, only "
                f"`{values[0]}`"
            )
    try:
        return _read_gpt2(config) if kind == "gpt2" else _read_llama(kind, config)
    except KeyError as error:
        raise ValueError(f"{name} has no {error}") from error
    except (TypeError, AttributeError, ArithmeticError) as error:
        raise ValueError(f"{name} has a setting of a wrong kind: {error}") from error


def _read_llama(kind: str, config: Config) -> dict[str, Any]:
    """Reads Llama, and what is made like it."""
    width, heads = config["hidden_size"], config["num_attention_heads"]
    bias = "qkv" if kind == "qwen2" else "none"
    if kind == "llama":
        biases = {bool(config.get(name)) for name in ("attention_bias", "mlp_bias")}
        if len(biases) > 1:
            raise ValueError("`attention_bias` and `mlp_bias` of llama must be equal")
        bias = "all" if biases == {True} else "none"
    head_dim = config.get("head_dim", 128 if kind == "qwen3" else None)
    kv_heads = config.get("num_key_value_heads")
    # Newer versions write one dict, older ones a number and a dict.
    rope = config.get("rope_parameters") or {
        "rope_theta": config.get("rope_theta", 1e4),
        **(config.get("rope_scaling") or {}),
    }
    return {
        "layers": config["num_hidden_layers"],
        "width": width,
        "heads": heads,
        "kv_heads": None if kv_heads == heads else kv_heads,
        "head_dim": None if head_dim is None or head_dim * heads == width else head_dim,
        "expansion": config["intermediate_size"] / width,
        "vocabulary": config["vocab_size"],
        "tied": config.get("tie_word_embeddings", False),
        "bias": bias,
        "qk_norm": kind == "qwen3",
        "norm_eps": config.get("rms_norm_eps", 1e-6),
        "window": config.get("sliding_window") if kind == "mistral" else None,
        "rope_theta": float(rope.get("rope_theta", 1e4)),
        "rope_scaling": _read_scaling(rope),
    }


def _read_scaling(rope: Config) -> LinearScaling | Llama3Scaling | None:
    kind = rope.get("rope_type", rope.get("type", "default"))
    if rope.get("partial_rotary_factor", 1.0) != 1.0:
        raise ValueError("`partial_rotary_factor` is not supported, only 1")
    if kind == "default":
        return None
    if kind == "linear":
        return LinearScaling(factor=float(rope["factor"]))
    if kind == "llama3":
        return Llama3Scaling(
            factor=float(rope["factor"]),
            low=float(rope["low_freq_factor"]),
            high=float(rope["high_freq_factor"]),
            context=rope["original_max_position_embeddings"],
        )
    raise ValueError(f"`rope_type = {kind}` is not supported, only linear and llama3")


def _read_gpt2(config: Config) -> dict[str, Any]:
    width = config["n_embd"]
    return {
        "layers": config["n_layer"],
        "width": width,
        "heads": config["n_head"],
        # The table of positions has as many rows, so this is no free choice here.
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


def write_config(term: Transformer) -> dict[str, Any]:
    """Returns the `config.json` of a transformer.

    Args:
        term: The model, with its `vocabulary`.

    Raises:
        ValueError: If no architecture of `transformers` has all of its settings.

    Example:
        >>> write_config(Transformer(vocabulary=256, window=16))["architectures"]
        ['MistralForCausalLM']
    """
    if term.positions == "learned":
        kind, config = "gpt2", _write_gpt2(term)
    else:
        kind, config = _write_llama(term)
    # What is read back must be the same model, or a setting was lost on the way.
    settings = _read_gpt2(config) if kind == "gpt2" else _read_llama(kind, config)
    names = [field.name for field in fields_of(Transformer) if field.name not in FREE]
    for name, wanted, written in find_differences(term, Transformer(**settings), names):
        raise ValueError(
            f"no architecture of transformers has `{name} = {wanted}` with the other "
            f"settings: {kind} has {written}"
        )
    return config


def find_differences(
    one: Transformer, other: Transformer, names: Iterable[str]
) -> Iterator[tuple[str, Any, Any]]:
    """Yields the settings in which two models differ, with both values.

    Sizes that are left out are those that they stand for.

    Example:
        >>> one, other = (
        ...     Transformer(heads=4),
        ...     Transformer(heads=4, kv_heads=4, layers=2),
        ... )
        >>> list(find_differences(one, other, ["kv_heads", "layers"]))
        [('layers', 4, 2)]
    """
    for name in names:
        values = _describe(one, name), _describe(other, name)
        if values[0] != values[1]:
            yield name, *values


def _describe(term: Transformer, name: str) -> Any:
    """Returns a setting; a size as a number, whether it was left out or not."""
    return {
        "kv_heads": term.kv_heads or term.heads,
        "head_dim": term.head_dim or term.width // term.heads,
        "expansion": round(term.width * term.expansion),
    }.get(name, getattr(term, name))


def _write_llama(term: Transformer) -> tuple[str, dict[str, Any]]:
    kinds = {"Qwen3": term.qk_norm, "Qwen2": term.bias == "qkv", "Mistral": term.window}
    name = next((name for name, fits in kinds.items() if fits), "Llama")
    rope: dict[str, Any] = {"rope_theta": term.rope_theta, "rope_type": "default"}
    match term.rope_scaling:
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
        "vocab_size": term.vocabulary,
        "hidden_size": term.width,
        "intermediate_size": max(1, round(term.width * term.expansion)),
        "num_hidden_layers": term.layers,
        "num_attention_heads": term.heads,
        "num_key_value_heads": term.kv_heads or term.heads,
        "head_dim": term.head_dim or term.width // term.heads,
        "hidden_act": "silu",
        "max_position_embeddings": term.context,
        "rms_norm_eps": term.norm_eps,
        "tie_word_embeddings": term.tied,
        "rope_parameters": rope,
    }
    if name == "Llama":
        config |= dict.fromkeys(("attention_bias", "mlp_bias"), term.bias == "all")
    if name == "Mistral":
        config["sliding_window"] = term.window
    return name.lower(), config


def _write_gpt2(term: Transformer) -> dict[str, Any]:
    return {
        "architectures": ["GPT2LMHeadModel"],
        "model_type": "gpt2",
        "vocab_size": term.vocabulary,
        "n_embd": term.width,
        "n_inner": max(1, round(term.width * term.expansion)),
        "n_layer": term.layers,
        "n_head": term.heads,
        "n_positions": term.context,
        "activation_function": "gelu_new",
        "layer_norm_epsilon": term.norm_eps,
        "tie_word_embeddings": term.tied,
        **dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), term.dropout),
    }
