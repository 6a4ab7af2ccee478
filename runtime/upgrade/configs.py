"""Reads the `config.json` of a pretrained model as format 1 did."""

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from diamond.dsl.legality.data import find_path_problem
from diamond.dsl.vocabulary import Scheme, Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import (
    COMMON_OPTIONS,
    parse_settings,
    read_config,
)
from diamond.dsl.vocabulary.external_models.hugging_face_keys import (
    DEFAULT_KV_HEADS,
    GPT2_ALIASES,
    Config,
)
from diamond.dsl.vocabulary.external_models.quantization import QUANTIZATION
from diamond.runtime.base.system.notes import NoteFn, as_warning


def restate_config(config: Config) -> dict[str, Any]:
    """Returns a config that describes the model which format 1 took `config` for.

    The weights of such a run belong to that model, even where it is the wrong one.

    Example:
        >>> restate_config({"model_type": "mistral", "num_key_value_heads": 2})
        {'model_type': 'mistral', 'num_key_value_heads': 2, 'sliding_window': None}
    """
    ignored = {*COMMON_OPTIONS, QUANTIZATION, "layer_types", "partial_rotary_factor"}
    ignored.add("original_max_position_embeddings")
    if config.get("rope_parameters"):
        ignored |= {"rope_scaling", "rope_theta"}
    if config.get("model_type") == "gpt2":
        ignored |= GPT2_ALIASES.keys()
    restated = {key: value for key, value in config.items() if key not in ignored}
    if config.get("model_type") in tuple(DEFAULT_KV_HEADS):
        restated.setdefault("num_key_value_heads", config.get("num_attention_heads"))
    if config.get("model_type") == "mistral":
        restated.setdefault("sliding_window", None)
    return restated


def keep_misread_model(scheme: Scheme, root: Path, log: NoteFn) -> Scheme:
    """Returns the scheme with the model that a run of format 1 was started with.

    Such a run read some settings of `config.json` differently from `transformers`. Its
    checkpoints belong to that reading, so the run keeps it, with a warning.
    """
    name, model = scheme.train.pretrained, scheme.model
    if not isinstance(model, Transformer) or name is None or find_path_problem(name):
        return scheme
    with contextlib.suppress(ValueError):  # `start_from_weights` reports it.
        config = read_config(root / name)
        new, old = parse_settings(config), parse_settings(restate_config(config))
        if misread := {key: old[key] for key in old if old[key] != new[key]}:
            settings = ", ".join(f"`{key}`" for key in misread)
            warning = as_warning(
                f"this run reads `{name}` as diamondc 0.1.0 did, with another "
                f"{settings} than `transformers`: train in a new directory to read it "
                "correctly"
            )
            log(warning)
            return replace(scheme, model=replace(model, **misread))
    return scheme
