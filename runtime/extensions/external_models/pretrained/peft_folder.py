"""Reads the adapters in a folder for `peft`, whichever tool has written it.

Each layer's scale is worked out here, so that rsLoRA and patterns of ranks or alphas
become plain LoRA. Whatever computes something else is refused, and so is any tensor
that `adapter_start.py` then finds no place for.
"""

import math
import re
from pathlib import Path
from typing import Any, NamedTuple

from numpy.typing import NDArray

from diamond.dsl.legality.data import find_path_problem
from diamond.runtime.base.storage.untrusted_json import (
    check_count,
    check_type,
    parse_json,
)
from diamond.runtime.base.weights.safetensors import READ_ERRORS, Tensors, read_tensors
from diamond.runtime.core.data.paths import digest_file
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    ADAPTER_CONFIG,
    ADAPTER_FILE,
    PEFT_PREFIX,
    ROWS_SUFFIX,
)
from diamond.runtime.failures import DataError, as_data_error

MAX_FILE_BYTES = {ADAPTER_FILE: 2**36, ADAPTER_CONFIG: 2**24}
_VARIANTS = (
    *("use_dora", "use_qalora", "use_bdlora", "lora_bias", "layer_replication"),
    *("alora_invocation_tokens", "target_parameters", "arrow_config", "kasa_config"),
    "monteclora_config",
)
# Other initializations, such as PiSSA's and LoftQ's, have also changed the base.
_PLAIN_STARTS = (True, False, "gaussian", "eva", "orthogonal")
_WAY_OUT = (
    "merge it with `merge_and_unload` of `peft` into the unquantized model, and name "
    "the result as `pretrained`"
)


class Factors(NamedTuple):
    """A layer's update `scale * b @ a`, of `[outputs, rank]` and `[rank, inputs]`."""

    a: NDArray[Any]
    b: NDArray[Any]
    scale: float


class PeftFolder(NamedTuple):
    """What a folder changes in a model, by the names in `transformers`.

    Attributes:
        factors: The update of each adapted layer.
        rows: For an embedding or a head, the new vector of each trained token.
        whole: The tensors that replace the model's, such as its `modules_to_save`.
        keeps_ties: Whether a tied head follows an embedding that is replaced.
        base: The name or the path of the model that was tuned, or "".
    """

    factors: dict[str, Factors]
    rows: dict[str, dict[int, NDArray[Any]]]
    whole: Tensors
    keeps_ties: bool
    base: str


def list_peft_files(root: Path, name: str) -> dict[str, tuple[int, str]]:
    """Returns the size and digest of the files that are read, or raises `DataError`."""
    with as_data_error(f"`{name}` cannot be read"):
        paths = map(_find_folder(root, name).joinpath, MAX_FILE_BYTES)
        return {path.name: (path.stat().st_size, digest_file(path)) for path in paths}


def read_peft_folder(root: Path, name: str) -> PeftFolder:
    """Opens the folder `name` without reading its values, or raises `DataError`."""
    errors = (*READ_ERRORS, ArithmeticError, AttributeError, re.error)
    with as_data_error(f"the adapters in `{name}` cannot be read", errors):
        folder = _find_folder(root, name)
        config = check_type(dict, parse_json((folder / ADAPTER_CONFIG).read_bytes()))
        if key := _find_variant(config):
            raise DataError(
                f"`{name}` is no plain LoRA, since it sets `{key}` to "
                f"{config.get(key)!a:.60}: {_WAY_OUT}"
            )
        return _sort_tensors(read_tensors(folder / ADAPTER_FILE), config)


def _find_folder(root: Path, name: str) -> Path:
    if reason := find_path_problem(name):
        raise DataError(f"`{name}` {reason}")
    folder = root / name
    if missing := [file for file in MAX_FILE_BYTES if not (folder / file).is_file()]:
        advice = (
            "`start` names a folder beside the scheme, which `diamondc export "
            "--adapter` or `peft` has written"
        )
        if (folder / "adapter_model.bin").exists():
            advice = "load it with `peft`, and convert it with `save_pretrained`"
        raise DataError(f"{folder / missing[0]} does not exist: {advice}")
    return folder


def _find_variant(config: dict[str, Any]) -> str | None:
    """Returns a setting under which the adapters are more than an added product."""
    if config.get("peft_type") != "LORA":
        return "peft_type"
    if config.get("init_lora_weights", True) not in _PLAIN_STARTS:
        return "init_lora_weights"
    return next(filter(config.get, _VARIANTS), None)


def _sort_tensors(stored: Tensors, config: dict[str, Any]) -> PeftFolder:
    tensors = {name.removeprefix(PEFT_PREFIX): x for name, x in stored.items()}
    if not tensors or not all(map(str.isprintable, tensors)):
        raise ValueError("it has no tensors, or one with an unprintable name")
    factors = {}
    rows = {}
    for name in list(tensors):
        if (layer := name.removesuffix(".lora_A.weight")) != name:
            a = tensors.pop(name)
            b = tensors.pop(f"{layer}.lora_B.weight", None)
            if b is None or b.size != len(b) * len(a):
                raise ValueError(f"`{name}` has no second factor of its rank")
            divisor = math.sqrt(len(a)) if config.get("use_rslora") else len(a)
            scale = _find_alpha(config, layer) / divisor
            factors[layer] = Factors(
                a.reshape(len(a), -1), b.reshape(len(b), -1), scale
            )
        elif (layer := name.removesuffix(ROWS_SUFFIX)) != name:
            tokens = _list_tokens(config, layer)
            rows[layer] = dict(zip(tokens, tensors.pop(name), strict=True))
        elif ".lora_embedding_" in name:
            raise ValueError(f"`lora` does not adapt embeddings: {_WAY_OUT}")
    wrappers = re.compile(r"\.(token_adapter|base_layer|modules_to_save)\b")
    return PeftFolder(
        factors=factors,
        rows=rows,
        whole={wrappers.sub("", name): x for name, x in tensors.items()},
        keeps_ties=bool(config.get("ensure_weight_tying")),
        base=str(config.get("base_model_name_or_path") or ""),
    )


def _find_alpha(config: dict[str, Any], layer: str) -> float:
    """Returns that of the first pattern which matches the end of a layer's name."""
    for pattern, alpha in (config.get("alpha_pattern") or {}).items():
        # Many or nested repetitions could keep a site busy for ever.
        if len(re.findall(r"[*+?{(]", pattern)) > 4 or re.search(r"\)[*+{]", pattern):
            raise ValueError(f"{pattern!a:.60} is too complex: name its layers")
        if re.search(rf"(^|\.)({pattern})$", layer):
            return float(alpha)
    return float(config.get("lora_alpha", 8))


def _list_tokens(config: dict[str, Any], layer: str) -> list[int]:
    tokens = config["trainable_token_indices"]
    if isinstance(tokens, dict):
        own = [ids for name, ids in tokens.items() if layer.endswith(name)]
        tokens = [*own, *tokens.values()][0]  # A tied head has the embedding's.
    return [check_count(token) for token in tokens]
